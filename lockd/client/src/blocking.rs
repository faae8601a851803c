//! The client for programs that are not async. It only blocks on the async client, and has the same
//! locks, guards and errors.
//!
//! ```
//! use lockd_client::{Client, Wait};
//! use std::{path::Path, time::Duration};
//!
//! fn import(client_toml: &Path) -> anyhow::Result<()> {
//!     let client = Client::builder().config_file(client_toml)?.connect_blocking()?;
//!     let guard = client.lock("import").wait(Wait::For(Duration::from_secs(5))).acquire()?;
//!     for file in ["a.csv", "b.csv"] {
//!         guard.check()?; // an error once the lock is lost
//!         println!("importing {file}");
//!     }
//!     guard.release()?;
//!     Ok(())
//! }
//! # fn main() -> anyhow::Result<()> {
//! #     import(&lockd::dev::DevCell::start(None)?.client_config())
//! # }
//! ```
//!
//! The client's own thread renews the sessions and runs the timers of these methods. Inside an
//! async runtime the methods would stop everything else that runs there, so they refuse with
//! [`CannotBlock::InsideRuntime`]. That includes tokio's `spawn_blocking`, where the async client
//! can be used with `Handle::block_on`.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{LockDetail, LockSummary, SessionSummary};
use tokio::runtime::Handle;

use crate::background::Background;
use crate::builder::ClientBuilder;
use crate::error::{
    AcquireError, BreakError, CannotBlock, ConnectError, LostReason, QueryError, ReleaseError,
    ReleaseOutcome,
};
use crate::guard::DowngradeError;
use crate::handle::Shared;
use crate::handle::command::Broken;
use crate::lock::{Wait, WantArg};
use crate::name::NameArg;

impl ClientBuilder {
    /// Connects to the cell and opens a session, for a program that is not async.
    ///
    /// # Errors
    /// [`ConnectError`], like [`connect`](ClientBuilder::connect).
    pub fn connect_blocking(self) -> Result<Client, ConnectError> {
        if self.background_chosen() == Some(Background::CallersRuntime) {
            let problem =
                "do not go together: a blocking client cannot run on the caller's runtime"
                    .to_owned();
            let field = "background and connect_blocking";
            return Err(ConnectError::Invalid { field, problem });
        }
        outside_of_runtimes()?;
        // This temporary runtime is needed only until the client has its own thread and timers.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .map_err(ConnectError::Thread)?;
        runtime.block_on(self.connect()).map(Client::from)
    }
}

fn outside_of_runtimes() -> Result<(), CannotBlock> {
    match Handle::try_current() {
        Ok(_) => Err(CannotBlock::InsideRuntime),
        Err(_) => Ok(()),
    }
}

/// Returns the runtime to block on, if blocking is allowed here.
fn can_wait(shared: &Shared) -> Result<&Handle, CannotBlock> {
    outside_of_runtimes()?;
    shared.runtime.as_ref().ok_or(CannotBlock::WithoutRuntime)
}

/// Blocks on a future of the client.
fn wait<T>(shared: &Shared, work: impl Future<Output = T>) -> Result<T, CannotBlock> {
    can_wait(shared).map(|runtime| runtime.block_on(work))
}

/// A client of a cell, with a session of its own. See [`crate::Client`].
#[derive(Clone, Debug)]
pub struct Client(crate::Client);

impl From<crate::Client> for Client {
    fn from(client: crate::Client) -> Client {
        Client(client)
    }
}

impl Client {
    /// Returns the async client, which shares this blocking client's session.
    #[must_use]
    pub fn client(&self) -> &crate::Client {
        &self.0
    }

    /// Blocks on a future of the async client.
    ///
    /// # Errors
    /// [`CannotBlock`].
    pub fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T, CannotBlock> {
        wait(&self.0.session.shared, work)
    }

    /// Starts an exclusive acquisition of the lock `name`. See [`crate::Client::lock`].
    pub fn lock(&self, name: impl Into<NameArg>) -> LockBuilder {
        LockBuilder(self.0.lock(name))
    }

