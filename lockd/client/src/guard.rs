//! The guard of a held lock.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{Metadata, Value};
use lockd_protocol::ticket::TicketText;
use lockd_protocol::{EventNumber, LockName, Mode, SessionId, Token};
use tokio::sync::oneshot;
use tracing::{Instrument as _, field};

use crate::ask;
use crate::core::Time;
use crate::error::{
    DowngradeProblem, ErrorKind, LostReason, MetadataError, QueryError, ReleaseError,
    ReleaseOutcome,
};
use crate::handle::GrantHandle;
use crate::handle::command::Command;
use crate::lease::{GuardState, HeldLock};
use crate::login::{self, LoginError};
use crate::owners::Owned;
use crate::trace::{self, Names};

/// A held lock.
///
/// A guard is not tied to a thread or a task. Dropping it hands the release to the client's
/// background task, without waiting; [`LockGuard::release`] waits for the cell to confirm. Await
/// that or [`Client::close`](crate::Client::close) before the program exits, or the lock may stay
/// held for the session's TTL.
///
/// A guard alone protects nothing: its holder can be paused past its deadline between a check and a
/// write. Fence the writes with [`begin`](LockGuard::begin) or [`login`](LockGuard::login), or
/// compare the [token](LockGuard::token) where the data is stored.
#[must_use = "dropping a guard releases its locks"]
pub struct LockGuard {
    pub(crate) handle: GrantHandle,
    /// In a client with several cells, records that the lock's owner (such as a thread) holds a
    /// lock in this cell, until the guard is dropped.
    _owned: Option<Box<Owned>>,
}

impl LockGuard {
    pub(crate) fn new(handle: GrantHandle, owned: Option<Owned>) -> LockGuard {
        LockGuard {
            handle,
            _owned: owned.map(Box::new),
        }
    }

    /// Returns the lock's name, or the first lock's if the guard holds several.
    #[must_use]
    pub fn name(&self) -> &LockName {
        &self.first().name
    }

    /// Returns the fencing token, which is higher than that of every earlier grant of any lock in
    /// the cell. A [reentry](crate::LockBuilder::reentrant) has the token of the grant that it
    /// enters. If the guard holds several locks, this is the first one's token.
    #[must_use]
    pub fn token(&self) -> Token {
        self.first().token
    }

    /// Returns the number of the held semaphore permit, counted from 0; 0 for other locks.
    #[must_use]
    pub fn slot(&self) -> u32 {
        self.first().slot
    }

    /// Returns the ticket, the signed form of the grant for gateways; `None` after
    /// [`without_ticket`](crate::LockBuilder::without_ticket). If the guard holds several locks,
    /// this is the first one's ticket.
    #[must_use]
    pub fn ticket(&self) -> Option<&TicketText> {
        self.first().ticket.as_ref()
    }

    /// Returns the tickets, separated by spaces, ready to present to a gateway. Shared locks are
    /// left out, because a gateway refuses their tickets. So the result may be empty, and then
    /// fences nothing.
    #[must_use]
    pub fn tickets(&self) -> String {
        joined_tickets(self.locks().iter().filter(|lock| lock.mode != Mode::Shared))
    }

    /// Like [`tickets`](LockGuard::tickets), but includes the tickets of shared locks, which a
    /// gateway refuses.
    #[doc(hidden)]
    #[must_use]
    pub fn all_tickets(&self) -> String {
        joined_tickets(self.locks().iter())
    }

    /// Returns a connection string whose user name also names this guard's locks. The gateway
    /// fences the connections that log in with it, whatever the driver. The database's own port
    /// knows no such user, so a connection that bypasses the gateway fails.
    ///
    /// `value` is a URL, a keyword string of libpq or .NET, Go's MySQL DSN, or a user name.
    ///
    /// ```
    /// use lockd_client::Client;
    ///
    /// async fn log_in(client: &Client) -> anyhow::Result<()> {
    ///     let guard = client.lock("nightly").await?;
    ///     let url = guard.login("postgres://app@gateway/shop")?; // pass this to your driver
    ///     assert_eq!(url, format!("postgres://lk~{}~nightly~app@gateway/shop", guard.token()));
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     log_in(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    ///
    /// These connections can write until the lock's next holder logs in or presents its ticket,
    /// even after a loss. Close the connections before the release, because an open one delays the
    /// next holder.
    ///
    /// # Errors
    /// [`LoginError`], if a lock is shared, or `value` has no certain user or too long a one.
    pub fn login(&self, value: &str) -> Result<String, LoginError> {
        login::with_locks(value, self.locks())
    }

    /// Returns every lock that this guard holds, in the order in which they were requested.
    #[must_use]
    pub fn locks(&self) -> &[HeldLock] {
        &self.handle.grant.locks
    }

    fn first(&self) -> &HeldLock {
        // Index 0 exists, because a guard is only built from a grant of at least one lock: see
        // `Slot::done`.
        &self.handle.grant.locks[0]
    }

    /// The session that holds the lock.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.handle.grant.lease.session
    }

