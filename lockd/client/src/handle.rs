//! The user's handle to a session, shared by [`Client`](crate::Client)s, guards and waiting
//! acquisitions. When the last of them is dropped, the session is closed. Likewise, dropping the
//! handle to a grant releases that grant.

pub(crate) mod command;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lockd_protocol::{CellId, SessionId};
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;

use crate::clock::Clock;
use crate::core::RequestId;
use crate::dial_history::DialHistory;
use crate::lease::Grant;
use command::{Command, ReleaseReply, SlotId};

/// The handle through which a client's methods send commands to its background task.
#[derive(Debug)]
pub(crate) struct Shared {
    /// Commands are boxed, because the channel cycles through blocks of 32 slots. With large slots,
    /// each command would miss the processor's cache.
    commands: UnboundedSender<Box<Command>>,
    last_id: AtomicU64,
    pub(crate) cell: CellId,
    /// How long a request may go unanswered.
    pub(crate) request_timeout: Duration,
    /// The timeout for opening a session.
    pub(crate) open_timeout: Duration,
    pub(crate) clock: Clock,
    /// The recent connection failures at each node, for error messages.
    pub(crate) dial_history: DialHistory,
    /// The runtime whose timers [`blocking`](crate::blocking) uses: that of the background task, if
    /// it runs on one.
    pub(crate) runtime: Option<Handle>,
    #[cfg(feature = "test-kit")]
    on_request: Option<crate::test_kit::OnRequest>,
}

/// The error of sending a command after the client's background task has ended.
#[derive(Debug)]
pub(crate) struct Gone;

impl Shared {
    pub(crate) fn new(
        commands: UnboundedSender<Box<Command>>,
        cell: CellId,
        (request_timeout, open_timeout): (Duration, Duration),
        clock: Clock,
        dial_history: DialHistory,
        runtime: Option<Handle>,
    ) -> Shared {
        Shared {
            commands,
            last_id: AtomicU64::new(0),
            cell,
            request_timeout,
            open_timeout,
            clock,
            dial_history,
            runtime,
            #[cfg(feature = "test-kit")]
            on_request: None,
        }
    }

    /// Reports each command to a test kit.
    #[cfg(feature = "test-kit")]
    pub(crate) fn reporting_to(mut self, on_request: crate::test_kit::OnRequest) -> Shared {
        self.on_request = Some(on_request);
        self
    }

    pub(crate) fn send(&self, command: Command) -> Result<(), Gone> {
        self.commands.send(Box::new(command)).map_err(|_| Gone)?;
        #[cfg(feature = "test-kit")]
        if let Some(on_request) = &self.on_request {
            on_request.0();
        }
        Ok(())
    }

    /// Returns an id that this client has not used before.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn next_request(&self) -> RequestId {
        RequestId(self.next_id())
    }
}

/// Holds the id of a client's current session, if one is open. The background task updates it.
#[derive(Debug, Default)]
pub(crate) struct Current(Mutex<Option<SessionId>>);

impl Current {
    pub(crate) fn set(&self, session: Option<SessionId>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = session;
    }

    pub(crate) fn get(&self) -> Option<SessionId> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The user's handle to one session.
#[derive(Debug)]
pub(crate) struct Session {
    slot: SlotId,
    pub(crate) shared: Arc<Shared>,
    pub(crate) current: Arc<Current>,
}

impl Session {
    pub(crate) fn new(slot: SlotId, shared: Arc<Shared>, current: Arc<Current>) -> Session {
        Session {
            slot,
            shared,
            current,
        }
    }

    pub(crate) fn slot(&self) -> SlotId {
        self.slot
    }

    pub(crate) fn send(&self, command: Command) -> Result<(), Gone> {
        self.shared.send(command)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let close = Command::Close {
            slot: self.slot,
            reply: None,
        };
        // Ignore a failed send: if the background task is gone, the session ends with its lease.
        let _ = self.shared.send(close);
    }
}

/// The user's handle to one grant, which keeps its session open. Dropping the handle releases the
/// grant, so a grant is not leaked if its caller has stopped waiting for it.
#[derive(Debug)]
pub(crate) struct GrantHandle {
    pub(crate) grant: Arc<Grant>,
    pub(crate) session: Arc<Session>,
    released: bool,
}

impl GrantHandle {
    pub(crate) fn new(grant: Arc<Grant>, session: Arc<Session>) -> GrantHandle {
        GrantHandle {
            grant,
            session,
            released: false,
        }
    }

    /// Asks the background task to release the grant, unless that was done before.
    pub(crate) fn release(&mut self, reply: Option<ReleaseReply>) {
        if !std::mem::replace(&mut self.released, true) {
            self.grant.cancel_limit();
            let release = Command::Release {
                slot: self.session.slot(),
                grant: Arc::clone(&self.grant),
                reply,
            };
            // Ignore a failed send: if the background task is gone, the lock becomes free when its
            // lease ends.
            let _ = self.session.send(release);
        }
    }
}

impl Drop for GrantHandle {
    fn drop(&mut self) {
        self.release(None);
    }
}
