//! Redlock: a lock is held by the client that has set its key in a majority of five Redis servers,
//! which know nothing of each other.

use std::time::{Duration, Instant};

use lockd_harness::keeper::REDLOCK_INSTANCES;
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Script};

use super::redis::{compare_and_delete, connect, set_nx_px};
use super::{Driver, DriverError, Guard, Released, polling, random_owner};

/// The number of Redis instances that must grant a lock in Redlock.
const QUORUM: usize = REDLOCK_INSTANCES / 2 + 1;

/// Allowance for clock drift in percent of the TTL, as in the description of Redlock.
const DRIFT_PERCENT: u32 = 1;

/// Fixed allowance for clock drift, added to [`DRIFT_PERCENT`].
const DRIFT_MORE: Duration = Duration::from_millis(2);

/// A Redlock client with a connection of its own to each Redis instance.
pub struct RedlockDriver {
    instances: [MultiplexedConnection; REDLOCK_INSTANCES],
    ttl: Duration,
    release: Script,
}

/// A Redlock lock that is held.
pub struct RedlockGuard {
    key: String,
    owner: String,
    until: Instant,
}

impl RedlockDriver {
    /// Connects `clients` clients over `connections` connections to each server. Their locks expire
    /// after `ttl`.
    ///
    /// # Errors
    /// [`DriverError`], if there are not five URLs or a client cannot connect.
    pub async fn connect_all(
        urls: &[String],
        clients: usize,
        connections: usize,
        ttl: Duration,
    ) -> Result<Vec<RedlockDriver>, DriverError> {
        let mut drivers: Vec<RedlockDriver> = Vec::new();
        for client in 0..clients {
            let instances = match drivers.get(client % connections.max(1)) {
                Some(first) => first.instances.clone(),
                None => connect_to_each(urls).await?,
            };
            let release = compare_and_delete();
            drivers.push(RedlockDriver {
                instances,
                ttl,
                release,
            });
        }
        Ok(drivers)
    }

    /// Asks all instances at once. Returns how many granted the lock, and the first error.
    async fn ask(&mut self, key: &str, owner: &str) -> (usize, Option<DriverError>) {
        let ttl = self.ttl;
        let [a, b, c, d, e] = &mut self.instances;
        let (a, b, c, d, e) = tokio::join!(
            set_nx_px(a, key, owner, ttl),
            set_nx_px(b, key, owner, ttl),
            set_nx_px(c, key, owner, ttl),
            set_nx_px(d, key, owner, ttl),
            set_nx_px(e, key, owner, ttl)
        );
        count([a, b, c, d, e])
    }

    /// Releases the lock at all instances at once. Returns how many had it, and the first error.
    async fn delete_key(&mut self, key: &str, owner: &str) -> (usize, Option<DriverError>) {
        let mut release = self.release.key(key);
        let release = &*release.arg(owner);
        let [a, b, c, d, e] = &mut self.instances;
        let (a, b, c, d, e) = tokio::join!(
            release.invoke_async(a),
            release.invoke_async(b),
            release.invoke_async(c),
            release.invoke_async(d),
            release.invoke_async(e)
        );
        count([a, b, c, d, e])
    }
}

async fn connect_to_each(
    urls: &[String],
) -> Result<[MultiplexedConnection; REDLOCK_INSTANCES], DriverError> {
    let mut instances = Vec::new();
    for url in urls {
        instances.push(connect(url).await?);
    }
    let found = instances.len();
    instances.try_into().map_err(|_| {
        DriverError::new(format!(
            "Redlock runs over {REDLOCK_INSTANCES} servers, and has {found}: give --endpoint \
             redlock=URL {REDLOCK_INSTANCES} times"
        ))
    })
}

impl Driver for RedlockDriver {
    type Guard = RedlockGuard;

    async fn acquire(&mut self, lock: &str) -> Result<RedlockGuard, DriverError> {
        loop {
            let owner = random_owner();
            let drift = self.ttl * DRIFT_PERCENT / 100 + DRIFT_MORE;
            let until = Instant::now() + self.ttl.saturating_sub(drift);
            let (granted, trouble) = self.ask(lock, &owner).await;
            if granted >= QUORUM && Instant::now() < until {
                let key = lock.to_owned();
                return Ok(RedlockGuard { key, owner, until });
            }
            // Release at every instance, because the answer to a grant may have been lost.
            self.delete_key(lock, &owner).await;
            match trouble {
                Some(trouble) => return Err(trouble),
                None => polling::pause().await,
            }
        }
    }

    async fn release(&mut self, guard: RedlockGuard) -> Result<Released, DriverError> {
        match self.delete_key(&guard.key, &guard.owner).await {
            (had, _) if had >= QUORUM => Ok(Released::Yes),
            (_, Some(trouble)) => Err(trouble),
            (_, None) => Ok(Released::NotHeld),
        }
    }

    async fn close(self) {}
}

impl Guard for RedlockGuard {
    fn token(&self) -> Option<u64> {
        None
    }

    fn valid_for(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}

fn count(answers: [RedisResult<bool>; REDLOCK_INSTANCES]) -> (usize, Option<DriverError>) {
    let mut trouble = None;
    let mut yes = 0;
    for answer in answers {
        match answer {
            Ok(true) => yes += 1,
            Ok(false) => {}
            Err(error) => trouble = trouble.or(Some(DriverError::new(error))),
        }
    }
    (yes, trouble)
}