    /// Returns the time, by [`now`](crate::now), until which the cell makes no conflicting grant,
    /// unless this client releases the lock or closes its session. The
    /// [exceptions for a check](crate#losing-a-lock) apply here too. Every renewal extends the
    /// deadline, but not beyond the limit of [`at_most`](crate::LockBuilder::at_most).
    ///
    /// After a loss the deadline no longer moves: the holder of a lock that an operator breaks has
    /// until then to stop.
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.handle.grant.deadline()
    }

    /// Returns the time left until the deadline; zero once the lock is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        match self.state() {
            GuardState::Lost { .. } => Duration::ZERO,
            _ => self.deadline().since(self.handle.grant.lease.clock.now()),
        }
    }

    /// Returns whether the lock is held. Reads the clock, so it never reports `Held` past the
    /// deadline, however busy or paused this process was. The crate's front page lists
    /// [the exceptions](crate#losing-a-lock), such as a clock that has stood still.
    #[must_use]
    pub fn state(&self) -> GuardState {
        self.handle.grant.state()
    }

    /// Fails once the lock must no longer be relied on. Call this between steps of work.
    ///
    /// `Ok` does not protect the next write, because the lock can be lost right after the check.
    ///
    /// # Errors
    /// The reason why the lock was lost.
    pub fn check(&self) -> Result<(), LostReason> {
        match self.state() {
            GuardState::Lost { reason } => Err(reason),
            _ => Ok(()),
        }
    }

    /// Sets the limit of [`at_most`](crate::LockBuilder::at_most) anew, counted from now, or
    /// removes it. The clients for other languages call this when they hand out a kept lock again.
    ///
    /// A reentry's inherited limit remains, and so do the limits of this guard's reentries.
    ///
    /// # Errors
    /// The reason why the lock was lost. A lock whose limit has passed stays lost.
    #[doc(hidden)]
    pub fn restart_limit(&self, at_most: Option<Duration>) -> Result<(), LostReason> {
        self.check()?;
        self.handle.grant.restart_limit(at_most);
        // Ignore a failed send: if the background task is gone, the lock becomes free when its
        // lease ends.
        let _ = self.handle.session.send(Command::LimitMoved {
            slot: self.handle.session.slot(),
            grant: Arc::clone(&self.handle.grant),
        });
        self.check()
    }

    /// Resolves when the lock must not be relied on any more. Cancel-safe.
    ///
    /// Stop the work first, and then drop or release the guard, because that can pass the lock on.
    /// Keeping the guard does not keep the lock. The next holder can start at the
    /// [deadline](LockGuard::deadline), or earlier if an operator has broken the lock "at once".
    pub async fn lost(&self) -> LostReason {
        self.handle.grant.lost().await
    }

    /// Like [`lost`](LockGuard::lost), for a separate task: the future borrows nothing and does not
    /// keep the lock. After a release it resolves when the session ends, if not before.
    pub fn lost_owned(&self) -> impl Future<Output = LostReason> + Send + use<> {
        let grant = Arc::clone(&self.handle.grant);
        async move { grant.lost().await }
    }

    /// Runs `work`, and cancels it if the lock is lost.
    ///
    /// ```
    /// use lockd_client::Client;
    ///
    /// async fn import(client: &Client) -> anyhow::Result<()> {
    ///     let guard = client.lock("import").await?;
    ///     let rows = guard.run(copy_rows()).await?; // an error if the lock is lost first
    ///     guard.release().await?;
    ///     println!("copied {rows} rows");
    ///     Ok(())
    /// }
    ///
    /// async fn copy_rows() -> usize {
    ///     42
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     import(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    ///
    /// The work can be cancelled only while it waits at an `.await`. Synchronous code, and tasks
    /// that the work has spawned, continue after a loss.
    ///
    /// `Ok` means that the work finished, not that the lock was held until then: the process may
    /// have been paused during the last step. The output is returned anyway, because the work may
    /// have committed. Call [`check`](LockGuard::check) afterwards to learn of such a loss.
    ///
    /// # Errors
    /// The reason why the lock was lost. The effects of `work` so far are not undone.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, LostReason> {
        let span = trace::span!(
            "run",
            locks = %Names(&self.handle.grant.locks),
            outcome = field::Empty,
        );
        let run = async {
            tokio::select! {
                biased;
                reason = self.lost() => Err(reason),
                output = work => Ok(output),
            }
        };
        let result = run.instrument(span.clone()).await;
        trace::outcome(&span, &result, "done");
        result
    }

    /// Turns an exclusive hold into a shared one in one step, under the same token: only other
    /// shared holders can be granted the lock meanwhile. A shared lock fences nothing, so finish
    /// all writes first.
    ///
    /// # Errors
    /// [`DowngradeError`], which contains the unchanged guard.
    pub async fn downgrade(self) -> Result<LockGuard, DowngradeError> {
        let (reply, outcome) = oneshot::channel();
        let downgrade = Command::Downgrade {
            slot: self.handle.session.slot(),
            grant: Arc::clone(&self.handle.grant),
            reply,
        };
        // Ignore a failed send: if the background task is gone, the reply channel closes and the
        // downgrade fails with `Closed`.
        let _ = self.handle.session.send(downgrade);
        match outcome.await.unwrap_or(Err(DowngradeProblem::Closed)) {
            Ok(grant) => {
                let mut guard = self;
                guard.handle.grant = grant;
                Ok(guard)
            }
            Err(problem) => Err(DowngradeError {
                guard: Box::new(self),
                problem,
            }),
        }
    }

    /// Replaces the lock's metadata (of several locks, the first one's) with at most 4 KiB. Returns
    /// the new version.
    ///
    /// The change continues if this future is dropped.
    ///
    /// # Errors
    /// [`MetadataError`].
    pub async fn set_metadata(
        &self,
        bytes: impl AsRef<[u8]>,
    ) -> Result<EventNumber, MetadataError> {
        self.put_metadata(None, bytes.as_ref()).await
    }

    /// Replaces the lock's metadata only if it has this version, which is 0 if it was never set.
    /// Useful when several tasks, or several reentries of one owner, share a hold.
    ///
    /// # Errors
    /// [`MetadataError::OtherVersion`] if the version differs, or another [`MetadataError`].
    pub async fn set_metadata_if(
        &self,
        version: EventNumber,
        bytes: impl AsRef<[u8]>,
    ) -> Result<EventNumber, MetadataError> {
        self.put_metadata(Some(version), bytes.as_ref()).await
    }

    async fn put_metadata(
        &self,
        expect: Option<EventNumber>,
        bytes: &[u8],
    ) -> Result<EventNumber, MetadataError> {
        let (reply, outcome) = oneshot::channel();
        let command = Command::SetMetadata {
            slot: self.handle.session.slot(),
            grant: Arc::clone(&self.handle.grant),
            expect,
            value: Value::new(bytes)?,
            reply,
        };
        // Ignore a failed send: if the background task is gone, the reply channel closes and the
        // metadata update fails with `Closed`.
        let _ = self.handle.session.send(command);
        outcome.await.unwrap_or(Err(MetadataError::Closed))
    }

    /// Reads the lock's metadata (of several locks, the first one's) from the cell. Returns `None`
    /// if it was never set, or if the lock is no longer held.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn metadata(&self) -> Result<Option<Metadata>, QueryError> {
        let detail = ask::who(&*self.handle.session, self.name()).await?;
        let mut holders = detail.into_iter().flat_map(|detail| detail.holders);
        let own = holders.find(|holder| holder.token == self.token());
        Ok(own.and_then(|holder| holder.metadata))
    }

    /// Releases the lock, and waits for the cell to confirm. The release continues if this future
    /// is dropped.
    ///
    /// # Errors
    /// [`ReleaseError`] if the session was lost before, the limit of
    /// [`at_most`](crate::LockBuilder::at_most) has passed, or the client is closed. After a fenced
    /// commit, only log the error: the commit stands, and a retry would apply the work twice.
    /// After unfenced work, report it, because another holder may have run at the same time. That
    /// also holds for [`ReleaseOutcome::NotHeld`].
    pub async fn release(mut self) -> Result<ReleaseOutcome, ReleaseError> {
        let (reply, outcome) = oneshot::channel();
        let span = trace::span!(
            "release",
            locks = %Names(&self.handle.grant.locks),
            outcome = field::Empty,
        );
        self.handle.release(Some(reply));
        let outcome = outcome.instrument(span.clone()).await;
        let result = outcome.unwrap_or(Err(ReleaseError::Closed));
        let well = match result {
            Ok(ReleaseOutcome::NotHeld) => "not held",
            _ => "released",
        };
        trace::outcome(&span, &result, well);
        result
    }
}

fn joined_tickets<'a>(locks: impl Iterator<Item = &'a HeldLock>) -> String {
    let tickets = locks.filter_map(|lock| lock.ticket.as_ref());
    Vec::from_iter(tickets.map(TicketText::as_str)).join(" ")
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("locks", &self.locks())
            .field("session", &self.session())
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

/// The error of a failed downgrade to a shared lock, which returns the guard to the caller.
#[derive(Debug, thiserror::Error)]
#[error("the lock was not downgraded: {problem}")]
pub struct DowngradeError {
    /// The unchanged guard. It still holds the lock, unless `problem` reports a loss.
    pub guard: Box<LockGuard>,
    /// Why the downgrade failed.
    pub problem: DowngradeProblem,
}

impl DowngradeError {
    /// Classifies the error as definite, retryable or of unknown outcome.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.problem.kind()
    }
}
