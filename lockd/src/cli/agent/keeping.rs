//! Locks that are kept between requests for a stated time, unless another request renews or
//! releases them.
//!
//! The response states until when a lock is held, and the program gets no later notice. So that
//! promise must hold whatever happens to the agent: each lock has a dedicated session whose lease
//! is longer than the promised time, and an exiting agent leaves the lock to expire with that
//! lease.

use std::collections::HashMap;
use std::mem::ManuallyDrop;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::{Response, StatusCode};
use lockd_client::protocol::Millis;
use lockd_client::{Client, LockGuard, LostReason, ReleaseError, SessionBuilder, Time, now};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use super::answer::{self, Answer};
use super::keys::Proof;
use super::losses::Losses;
use super::metrics::Metrics;
use super::request::{PATH, Refusal, Wanted};
use crate::limits::AGENT_KEPT_MAX;

/// Maximum interval between two renewals of the session of a lock that the agent holds between
/// requests.
const RENEW_EVERY_MAX: Duration = Duration::from_secs(10);

/// Interval for checking the boot-time clock, because timers stop while the machine is suspended.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Timeout for the cell to confirm a release, or to explain a refused renewal.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);

/// The locks that the agent holds between HTTP requests, each under a key.
#[derive(Clone)]
pub(super) struct Keeping {
    kept: Arc<Mutex<HashMap<String, mpsc::Sender<Request>>>>,
    losses: Losses,
    metrics: Metrics,
}

/// A later request to renew or release a lock that the agent holds between requests.
enum Request {
    Renew(oneshot::Sender<Response<Answer>>),
    GiveBack(oneshot::Sender<Response<Answer>>),
}

impl Keeping {
    pub(super) fn new(metrics: Metrics) -> Keeping {
        Keeping {
            kept: Arc::default(),
            losses: Losses::default(),
            metrics,
        }
    }

    /// Acquires the requested locks, and keeps them for `hold`.
    pub(super) async fn acquire(
        &self,
        session: SessionBuilder,
        wanted: Wanted,
        hold: Duration,
        proof: Proof,
    ) -> Result<Response<Answer>, Refusal> {
        check_room(self.all().len())?;
        let renew_every = (hold / 4).min(RENEW_EVERY_MAX);
        let session = session.ttl(ttl_for(hold + 2 * renew_every));
        let client = session.keepalive(renew_every).open().await?;
        let guard = wanted.acquire(&client, &self.metrics).await?;
        let key = proof.key(guard.name().as_str());
        let (requests, received) = mpsc::channel(1);
        self.add(key.clone(), requests)?;

        let kept = Kept {
            until: promise(&guard, hold),
            guard: ManuallyDrop::new(guard),
            hold,
            client: ManuallyDrop::new(client),
            key: key.clone(),
            is_loss_reported: false,
            losses: self.losses.clone(),
            metrics: self.metrics.clone(),
        };
        let mut granted = answer::granted(&kept.guard, kept.until);
        granted["path"] = json!(format!("{PATH}/{key}"));
        let (keeping, held) = (self.clone(), self.metrics.held());
        tokio::spawn(async move {
            let _held = held;
            kept.keep(received).await;
            keeping.all().remove(&key);
        });
        Ok(answer::whole(StatusCode::OK, &granted))
    }

    /// Returns whether the agent holds a lock between requests under this key.
    pub(super) fn has(&self, key: &str) -> bool {
        self.all().contains_key(key)
    }

    /// Returns the keys of the kept locks that lie directly below `path`.
    pub(super) fn keys_below(&self, path: &str) -> Vec<String> {
        let is_below = |key: &&String| key.rsplit_once('/').is_some_and(|(above, _)| above == path);
        self.all().keys().filter(is_below).cloned().collect()
    }

    /// Renews the lock under `key`, for its full hold time from now. Returns `None` if this agent
    /// does not know the key.
    pub(super) async fn renew(&self, key: &str) -> Option<Response<Answer>> {
        self.ask(key, Request::Renew).await
    }

