//! The ticket of a lock that is held while a benchmark tool writes.

use std::path::Path;

use lockd_client::{Client, LockGuard};

/// The lock under which the benchmark tools write guarded data.
pub const LOCK: &str = "overhead/1";

/// The pattern that matches [`LOCK`] in guard rules.
pub const LOCK_PATTERN: &str = "overhead/%";

/// A lock that is held, with its ticket.
pub struct Ticket {
    guard: LockGuard,
    text: String,
}

impl Ticket {
    /// Acquires this lock in the cell of this `client.toml`.
    ///
    /// # Errors
    /// If the lock is not granted.
    pub async fn acquire(cell: &Path, lock: &str) -> Result<Ticket, String> {
        let builder = Client::builder().config_file(cell);
        let builder = builder.map_err(|error| error.to_string())?;
        let client = builder.connect().await.map_err(|error| error.to_string())?;
        let granted = client.lock(lock).acquire().await;
        let guard = granted.map_err(|error| error.to_string())?;
        let text = guard.ticket().ok_or("the grant has no ticket")?.to_string();
        Ok(Ticket { guard, text })
    }

    /// Returns the ticket as it is presented to the gateway.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the name with which `user` logs in under the lock.
    ///
    /// # Errors
    /// If the name would be too long.
    pub fn login(&self, user: &str) -> Result<String, String> {
        self.guard.login(user).map_err(|error| error.to_string())
    }

    /// Checks that the lock is still held, and releases it.
    ///
    /// # Errors
    /// If the lock was lost, in which case measured writes may have been refused.
    pub async fn release(self) -> Result<(), String> {
        let held = self.guard.check();
        held.map_err(|reason| {
            format!("the benchmark lost its lock ({reason}): repeat it on an idle machine")
        })?;
        let released = self.guard.release().await;
        released.map(drop).map_err(|error| error.to_string())
    }
}