    /// Returns the reader-writer lock of this name. See [`crate::Client::rw_lock`].
    #[must_use]
    pub fn rw_lock(&self, name: impl Into<NameArg>) -> RwLock {
        RwLock(self.0.rw_lock(name))
    }

    /// Returns the semaphore of this name. See [`crate::Client::semaphore`].
    #[must_use]
    pub fn semaphore(&self, name: impl Into<NameArg>, permits: u32) -> Semaphore {
        Semaphore(self.0.semaphore(name, permits))
    }

    /// Starts an acquisition of all these locks in one step. See [`crate::Client::all_of`].
    pub fn all_of<W: Into<WantArg>>(&self, wants: impl IntoIterator<Item = W>) -> LockBuilder {
        LockBuilder(self.0.all_of(wants))
    }

    /// Starts an acquisition of any one of these locks. See [`crate::Client::any_of`].
    pub fn any_of<W: Into<WantArg>>(&self, wants: impl IntoIterator<Item = W>) -> LockBuilder {
        LockBuilder(self.0.any_of(wants))
    }

    /// Returns a lock that is split into interchangeable segments. See [`crate::Client::segments`].
    #[must_use]
    pub fn segments(&self, name: impl Into<NameArg>, count: u32) -> Segments {
        Segments(self.0.segments(name, count))
    }

    /// Returns the holders and waiters of a lock. See [`crate::Client::who`].
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn who(&self, name: impl Into<NameArg>) -> Result<Option<LockDetail>, QueryError> {
        self.wait(self.0.who(name))?
    }

    /// Closes the session, which releases its locks. See [`crate::Client::close`].
    ///
    /// # Errors
    /// [`CannotBlock`]; the session is then closed when the last of its handles is dropped.
    pub fn close(self) -> Result<(), CannotBlock> {
        let client = self.0.clone();
        self.wait(client.close())
    }
}

/// # For operators
impl Client {
    /// Returns all locks whose names begin with `prefix`. See [`crate::Client::locks`].
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn locks(&self, prefix: &str) -> Result<Vec<LockSummary>, QueryError> {
        self.wait(self.0.locks(prefix))?
    }

    /// Returns all sessions of the cell. See [`crate::Client::sessions`].
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn sessions(&self) -> Result<Vec<SessionSummary>, QueryError> {
        self.wait(self.0.sessions())?
    }

    /// Takes a lock from its holders, as an operator. See [`crate::Client::break_lock`].
    ///
    /// # Errors
    /// [`BreakError`].
    pub fn break_lock(
        &self,
        name: impl Into<NameArg>,
        reason: &str,
        at_once: bool,
    ) -> Result<Broken, BreakError> {
        self.wait(self.0.break_lock(name, reason, at_once))?
    }
}

/// A lock that is read by many or written by one. See [`crate::RwLock`].
#[derive(Clone, Debug)]
pub struct RwLock(crate::RwLock);

impl RwLock {
    /// Starts a shared acquisition, for a reader. See [`crate::RwLock::read`].
    pub fn read(&self) -> LockBuilder {
        LockBuilder(self.0.read())
    }

    /// Starts an exclusive acquisition, for a writer. See [`crate::RwLock::write`].
    pub fn write(&self) -> LockBuilder {
        LockBuilder(self.0.write())
    }
}

/// A semaphore with blocking calls. See [`crate::Semaphore`].
#[derive(Clone, Debug)]
pub struct Semaphore(crate::Semaphore);

impl Semaphore {
    /// Starts an acquisition of one permit. See [`crate::Semaphore::acquire`].
    pub fn acquire(&self) -> LockBuilder {
        LockBuilder(self.0.acquire())
    }
}

/// A lock that is split into interchangeable segments, with blocking calls. See
/// [`crate::Segments`].
#[derive(Clone, Debug)]
pub struct Segments(crate::Segments);

impl Segments {
    /// Starts an acquisition of any one of the lock's segments. See [`crate::Segments::any`].
    pub fn any(&self) -> LockBuilder {
        LockBuilder(self.0.any())
    }

