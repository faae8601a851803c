//! The gateway's own connections to a Redis server, and the calls to the fence over them.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use lockd_client::{Time, now};
use lockd_protocol::types::{LockName, Token};
use tokio::sync::Mutex;

use super::batches::{self, Job, Reply};
use super::data::admitting;
pub use super::hash::LockMark;
use super::hash::{Connected, Registration, locks};
use super::history;
use super::mark::Mark;
use super::profile::Profile;
use super::reader::Reader;
use super::registering::{self, Admission};
use super::state::State;
use super::sweeping::{self, STEP_MARKS, Step};
use crate::admission::batch::{self, Batching, Queue};
use crate::admission::sweep::Marks;
use crate::backend::redis::wire::link::{Link, is_temporary};
use crate::config::RedisConfig;
use crate::fence::admission::{Admitted, Era};
use crate::fence::refusal::Refusal;
use crate::fence::set::{TicketSet, VerifiedTicket};
use crate::fence::{TokenOrder, standing};
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::net::pool::{Pool, Retention};
use crate::net::upstream::{CallError, Target};
use crate::telemetry::Telemetry;

/// The refusal for a session that is connected to another server process than the gateway's own
/// connections.
pub(crate) const OTHER_SERVER: &str = "this connection is not on the server that the gateway's own \
    connection reaches (a failover, or an address of several servers); connect again";

/// The gateway's own connections to the Redis server.
pub struct Admin {
    /// The idle connections. Each of the three locks below allows one request at a time, so there
    /// are at most three.
    pool: Pool<Connected>,
    pub(super) reader: Reader,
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
            pool: Pool::default(),
            reader: Reader::default(),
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

    /// Revokes the write rights of all lock holders if the server has changed its role or its
    /// replication history.
    pub(crate) async fn watch_history(&self) -> Result<(), CallError> {
        match self.config.is_in_data() {
            true => Ok(()),
            false => self.confirm_history(None).await,
        }
    }

    async fn confirm_history(&self, run_id: Option<&str>) -> Result<(), CallError> {
        self.call(&self.confirming, run_id, async move |c| {
            let asked = Instant::now();
            let has_revoked = history::confirm(c).await?;
            self.lateness.record(asked);
            if has_revoked {
                tracing::warn!(
                    "the server was promoted, or its data or users were restored: connections \
                     with tickets were closed, and their clients have to connect and present them \
                     again"
                );
            }
            Ok(())
        })
        .await
    }

    /// Returns the time until which holders of this era may write, or `None` if the era is over.
    /// Concurrent sessions share one request.
    pub(crate) async fn confirm_era(&self, era: Era) -> Result<Option<Time>, CallError> {
        let mut last = self.confirmed.lock().await;
        let (asked, name) = (now(), era.0.to_string());
        if let Some((confirmed, expiry)) = last.as_ref()
            && *confirmed == name
            && asked < *expiry
        {
            return Ok(Some(*expiry));
        }
        let state = self.call(&self.confirming, None, async |c| c.look(&[]).await);
        let state = state.await?;
        let expiry = history::expiry(asked);
        *last = state.era.map(|(now, _)| (now.0.to_string(), expiry));
        Ok(state.era.filter(|(now, _)| *now == era).map(|_| expiry))
    }

    /// Admits tickets to the access-list fence, outside a batch.
    pub(crate) async fn admit(
        &self,
        new: Option<&Registration>,
        earlier: Option<&Registration>,
        set: &TicketSet,
    ) -> Result<Admitted, CallError> {
        let run_id = new.map(|new| new.run_id.as_str());
        self.call(&self.changing, run_id, async move |c| {
            let profile = self.profile(&mut c.link).await?;
            let admission = Admission {
                config: &self.config,
                profile: &profile,
                new,
                earlier,
            };
            admission.admit_over(c, set).await
        })
        .await
    }

    /// Admits tickets to the data fence, outside a batch: see [`admitting::admit`].
    pub(crate) async fn admit_to_data(
        &self,
        set: &TicketSet,
        confirmed: &[VerifiedTicket],
    ) -> Result<(Admitted, Option<Era>), CallError> {
        self.change(async move |c| admitting::admit(c, &self.config, set, confirmed).await)
            .await
    }