    /// Releases the lock under `key`. Returns `None` if this agent does not know the key.
    pub(super) async fn give_back(&self, key: &str) -> Option<Response<Answer>> {
        self.ask(key, Request::GiveBack).await
    }

    async fn ask(
        &self,
        key: &str,
        request: impl FnOnce(oneshot::Sender<Response<Answer>>) -> Request,
    ) -> Option<Response<Answer>> {
        let requests = self.all().get(key).cloned();
        let asking = async {
            let (reply, answer) = oneshot::channel();
            // Sending to the lock's task fails if the lock's hold time has just expired.
            requests?.send(request(reply)).await.ok()?;
            answer.await.ok()
        };
        let lost = || self.losses.error(key).map(|why| not_kept(&why).answer());
        asking.await.or_else(lost)
    }

    /// Adds a lock to the table of locks held between requests, unless other requests have filled
    /// the table while this one waited.
    fn add(&self, key: String, requests: mpsc::Sender<Request>) -> Result<(), Refusal> {
        let mut all = self.all();
        check_room(all.len())?;
        self.losses.forget(&key);
        all.insert(key, requests);
        Ok(())
    }

    fn all(&self) -> MutexGuard<'_, HashMap<String, mpsc::Sender<Request>>> {
        // Ignore poisoning, because nothing can panic while this mutex is locked.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fails if the number `kept` has reached the limit on locks that the agent holds between requests.
fn check_room(kept: usize) -> Result<(), Refusal> {
    if kept < AGENT_KEPT_MAX {
        return Ok(());
    }
    let error = format!(
        "the agent already keeps {AGENT_KEPT_MAX} locks with `hold`, which is the limit: release \
         some"
    );
    Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error))
}

pub(super) fn not_kept(why: &str) -> Refusal {
    let error = format!("the agent keeps no lock at this path: {why}");
    Refusal::new(StatusCode::NOT_FOUND, error)
}

/// A lock that the agent holds between requests. An exiting agent does not release it, because the
/// program was promised the lock.
struct Kept {
    guard: ManuallyDrop<LockGuard>,
    client: ManuallyDrop<Client>,
    hold: Duration,
    /// The time until which the program was promised the lock.
    until: Time,
    key: String,
    is_loss_reported: bool,
    losses: Losses,
    metrics: Metrics,
}

impl Kept {
    /// Keeps the lock until its hold time expires or it is released.
    async fn keep(mut self, mut requests: mpsc::Receiver<Request>) {
        loop {
            let left = self.until.since(now());
            if left.is_zero() {
                self.give_back().await;
                return;
            }
            let request = tokio::select! {
                request = requests.recv() => request,
                why = self.guard.lost(), if !self.is_loss_reported => {
                    self.report_loss(&why);
                    continue;
                }
                () = tokio::time::sleep(left.min(LOOK_EVERY)) => continue,
            };
            // The requesting program may have disconnected, so ignore failed replies.
            match request {
                Some(Request::Renew(reply)) => drop(reply.send(self.renew())),
                Some(Request::GiveBack(reply)) => {
                    let _ = reply.send(self.give_back().await);
                    return;
                }
                None => {}
            }
        }
    }

    fn renew(&mut self) -> Response<Answer> {
        if let Err(why) = self.guard.check() {
            // Refuse the renewal, but keep the lost lock's guard until the time promised earlier,
            // because the program that held the lock may need that long to stop.
            return Refusal::new(StatusCode::GONE, self.describe_loss(&why)).answer();
        }
        self.until = self.until.max(promise(&self.guard, self.hold));
        answer::whole(StatusCode::OK, &answer::held(&self.guard, self.until))
    }