    /// Starts an acquisition of the lock's segment that belongs to `key`. See
    /// [`crate::Segments::of`].
    pub fn of(&self, key: &[u8]) -> LockBuilder {
        LockBuilder(self.0.of(key))
    }
}

/// The options of an acquisition. See [`crate::LockBuilder`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `acquire`"]
pub struct LockBuilder(crate::LockBuilder);

impl LockBuilder {
    /// Sets how long to wait if a lock is taken. See [`crate::LockBuilder::wait`].
    pub fn wait(self, wait: Wait) -> LockBuilder {
        self.with(|lock| lock.wait(wait))
    }

    /// Limits how long the lock is held. See [`crate::LockBuilder::at_most`].
    pub fn at_most(self, limit: Duration) -> LockBuilder {
        self.with(|lock| lock.at_most(limit))
    }

    /// Applies any option of [`crate::LockBuilder`]: `.with(|lock| lock.owner("a").barging())`.
    pub fn with(
        self,
        settings: impl FnOnce(crate::LockBuilder) -> crate::LockBuilder,
    ) -> LockBuilder {
        LockBuilder(settings(self.0))
    }

    /// Acquires the locks, blocking the calling thread. See [`crate::LockBuilder::acquire`].
    ///
    /// # Errors
    /// [`AcquireError`]. After any error, the caller holds nothing.
    pub fn acquire(self) -> Result<LockGuard, AcquireError> {
        let session = self.0.session();
        wait(&session.shared, self.0.acquire())?.map(LockGuard::from)
    }
}

/// A held lock. Dereferences to [`crate::LockGuard`], and adds blocking forms of its async methods.
#[derive(Debug)]
#[must_use = "dropping a guard releases its locks"]
pub struct LockGuard(crate::LockGuard);

impl From<crate::LockGuard> for LockGuard {
    fn from(guard: crate::LockGuard) -> LockGuard {
        LockGuard(guard)
    }
}

impl From<LockGuard> for crate::LockGuard {
    fn from(guard: LockGuard) -> crate::LockGuard {
        guard.0
    }
}

impl Deref for LockGuard {
    type Target = crate::LockGuard;

    fn deref(&self) -> &crate::LockGuard {
        &self.0
    }
}

impl LockGuard {
    /// Waits until the lock must not be relied on any more.
    ///
    /// # Errors
    /// [`CannotBlock`].
    pub fn wait_lost(&self) -> Result<LostReason, CannotBlock> {
        wait(&self.0.handle.session.shared, self.0.lost())
    }

    /// Waits up to `within` for the loss of the lock. Returns `None` if the lock is still held.
    ///
    /// # Errors
    /// [`CannotBlock`].
    pub fn wait_lost_timeout(&self, within: Duration) -> Result<Option<LostReason>, CannotBlock> {
        let shared = &self.0.handle.session.shared;
        wait(shared, shared.clock.timeout(within, self.0.lost()))
    }

    /// Turns an exclusive lock into a shared one. See [`crate::LockGuard::downgrade`].
    ///
    /// # Errors
    /// [`DowngradeError`], which contains the unchanged guard.
    pub fn downgrade(self) -> Result<LockGuard, DowngradeError> {
        let session = Arc::clone(&self.0.handle.session);
        match can_wait(&session.shared) {
            Ok(runtime) => runtime.block_on(self.0.downgrade()).map(LockGuard),
            Err(problem) => Err(DowngradeError {
                guard: Box::new(self.0),
                problem: problem.into(),
            }),
        }
    }

    /// Releases the lock, and waits for the cell to confirm. See [`crate::LockGuard::release`].
    ///
    /// # Errors
    /// [`ReleaseError`]; with [`ReleaseError::CannotBlock`] the lock is still released, but the
    /// call does not wait for the confirmation.
    pub fn release(self) -> Result<ReleaseOutcome, ReleaseError> {
        let session = Arc::clone(&self.0.handle.session);
        wait(&session.shared, self.0.release())?
    }
}
