//! Commands to the background task, and the channels for their outcomes.

use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{About, Answer, Operation, Query, Scope, Value, Wants};
use lockd_protocol::{EventNumber, Millis, SessionId, Token};
use tokio::sync::oneshot;

use super::{Current, LockGuard, Session};
use crate::config::ClientConfig;
use crate::core::{RequestId, Time};
use crate::error::{
    AcquireError, BreakError, ConnectError, DowngradeProblem, MetadataError, ReleaseError,
    ReleaseOutcome,
};
use crate::inbox::Inbox;
use crate::lease::Grant;

/// Which session of the task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SlotId(pub(crate) u64);

#[derive(Debug)]
pub(crate) enum Command {
    /// Make a slot; open a session in it if someone waits for that.
    NewSlot {
        slot: SlotId,
        settings: SessionSettings,
        current: Arc<Current>,
        opener: Option<Opener>,
        /// When that one gives up, if it is not the usual time.
        until: Option<Time>,
    },
    /// Send a request on behalf of the slot's session.
    Submit {
        slot: SlotId,
        request: RequestId,
        operation: Operation,
        waiter: Waiter,
    },
    /// Cancel this acquisition: its future was dropped, or gave up.
    TakeBack { slot: SlotId, request: RequestId },
    /// Give this grant back.
    Release {
        slot: SlotId,
        grant: Arc<Grant>,
        reply: Option<ReleaseReply>,
    },
    /// Hold this grant as shared.
    Downgrade {
        slot: SlotId,
        grant: Arc<Grant>,
        reply: DowngradeReply,
    },
    /// Put other metadata on this grant.
    SetMetadata {
        slot: SlotId,
        grant: Arc<Grant>,
        expect: Option<EventNumber>,
        value: Value,
        reply: MetadataReply,
    },
    /// Begin, go on with or end a watch.
    Watch(WatchCommand),
    /// Ask about the state.
    Query {
        query: Query,
        reply: oneshot::Sender<Answer>,
    },
    /// Connect by this configuration from now on.
    Reload(Box<ClientConfig>),
    /// End the slot and its session.
    Close {
        slot: SlotId,
        reply: Option<oneshot::Sender<()>>,
    },
}

/// Which watch of the task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct WatchId(pub(crate) u64);

#[derive(Debug)]
pub(crate) enum WatchCommand {
    Begin {
        id: WatchId,
        scope: Scope,
        inbox: Arc<Inbox>,
    },
    /// Send the state again: updates were dropped while the inbox was full.
    Again {
        id: WatchId,
    },
    End {
        id: WatchId,
    },
}

/// What every session of a slot is opened with.
#[derive(Clone, Debug)]
pub(crate) struct SessionSettings {
    pub(crate) ttl: Duration,
    pub(crate) keepalive: Duration,
    pub(crate) about: About,
}

impl SessionSettings {
    pub(crate) fn ttl_millis(&self) -> Millis {
        Millis(u64::try_from(self.ttl.as_millis()).unwrap_or(u64::MAX))
    }
}

/// What a break did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The sessions that lose the lock and the tokens of their grants, the oldest first. Of a
    /// great many only the first are named.
    pub holders: Vec<(SessionId, Token)>,
    /// No grant so far has a token this high: fences the holders off at the storage.
    pub fence: Token,
}

/// Told when the session is open, or why it is not.
pub(crate) type Opener = oneshot::Sender<Result<(), ConnectError>>;

/// Takes the outcome of a release.
pub(crate) type ReleaseReply = oneshot::Sender<Result<ReleaseOutcome, ReleaseError>>;

/// Takes the outcome of a downgrade.
pub(crate) type DowngradeReply = oneshot::Sender<Result<Arc<Grant>, DowngradeProblem>>;

/// Takes the outcome of a change of metadata.
pub(crate) type MetadataReply = oneshot::Sender<Result<EventNumber, MetadataError>>;

/// Called when an acquisition has to wait, with the number of waiters before it.
#[derive(Clone)]
pub(crate) struct Queued(pub(crate) Arc<dyn Fn(u32) + Send + Sync>);

impl std::fmt::Debug for Queued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Queued")
    }
}

/// The caller that waits for the outcome of a request.
#[derive(Debug)]
pub(crate) enum Waiter {
    Acquire {
        wants: Wants,
        session: Arc<Session>,
        queued: Option<Queued>,
        reply: oneshot::Sender<Result<LockGuard, AcquireError>>,
    },
    Downgrade {
        grant: Arc<Grant>,
        reply: DowngradeReply,
    },
    SetMetadata(MetadataReply),
    Release(Option<ReleaseReply>),
    Break(oneshot::Sender<Result<Broken, BreakError>>),
    Close(Option<oneshot::Sender<()>>),
}