    pub(crate) async fn begin_era(&self) -> Result<Era, CallError> {
        self.change(async move |c| {
            if c.look(&[]).await?.is_superseded {
                history::revoke_on_replicas(&mut c.link, &self.config).await?;
            }
            c.begin_era().await
        })
        .await
    }

    pub(crate) async fn set_horizon(&self, era: Era, horizon: Token) -> Result<(), CallError> {
        self.change(async move |c| c.set_horizon(era, horizon).await)
            .await
    }

    pub(crate) async fn seed(&self, era: Era, presented: &VerifiedTicket) -> Result<(), CallError> {
        self.change(async move |c| c.seed(era, presented).await)
            .await
    }

    /// Returns the time until which holders' bytes may be forwarded to this server process.
    /// Concurrent sessions share one request.
    pub(crate) async fn confirm(&self, run_id: &str) -> Result<Time, CallError> {
        let mut last = self.confirmed.lock().await;
        let asked = now();
        if let Some((confirmed, expiry)) = last.as_ref()
            && confirmed == run_id
            && asked < *expiry
        {
            return Ok(*expiry);
        }
        self.confirm_history(Some(run_id)).await?;
        let expiry = history::expiry(asked);
        *last = Some((run_id.to_owned(), expiry));
        Ok(expiry)
    }

    /// Revokes the write rights that tickets gave to a lock holder's Redis user. Its connection
    /// keeps the application's rights.
    pub(crate) async fn release(self: &Arc<Admin>, of: &Registration) -> Result<(), CallError> {
        self.batch_or_call(Job::Release(of.clone()), &of.run_id, async move |c| {
            let profile = self.profile(&mut c.link).await?;
            registering::release(c, &self.config, &profile, of).await
        })
        .await
    }

    /// Deletes a lock holder's Redis user, which closes any connection that is still logged in as
    /// that user.
    pub(crate) async fn forget(self: &Arc<Admin>, of: &Registration) -> Result<(), CallError> {
        let alone = async move |c: &mut Connected| c.forget(of).await;
        self.batch_or_call(Job::Forget(of.clone()), &of.run_id, alone)
            .await
    }

    /// Runs a request in a batch or as a single call. Either way one session's requests stay in
    /// order: a batch follows all earlier batches, and a single call waits for the batch in flight,
    /// which may contain a request that has timed out.
    async fn batch_or_call(
        self: &Arc<Admin>,
        job: Job,
        run_id: &str,
        alone: impl AsyncFnOnce(&mut Connected) -> Result<(), CallError> + Copy,
    ) -> Result<(), CallError> {
        if self.in_batch(job).await?.is_none() {
            self.queue.wait_for_calls().await;
            self.call(&self.changing, Some(run_id), alone).await?;
        }
        Ok(())
    }

    /// Runs a change of the fence in the next batch. Returns `None` if the change must be repeated
    /// outside a batch.
    pub(crate) async fn in_batch(
        self: &Arc<Admin>,
        job: Job,
    ) -> Result<Option<(Admitted, Era)>, CallError> {
        batch::submit(self, job).await.flatten().transpose()
    }

    async fn run_batch(&self, jobs: &[Job]) -> Result<Vec<Reply>, CallError> {
        let run_id = jobs.first().and_then(Job::run_id);
        self.call(&self.changing, run_id, async move |c| {
            let profile = match self.config.is_in_data() {
                true => self.known_profile(),
                false => self.profile(&mut c.link).await?,
            };
            batches::run(c, &self.config, &profile, jobs).await
        })
        .await
    }

    /// Performs one step of the sweep that removes old marks from Redis, and returns the number of
    /// removed marks.
    async fn sweep(&self, step: Step<'_>) -> Result<u64, CallError> {
        self.change(async move |c| sweeping::perform(c, &self.config, step).await)
            .await
    }