    async fn give_back(mut self) -> Response<Answer> {
        if let Err(why) = self.guard.check() {
            self.report_loss(&why);
            self.metrics.lost();
        }
        let guard = ManuallyDrop::into_inner(self.guard);
        let client = ManuallyDrop::into_inner(self.client);
        let name = guard.name().clone();
        let released = tokio::time::timeout(PATIENCE, guard.release()).await;
        tokio::spawn(client.close());
        match released {
            Ok(Ok(_) | Err(ReleaseError::SessionLost(_) | ReleaseError::HeldTooLong)) => {
                answer::whole(StatusCode::OK, &json!({ "held": false }))
            }
            _ => {
                let error = format!(
                    "the cell did not answer: {name} is free when the lease of its session ends"
                );
                Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error).answer()
            }
        }
    }

    /// Logs the loss of the lock and records it for later requests, once.
    fn report_loss(&mut self, why: &LostReason) {
        if !std::mem::replace(&mut self.is_loss_reported, true) {
            tracing::warn!(
                lock = %self.guard.name(), %why,
                "a lock that this agent kept for a program (with `hold`) was lost; the program is \
                 told when it next renews the lock"
            );
            self.losses
                .record(self.key.clone(), self.describe_loss(why));
        }
    }

    fn describe_loss(&self, why: &LostReason) -> String {
        format!("{} is lost: {why}", self.guard.name())
    }
}

/// Returns the time until which the lock can be promised: `hold` from now, capped by the lease.
fn promise(guard: &LockGuard, hold: Duration) -> Time {
    now().after(hold).min(guard.deadline())
}

/// Returns a TTL whose client lease is at least `lease`.
fn ttl_for(lease: Duration) -> Duration {
    let millis = |span: Duration| Millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    let shortened = Duration::from(millis(lease).client_lease());
    lease.mul_f64(lease.as_secs_f64() / shortened.as_secs_f64()) + Duration::from_millis(10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{AGENT_HOLD_MAX, AGENT_HOLD_MIN};
    use lockd_client::protocol::limits::{TTL_MAX_MS, TTL_MIN_MS};
    use lockd_server::dev::DevCell;

    #[test]
    fn ttl_covers_the_hold_time_within_ttl_limits() {
        for hold in [AGENT_HOLD_MIN, Duration::from_secs(30), AGENT_HOLD_MAX] {
            let lease = hold + 2 * (hold / 4).min(RENEW_EVERY_MAX);
            let ttl = Millis(u64::try_from(ttl_for(lease).as_millis()).expect("small"));
            assert!(Duration::from(ttl.client_lease()) >= lease, "{hold:?}");
            assert!((TTL_MIN_MS..=TTL_MAX_MS).contains(&ttl.0), "{hold:?}");
        }
    }

    #[tokio::test]
    async fn lock_is_released_if_table_fills_during_the_wait() {
        let cell = DevCell::start(None).expect("a cell");
        let client = Client::builder().config_file(cell.client_config());
        let client = client.expect("the cell's own configuration").connect();
        let client = client.await.expect("the cell runs");
        let first = client.lock("a").acquire().await.expect("free");

        let keeping = Keeping::new(Metrics::new());
        let wanted = serde_json::from_value(json!({ "lock": "a" })).expect("a request");
        let late = keeping.acquire(
            client.session(),
            wanted,
            AGENT_HOLD_MAX,
            Proof::Run("late".to_owned()),
        );
        let others = async {
            let waits = async || {
                let detail = client.who("a").await.expect("answered");
                detail.is_some_and(|detail| !detail.waiters.is_empty())
            };
            while !waits().await {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let kept = (0..AGENT_KEPT_MAX).map(|n| (n.to_string(), mpsc::channel(1).0));
            keeping.all().extend(kept);
            first.release().await.expect("held");
        };
        let (refused, ()) = tokio::join!(late, others);
        let refused = refused.expect_err("there is no room");
        assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
        let again = client.lock("a").acquire().await;
        drop(again.expect("it was given back"));
    }
}
