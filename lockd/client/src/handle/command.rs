//! Commands to the background task, and the channels for their outcomes.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockd_protocol::client::{
    About, Answer, Operation, Outcome, Query, Refusal, Scope, Value, Wants,
};
use lockd_protocol::{EventNumber, Millis, SessionId, Token};
use tokio::sync::{Notify, oneshot};

use super::{Current, GrantHandle, Session};
use crate::config::ClientConfig;
use crate::core::{RequestId, Time};
use crate::error::{
    AcquireError, BreakError, ConnectError, DowngradeProblem, MetadataError, ReleaseError,
    ReleaseOutcome,
};
use crate::inbox::Inbox;
use crate::lease::Grant;

/// Identifies a session slot: the background task's record of one client's successive sessions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SlotId(pub(crate) u64);

#[derive(Debug)]
pub(crate) enum Command {
    /// Creates the background task's record for a client's sessions, and opens a session at once if
    /// there is an `opener` to notify or the session stays open.
    NewSlot {
        slot: SlotId,
        settings: SessionSettings,
        current: Arc<Current>,
        opener: Option<Opener>,
        /// The deadline for opening the session, if it differs from the default timeout.
        until: Option<Time>,
    },
    /// Asks the background task to send a request in a client's current session.
    Submit {
        slot: SlotId,
        request: RequestId,
        operation: Operation,
        waiter: Waiter,
    },
    /// Asks the background task to cancel an acquisition whose future was dropped or timed out.
    TakeBack { slot: SlotId, request: RequestId },
    /// Asks the background task to release a granted lock.
    Release {
        slot: SlotId,
        grant: Arc<Grant>,
        reply: Option<ReleaseReply>,
    },
    /// Tells the background task that a guard has moved its grant's limit.
    LimitMoved { slot: SlotId, grant: Arc<Grant> },
    /// Asks the background task to downgrade an exclusive lock to a shared one.
    Downgrade {
        slot: SlotId,
        grant: Arc<Grant>,
        reply: DowngradeReply,
    },
    /// Asks the background task to replace a held lock's metadata.
    SetMetadata {
        slot: SlotId,
        grant: Arc<Grant>,
        expect: Option<EventNumber>,
        value: Value,
        reply: MetadataReply,
    },
    /// Asks the background task to begin, resume or end a watch.
    Watch(WatchCommand),
    /// Asks the background task to send a query about the cell's state.
    Query {
        query: Query,
        reply: oneshot::Sender<Answer>,
    },
    /// Asks the background task to send a `Close` for another process's session.
    CloseAbandoned {
        session: SessionId,
        reply: oneshot::Sender<Result<(), Refusal>>,
    },
    /// Asks the background task to use this configuration for future connections, and to read
    /// renewed certificates through this `client.toml`.
    Reload(Box<ClientConfig>, Option<PathBuf>),
    /// Asks the background task to close a client's session, and to open no further one for that
    /// client.
    Close {
        slot: SlotId,
        reply: Option<oneshot::Sender<()>>,
    },
}

/// Identifies a watch of the background task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct WatchId(pub(crate) u64);

#[derive(Debug)]
pub(crate) enum WatchCommand {
    Begin {
        id: WatchId,
        scope: Scope,
        inbox: Arc<Inbox>,
    },
    /// Asks for the watched locks' current state again, because updates were dropped while the
    /// watch's queue was full.
    Again {
        id: WatchId,
    },
    End {
        id: WatchId,
    },
}

/// The settings with which a client opens each of its successive sessions.
#[derive(Clone, Debug)]
pub(crate) struct SessionSettings {
    pub(crate) ttl: Duration,
    pub(crate) keepalive: Duration,
    pub(crate) about: About,
    /// Whether the background task opens a session whenever there is none, without a request.
    pub(crate) stays_open: bool,
}

impl SessionSettings {
    pub(crate) fn ttl_millis(&self) -> Millis {
        Millis(u64::try_from(self.ttl.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The result of breaking a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The sessions that lose the lock and the tokens of their grants, the oldest first. A very
    /// long list is truncated.
    pub holders: Vec<(SessionId, Token)>,
    /// A token higher than every grant so far, which can fence the holders off at the storage.
    pub fence: Token,
}

/// Delivers the outcome of opening a session.
pub(crate) type Opener = oneshot::Sender<Result<(), ConnectError>>;

/// Delivers the outcome of a release.
pub(crate) type ReleaseReply = oneshot::Sender<Result<ReleaseOutcome, ReleaseError>>;

/// Delivers the outcome of a downgrade.
pub(crate) type DowngradeReply = oneshot::Sender<Result<Arc<Grant>, DowngradeProblem>>;

/// Delivers the outcome of a change of metadata.
pub(crate) type MetadataReply = oneshot::Sender<Result<EventNumber, MetadataError>>;

/// A callback that receives the number of waiters ahead when an acquisition has to wait.
#[derive(Clone)]
pub(crate) struct Queued(pub(crate) Arc<dyn Fn(u32) + Send + Sync>);

impl std::fmt::Debug for Queued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Queued")
    }
}

/// Tracks the cell's reports that an acquisition is queued. A new leader repeats the report.
#[derive(Debug, Default)]
pub(crate) struct Queueing {
    callback: Option<Queued>,
    has_begun: AtomicBool,
    repeated: Notify,
}

impl Queueing {
    pub(crate) fn new(callback: Option<Queued>) -> Queueing {
        Queueing {
            callback,
            ..Queueing::default()
        }
    }

    /// Records a report of the cell, and passes it on to the user's callback.
    pub(crate) fn report(&self, ahead: u32) {
        if self.has_begun.swap(true, Ordering::AcqRel) {
            self.repeated.notify_one();
        }
        if let Some(Queued(tell)) = &self.callback {
            tell(ahead);
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Acquire)
    }

    /// Waits until the cell has reported the acquisition as queued at least twice.
    pub(crate) async fn repeated(&self) {
        self.repeated.notified().await;
    }
}

/// Identifies the caller that waits for the outcome of a request, with the channel for the reply.
#[derive(Debug)]
pub(crate) enum Waiter {
    Acquire {
        wants: Wants,
        at_most: Option<Duration>,
        session: Arc<Session>,
        queueing: Arc<Queueing>,
        reply: oneshot::Sender<Result<GrantHandle, AcquireError>>,
    },
    Downgrade {
        grant: Arc<Grant>,
        reply: DowngradeReply,
    },
    SetMetadata(MetadataReply),
    Release(Option<ReleaseReply>),
    Break(oneshot::Sender<Result<Broken, BreakError>>),
    Job(oneshot::Sender<Outcome>),
    Close(Option<oneshot::Sender<()>>),
}