    /// Returns the refusal for the first stale ticket of a set, if there is one.
    pub(crate) async fn stale(&self, set: &TicketSet) -> Result<Option<Refusal>, CallError> {
        let state = self.look(&locks(set)).await?;
        let mut tickets = set.tickets().iter().zip(state.marks);
        Ok(tickets.find_map(
            |(ticket, mark)| match standing(Some(mark?.token), ticket.token) {
                TokenOrder::Stale { needed } => Some(Refusal::Stale {
                    lock: ticket.lock.clone(),
                    presented: ticket.token,
                    needed: Some(needed),
                }),
                TokenOrder::Current | TokenOrder::Newer => None,
            },
        ))
    }

    /// Whether any session may still write under a lower token of this lock.
    pub(crate) async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, CallError> {
        let state = self.look(&[&presented.lock]).await?;
        let mark = state.marks.into_iter().flatten().next();
        let has_lower = |mark: &Mark| {
            mark.registered
                .iter()
                .any(|one| one.token < presented.token)
        };
        Ok(mark.is_some_and(|mark| mark.token < presented.token || has_lower(&mark)))
    }

    /// Returns the marks, ordered by lock.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn marks(&self, most: usize) -> Result<Vec<LockMark>, CallError> {
        let mut marks = self.read(async move |c| c.marks(most).await).await?;
        marks.sort_by(|a, b| a.lock.cmp(&b.lock));
        Ok(marks)
    }

    /// Returns the marks of these locks, as far as they have any.
    pub(crate) async fn marks_of(&self, locks: &[LockName]) -> Result<Vec<LockMark>, CallError> {
        let names: Vec<_> = locks.iter().collect();
        let state = self.look(&names).await?;
        let listed = |(lock, mark): (&LockName, Option<Mark>)| {
            mark.map(|mark| LockMark {
                lock: lock.to_string(),
                token: mark.token,
                sessions: mark.registered.len(),
            })
        };
        Ok(locks.iter().zip(state.marks).filter_map(listed).collect())
    }

    /// Returns the highest token that was ever admitted.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn highest(&self) -> Result<Token, CallError> {
        self.read(async |c| c.highest().await).await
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
            Err(CallError::Server(text)) if is_temporary(text) => self.pool.put(connected, loan),
            Err(_) => {}
        }
        answer
    }

    async fn connect(&self) -> Result<Connected, CallError> {
        let link = self.link().await?;
        self.reader.follow(&link);
        Ok(Connected::new(link, &self.config))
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

impl Batching for Admin {
    type Request = Job;
    type Reply = Reply;

    fn queue(&self) -> &Queue<Job, Reply> {
        &self.queue
    }

    fn conflict(first: &Job, second: &Job) -> bool {
        first.run_id() != second.run_id()
    }

    async fn call(&self, jobs: &[Job]) -> Vec<Reply> {
        match self.run_batch(jobs).await {
            Err(error @ CallError::Malformed(_)) if jobs.len() == 1 => vec![Some(Err(error))],
            // Discard any other error of a batch: each of its jobs is then repeated alone, so that
            // only the job that caused the error fails.
            replies => replies.unwrap_or_default(),
        }
    }
}

impl Marks for Admin {
    type Cursor = u64;

    async fn page(&self, from: u64) -> Result<(Vec<VerifiedTicket>, Option<u64>), CallError> {
        let (marks, next) = self.read(async move |c| c.page(from).await).await?;
        let presented = |(lock, mark): (String, Mark)| {
            let (lock, token) = (LockName::new(&lock).ok()?, mark.token);
            Some(VerifiedTicket { lock, token })
        };
        Ok((marks.into_iter().filter_map(presented).collect(), next))
    }

    async fn raise_horizon(&self, to: Token) -> Result<(), CallError> {
        self.sweep(Step::RaiseHorizon(to)).await.map(drop)
    }

    async fn remove(&self, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
        let mut removed = 0;
        for some in ended.chunks(STEP_MARKS) {
            removed += self.sweep(Step::Remove(some)).await?;
        }
        Ok(removed)
    }

    async fn compact(&self) -> Result<(), CallError> {
        self.sweep(Step::RemoveUsers).await.map(drop)
    }
}
