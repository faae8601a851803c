//! The gateway's own connections to a Redis server. They carry the calls to the fence, which the
//! modules below make: `admissions`, `confirmations` and `marks`.

mod admissions;
mod confirmations;
mod marks;

use std::sync::{Arc, PoisonError, RwLock};

use gateway_core::admission::batch::Queue;
use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::pool::{Pool, Retention};
use gateway_core::net::upstream::{CallError, Target};
use gateway_core::telemetry::Telemetry;
use lockd_client::Time;
use lockd_protocol::types::LockName;
use tokio::sync::Mutex;

use super::batches::{Job, Reply};
use super::hash::Connected;
pub use super::hash::LockMark;
use super::history;
use super::profile::Profile;
use super::reader::Reader;
use super::state::State;
use crate::config::RedisConfig;
use crate::wire::link::{Link, is_temporary};

/// The refusal for a session that is connected to another server process than the gateway's own
/// connections.
pub(crate) const OTHER_SERVER: &str = "this connection is not on the server that the gateway's own \
    connection reaches (a failover, or an address of several servers); connect again";

/// The gateway's own connections to the Redis server.
pub struct Admin {
    /// The idle connections. Each of the three locks below allows one request at a time, so there
    /// are at most three, unless logins are slow.
    pool: Arc<Pool<Connected>>,
    pub(super) reader: Arc<Reader>,
    /// The lock for requests that change the fence.
    changing: Mutex<()>,
    /// Admissions and releases that wait for the gateway's own Redis connection, so that they can
    /// share one transaction.
    queue: Queue<Job, Reply>,
    /// A separate lock for reading the fence, so that refused clients do not delay admissions.
    looking: Mutex<()>,
    /// A separate lock for checking that no failover has happened, so that holders do not
    /// wait behind the gateway's other requests.
    confirming: Mutex<()>,
    /// The last confirmation that no failover has happened: the server's run ID (or the era, if the
    /// fence lives in the data), and the time at which it expires.
    confirmed: Mutex<Option<(String, Time)>>,
    pub(crate) lateness: history::Lateness,
    target: Target,
    pub(crate) config: RedisConfig,
    /// The server's properties that the fence depends on, such as its modules' commands, as the
    /// last check has read them.
    profile: RwLock<Option<Arc<Profile>>>,
    pub(crate) telemetry: Arc<Telemetry>,
}

impl Admin {
    pub(crate) fn new(config: &RedisConfig, target: Target, telemetry: Arc<Telemetry>) -> Admin {
        Admin {
            pool: Arc::default(),
            reader: Arc::default(),
            changing: Mutex::default(),
            queue: Queue::default(),
            looking: Mutex::default(),
            confirming: Mutex::default(),
            confirmed: Mutex::new(None),
            lateness: history::Lateness::default(),
            target,
            config: config.clone(),
            profile: RwLock::new(None),
            telemetry,
        }
    }

    /// Closes idle connections. One stays open if this instance serves new clients.
    pub(crate) fn close_idle(&self, is_current: bool) {
        self.pool
            .close_idle(Retention::RESERVE.if_current(is_current));
    }

    /// Stores the server's properties, such as its modules' commands, that a check has read.
    pub(crate) fn learn(&self, profile: Profile) {
        let mut known = self.profile.write().unwrap_or_else(PoisonError::into_inner);
        *known = Some(Arc::new(profile));
    }

    /// Checks that the server is reachable and the fence is usable.
    ///
    /// # Errors
    /// [`CallError`] with the reason.
    pub async fn ping(&self) -> Result<(), CallError> {
        self.look(&[]).await.map(drop)
    }

    /// Runs an idempotent command as the gateway's own user.
    pub(crate) async fn command(&self, words: &[&str]) -> Result<(), CallError> {
        self.read(async move |c| c.link.ask(words).await.map(drop))
            .await
    }

    async fn look(&self, locks: &[&LockName]) -> Result<State, CallError> {
        self.read(async move |c| c.look(locks).await).await
    }

    /// Performs a request that does not change the fence's marks.
    pub(crate) async fn read<T>(
        &self,
        request: impl AsyncFnOnce(&mut Connected) -> Result<T, CallError> + Copy,
    ) -> Result<T, CallError> {
        self.call(&self.looking, None, request).await
    }

    /// Performs an idempotent request that changes the fence, and belongs to no session.
    async fn change<T>(
        &self,
        request: impl AsyncFnOnce(&mut Connected) -> Result<T, CallError> + Copy,
    ) -> Result<T, CallError> {
        self.call(&self.changing, None, request).await
    }

    /// Performs a request under the lock `turn`. The request must be idempotent, because it is
    /// retried if the connection breaks. A session's request names the `run_id` of the session's
    /// server process, and is never sent to another.
    async fn call<T>(
        &self,
        turn: &Mutex<()>,
        run_id: Option<&str>,
        request: impl AsyncFnOnce(&mut Connected) -> Result<T, CallError> + Copy,
    ) -> Result<T, CallError> {
        let _turn = turn.lock().await;
        let mut broken = None;
        for _ in 0..2 + self.pool.idle_count() {
            match tokio::time::timeout(ADMIN_CALL_TIMEOUT, self.attempt(run_id, request)).await {
                Ok(Err(CallError::Broken(reason))) => broken = Some(reason),
                Ok(answer) => return answer,
                Err(_) => return Err(CallError::Timeout),
            }
        }
        Err(CallError::Broken(broken.unwrap_or_default()))
    }

    /// Performs a request once. Drops the connection if the request is cancelled, or fails for a
    /// reason that a new connection may not have.
    async fn attempt<T>(
        &self,
        run_id: Option<&str>,
        request: impl AsyncFnOnce(&mut Connected) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let fits = |c: &Connected| run_id.is_none_or(|id| id == c.link.run_id);
        self.pool.retain(fits);
        let (mut connected, loan) = self.pool.take(|| self.connect()).await?;
        if !fits(&connected) {
            self.pool.put(connected, loan);
            return Err(CallError::Unsupported(OTHER_SERVER.into()));
        }
        let answer = request(&mut connected).await;
        match &answer {
            Ok(_) => self.pool.put(connected, loan),
            Err(CallError::Server(reply)) if is_temporary(reply) => self.pool.put(connected, loan),
            Err(_) => {}
        }
        answer
    }

    fn connect(&self) -> impl Future<Output = Result<Connected, CallError>> + use<> {
        let (target, config) = (self.target.clone(), self.config.clone());
        let reader = Arc::clone(&self.reader);
        async move {
            let link = Link::own_at(&target, &config).await?;
            reader.follow(&link);
            Ok(Connected::new(link, &config))
        }
    }

    pub(super) async fn link(&self) -> Result<Link, CallError> {
        Link::own_at(&self.target, &self.config).await
    }

    /// Returns the server's properties as the last check has read them, or empty ones if no check
    /// has run.
    pub(crate) fn known_profile(&self) -> Arc<Profile> {
        let known = self.profile.read().unwrap_or_else(PoisonError::into_inner);
        known.clone().unwrap_or_default()
    }

    /// Returns the server's properties, such as its modules' commands, and reads them if no check
    /// has done so yet.
    async fn profile(&self, link: &mut Link) -> Result<Arc<Profile>, CallError> {
        let known = self
            .profile
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        match known {
            Some(profile) => Ok(profile),
            None => Ok(Arc::new(Profile::read(link, &self.config).await?.0)),
        }
    }
}
