//! Supervises the socket of an admitted write: no byte is sent after the gateway's own lock has
//! expired, and the write's timeout restarts while its upload makes progress.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gateway_core::net::wire::WriteGate;
use tokio::time::{Instant, sleep};

use super::lanes::Permission;

/// The state that an admitted write shares with its socket.
pub(super) struct Sending {
    permission: Permission,
    /// The time from which the write's timeout counts.
    progressed: Mutex<Instant>,
}

impl Sending {
    pub(super) fn new(permission: Permission) -> Arc<Sending> {
        let progressed = Mutex::new(Instant::now());
        Arc::new(Sending {
            permission,
            progressed,
        })
    }

    /// Resolves once the write has made no progress for `timeout`.
    pub(super) async fn timed_out(&self, timeout: Duration) {
        let mut left = timeout;
        while !left.is_zero() {
            sleep(left).await;
            left = timeout.saturating_sub(self.progressed().elapsed());
        }
    }

    fn progressed(&self) -> MutexGuard<'_, Instant> {
        self.progressed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl WriteGate for Sending {
    /// Reads the clock, because after a pause the connection's task can run before the task that
    /// notices the loss of the lock.
    fn before_write(&self) -> io::Result<()> {
        self.permission.check().map_err(io::Error::other)
    }

    /// Ignores the progress of a superseded write, so that it delays the successor by one timeout
    /// at most.
    fn after_write(&self) {
        if !self.permission.is_superseded() {
            *self.progressed() = Instant::now();
        }
    }
}
