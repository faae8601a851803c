//! The builder that configures and performs the acquisition of locks.

use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{
    self as protocol, Acquire, EndReason, MetadataTooLong, Operation, Owner, Value, Want, Wants,
};
use lockd_protocol::{InvalidName, LockName, Millis, Mode};
use tokio::sync::oneshot;
use tracing::{Instrument as _, field};

use crate::check::{self, check};
use crate::clock::Clock;
use crate::core::RequestId;
use crate::error::{AcquireError, LostReason};
use crate::guard::LockGuard;
use crate::handle::command::{Command, Queued, Queueing, Waiter};
use crate::handle::{GrantHandle, Session};
use crate::name::NameArg;
use crate::pause::await_grant;
use crate::routes::Routes;
use crate::trace::{self, Asked, Names};

/// How long to wait for a lock that is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Wait {
    /// Fail at once if the lock is not available.
    Try,
    /// Wait at most this long for the lock, as measured by the cell, or by the client after a
    /// change of leader.
    ///
    /// If the cell does not answer, the acquisition can take longer by the
    /// [request timeout](crate::ClientBuilder::request_timeout). For a strict limit, use
    /// `tokio::time::timeout`: dropping an acquisition cancels it.
    For(Duration),
    /// Wait until the lock is free.
    #[default]
    Forever,
}

impl From<Wait> for protocol::Wait {
    fn from(wait: Wait) -> protocol::Wait {
        match wait {
            Wait::Try => protocol::Wait::Try,
            Wait::For(span) => protocol::Wait::For(millis(span)),
            Wait::Forever => protocol::Wait::Forever,
        }
    }
}

/// A lock and how it is to be held, given as a name (exclusively) or as a name and a [`Mode`].
#[derive(Clone, Debug)]
pub struct WantArg(pub(crate) Result<Want, InvalidName>);

impl<N: Into<NameArg>> From<N> for WantArg {
    fn from(name: N) -> WantArg {
        WantArg::new(name.into(), Mode::Exclusive)
    }
}

impl<N: Into<NameArg>> From<(N, Mode)> for WantArg {
    fn from((name, mode): (N, Mode)) -> WantArg {
        WantArg::new(name.into(), mode)
    }
}

impl WantArg {
    pub(crate) fn new(name: NameArg, mode: Mode) -> WantArg {
        WantArg(name.0.map(|lock| Want { lock, mode }))
    }
}

/// The options of an acquisition. Await the builder to acquire the locks.
///
/// Waiters are served in the order in which their requests reached the cell. Dropping the future at
/// any moment leaves the queue; if the lock had just been granted, it is released.
#[derive(Clone, Debug)]
#[must_use = "nothing happens until the builder is awaited"]
pub struct LockBuilder {
    session: Arc<Session>,
    wants: Result<Wants, InvalidName>,
    wait: Wait,
    ticket: bool,
    owner: Option<Owner>,
    barge: bool,
    delay: Duration,
    at_most: Option<Duration>,
    metadata: Result<Value, MetadataTooLong>,
    queued: Option<Queued>,
    /// An error from invalid or conflicting builder settings, deferred until the lock is acquired.
    invalid: Option<AcquireError>,
    /// The routes from lock names to sessions; set only if the client has several cells.
    routes: Option<Arc<Routes>>,
}

impl LockBuilder {
    pub(crate) fn new(session: Arc<Session>, wants: Result<Wants, InvalidName>) -> LockBuilder {
        LockBuilder {
            session,
            wants,
            wait: Wait::default(),
            ticket: true,
            owner: None,
            barge: false,
            delay: Duration::ZERO,
            at_most: None,
            metadata: Ok(Value::default()),
            queued: None,
            invalid: None,
            routes: None,
        }
    }

    /// Marks this as an acquisition of a client with several cells.
    pub(crate) fn routed(mut self, routes: &Arc<Routes>) -> LockBuilder {
        self.routes = Some(Arc::clone(routes));
        self
    }

    pub(crate) fn session(&self) -> Arc<Session> {
        Arc::clone(&self.session)
    }

    /// Returns the names of the requested locks; none if one of them is invalid.
    pub(crate) fn names(&self) -> Vec<LockName> {
        let wants = self.wants.iter().flat_map(Wants::each);
        wants.map(|want| want.lock.clone()).collect()
    }

    /// Makes the acquisition fail with this error.
    pub(crate) fn invalid(mut self, error: AcquireError) -> LockBuilder {
        self.invalid.get_or_insert(error);
        self
    }

    /// Sets how long to wait if a lock is taken; forever by default.
    ///
    /// ```
    /// use lockd_client::{Client, Wait};
    /// use std::time::Duration;
    ///
    /// async fn import(client: &Client) -> anyhow::Result<()> {
    ///     match client.lock("import").wait(Wait::For(Duration::from_secs(5))).await {
    ///         Ok(guard) => println!("importing with token {}", guard.token()),
    ///         Err(error) if error.is_busy() => println!("another worker is importing"),
    ///         Err(error) => return Err(error.into()),
    ///     }
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     import(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    pub fn wait(mut self, wait: Wait) -> LockBuilder {
        self.wait = wait;
        self
    }

    /// Limits how long the lock is held, so that a holder that hangs is replaced. Without a limit,
    /// the client renews the lock for as long as its guard lives.
    ///
    /// The time counts from the grant's arrival, and nothing extends it. When it has passed, the
    /// guard is lost with [`LostReason::HeldTooLong`], and the client's background task releases
    /// the lock. The client's other locks remain.
    ///
    /// ```
    /// use lockd_client::{Client, LostReason};
    /// use std::time::Duration;
    ///
    /// async fn hang(client: &Client) -> anyhow::Result<()> {
    ///     let guard = client.lock("import").at_most(Duration::from_millis(100)).await?;
    ///     let _next = client.lock("import").await?; // granted although `guard` still exists
    ///     assert_eq!(guard.check(), Err(LostReason::HeldTooLong));
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     hang(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    ///
    /// **The limit does not stop your code, so unfenced work can overlap with the next holder's.**
    /// A [fenced transaction](LockGuard::begin) can commit until the next holder presents its
    /// ticket, and fails from then on. A process that is paused sends no release, so its lock
    /// passes on after the TTL.
    ///
    /// A [reentry](LockBuilder::reentrant) inherits the earliest limit of the owner's unreleased
    /// guards of that lock, and its own limit does not end those guards. The acquisition fails with
    /// [`AcquireError::Invalid`] if `limit` is zero, or if it also has a
    /// [delay after expiry](LockBuilder::delay_after_expiry).
    pub fn at_most(mut self, limit: Duration) -> LockBuilder {
        self.at_most = Some(limit);
        self
    }

    /// Omits the signed ticket, which saves the cell a signature. [`LockGuard::begin`] then fails.
    /// [`LockGuard::login`] needs no ticket.
    ///
    /// **A write without a ticket or such a login is not fenced.** By default the gateway passes it
    /// on, even after the lock is lost.
    pub fn without_ticket(mut self) -> LockBuilder {
        self.ticket = false;
        self
    }

    /// Acquires the lock in shared mode, which admits only other shared holders. Readers do not
    /// overtake a writer that waits. A shared lock fences nothing.
    pub fn shared(mut self) -> LockBuilder {
        let mut permit = None;
        let mut shared = |want: &mut Want| match want.mode {
            Mode::Permit { of } => permit = Some(of),
            _ => want.mode = Mode::Shared,
        };
        match &mut self.wants {
            Ok(Wants::One(want)) => shared(want),
            Ok(Wants::All(wants) | Wants::Any(wants)) => wants.iter_mut().for_each(shared),
            Err(_) => {}
        }
        match permit {
            Some(of) => {
                let problem = format!(
                    "do not go together: a semaphore with {of} permits already has several \
                     holders, so remove `shared`"
                );
                self.invalid(check::invalid("shared and permits", problem))
            }
            None => self,
        }
    }

    /// Names the owner within the session: a sequential actor, such as a thread. A wait that would
    /// close a cycle of waiting owners is then refused at once with [`AcquireError::Deadlock`], and
    /// an owner cannot acquire the same lock twice.
    ///
    /// Without an owner the cell cannot detect deadlocks, because one task of a session may validly
    /// wait for a lock that another task of that session will release.
    ///
    /// With several [`Cells`](crate::Cells), an owner that has a lock or a wait in one cell is
    /// refused locks of the others, because no cell could detect a cycle that spans two.
    pub fn owner(mut self, name: impl Into<String>) -> LockBuilder {
        self.owner = Some(Owner {
            name: name.into(),
            reentries: 1,
        });
        self
    }

    /// Like [`LockBuilder::owner`], but the owner of a lock may acquire it again, up to `limit`
    /// times at once, and gets the same token each time. The lock becomes free when its last guard
    /// is released.
    pub fn reentrant(mut self, name: impl Into<String>, limit: u32) -> LockBuilder {
        self.owner = Some(Owner {
            name: name.into(),
            reentries: limit,
        });
        self
    }

    /// Skips the queue if the lock is free; otherwise waits in order.
    pub fn barging(mut self) -> LockBuilder {
        self.barge = true;
        self
    }

    /// Keeps the lock unavailable for `delay`, at most a minute, if this session expires while
    /// holding it. That gives the holder's writes in flight time to reach storage that does not
    /// check tokens. It is no fence, because a write can take longer than any delay.
    ///
    /// A release or [`Client::close`](crate::Client::close) frees the lock without the delay.
    pub fn delay_after_expiry(mut self, delay: Duration) -> LockBuilder {
        self.delay = delay;
        self
    }

    /// Attaches at most 4 KiB of metadata atomically with the grant, for clients that
    /// [watch](crate::Client::watch) or [query](crate::Client::who) the lock. The metadata is
    /// removed when the hold ends. [`LockGuard::set_metadata`] replaces it.
    pub fn metadata(mut self, bytes: impl AsRef<[u8]>) -> LockBuilder {
        self.metadata = Value::new(bytes.as_ref());
        self
    }

    /// Calls `tell` when the acquisition has to wait, with the number of waiters ahead of it (the
    /// largest, for several locks), and again after a change of leader. `tell` runs on the client's
    /// background task and must not block.
    pub fn on_queued(mut self, tell: impl Fn(u32) + Send + Sync + 'static) -> LockBuilder {
        self.queued = Some(Queued(Arc::new(tell)));
        self
    }

    /// Acquires the locks, as awaiting the builder does. Prefer to await the builder, whose error
    /// also names the locks.
    ///
    /// # Errors
    /// [`AcquireError`]. After any error, the caller holds nothing.
    pub async fn acquire(self) -> Result<LockGuard, AcquireError> {
        let wants = self.wants?;
        let metadata = self.metadata?;
        if let Some(invalid) = self.invalid {
            return Err(invalid);
        }
        if let Some(at_most) = self.at_most {
            check::check_at_most(at_most, self.delay)?;
        }
        let span = trace::span!(
            "acquire",
            locks = %Names(&wants),
            wait = ?self.wait,
            token = field::Empty,
            outcome = field::Empty,
        );
        let acquire = Acquire {
            wants,
            wait: self.wait.into(),
            ticket: self.ticket,
            owner: self.owner,
            barge: self.barge,
            delay: millis(self.delay),
            metadata,
        };
        let owned = match (&self.routes, &acquire.owner) {
            (Some(routes), Some(owner)) => {
                let cell = self.session.shared.cell;
                Some(routes.owners.begin(&owner.name, cell, &routes.map)?)
            }
            _ => None,
        };
        let asked = Asked::now(&self.session.shared.clock);
        let result = submit(self.session, acquire, self.wait, self.at_most, self.queued);
        let result = result.instrument(span.clone());
        let result = result.await.map(|handle| LockGuard::new(handle, owned));
        if let Ok(guard) = &result {
            span.record("token", guard.token().0);
            asked.granted(guard.locks());
        }
        trace::outcome(&span, &result, "granted");
        result
    }
}

/// Submits the acquisition, and once more in a new session if its session expires before the cell
/// has answered.
///
/// A check before the request cannot replace this. A process may be frozen with the request in
/// flight, or wake with less than a round trip of its lease left; and if its clocks stood still,
/// only the cell knows that the lease has ended.
async fn submit(
    session: Arc<Session>,
    acquire: Acquire,
    wait: Wait,
    at_most: Option<Duration>,
    queued: Option<Queued>,
) -> Result<GrantHandle, AcquireError> {
    check(&acquire)?;
    let queueing = Arc::new(Queueing::new(queued));
    let once = || attempt(&session, &acquire, wait, at_most, &queueing);
    let clock = &session.shared.clock;
    let begun = clock.now();
    let first = once().await;
    // An acquisition that was queued has lost its place, which the caller must learn.
    if !first.as_ref().is_err_and(is_expiry) || queueing.has_begun() {
        return first;
    }
    let Some(limit) = time_limit(wait, session.shared.request_timeout) else {
        return once().await;
    };
    let left = limit.saturating_sub(clock.now().since(begun));
    // The retry is rare, and is boxed so that it does not enlarge every acquisition's future.
    Box::pin(clock.timeout(left, once())).await.unwrap_or(first)
}

fn is_expiry(error: &AcquireError) -> bool {
    matches!(
        error,
        AcquireError::SessionLost(
            LostReason::LeaseRanOut
                | LostReason::SessionEnded(EndReason::Expired | EndReason::Unknown)
        )
    )
}

/// Returns how long an acquisition may go without the cell's final answer.
fn time_limit(wait: Wait, request_timeout: Duration) -> Option<Duration> {
    match wait {
        Wait::Try => Some(request_timeout),
        Wait::For(span) => Some(span.saturating_add(request_timeout)),
        Wait::Forever => None,
    }
}

async fn attempt(
    session: &Arc<Session>,
    acquire: &Acquire,
    wait: Wait,
    at_most: Option<Duration>,
    queueing: &Arc<Queueing>,
) -> Result<GrantHandle, AcquireError> {
    let (reply, mut answer) = oneshot::channel();
    let request = session.shared.next_request();
    let command = Command::Submit {
        slot: session.slot(),
        request,
        waiter: Waiter::Acquire {
            wants: acquire.wants.clone(),
            at_most,
            session: Arc::clone(session),
            queueing: Arc::clone(queueing),
            reply,
        },
        operation: Operation::Acquire(acquire.clone()),
    };
    session.send(command).map_err(|_| AcquireError::Closed)?;
    let pending = Pending { session, request };
    let shared = &session.shared;
    let explain = |error| shared.dial_history.explain_acquire(error);
    let answered = match time_limit(wait, shared.request_timeout) {
        None => (&mut answer).await,
        Some(within) => tokio::select! {
            biased;
            answered = await_grant(session, within, &mut answer) => {
                answered.map_err(explain)?
            }
            () = overdue(&shared.clock, wait, queueing) => return Err(AcquireError::TimedOut),
        },
    };
    pending.answered();
    answered
        .unwrap_or(Err(AcquireError::Closed))
        .map_err(explain)
}

/// Resolves when the wait's time limit has passed and the cell has queued the acquisition a second
/// time. The client must enforce the limit then, because a new leader restarts the timer.
async fn overdue(clock: &Clock, wait: Wait, queueing: &Queueing) {
    let Wait::For(span) = wait else {
        return std::future::pending().await;
    };
    clock.sleep(span).await;
    queueing.repeated().await;
}

fn millis(span: Duration) -> Millis {
    Millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

/// An acquisition in flight, which is cancelled if this is dropped before the answer.
struct Pending<'a> {
    session: &'a Session,
    request: RequestId,
}

impl Pending<'_> {
    fn answered(mut self) {
        self.request = ANSWERED;
    }
}

/// A sentinel request id that marks a pending acquisition as answered, so that dropping it cancels
/// nothing. No request has this id.
const ANSWERED: RequestId = RequestId(0);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if self.request != ANSWERED {
            let take_back = Command::TakeBack {
                slot: self.session.slot(),
                request: self.request,
            };
            tracing::Span::current().record("outcome", "given up");
            // Ignore a failed send: if the background task is gone, the acquisition ends with its
            // session.
            let _ = self.session.send(take_back);
        }
    }
}
