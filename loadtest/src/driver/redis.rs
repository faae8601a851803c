//! The common lock recipes for a single Redis server.
//!
//! All recipes poll, because Redis does not notify a client that a lock has become free. None
//! provides a fencing token.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, IntoConnectionInfo, RedisResult, Script};

use super::{Driver, DriverError, Guard, Released, polling, random_owner};

/// How long a command may stay unanswered.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Deletes the key if it still has the value that its holder gave it.
const COMPARE_AND_DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// [`Scheme::Liar`] grants one in this many requests without checking that the lock is free.
const LIE_EVERY: u64 = 10;

/// The recipe by which a lock is acquired and released in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// `SET key owner NX PX ttl`, and a script that deletes the key if it has that owner.
    SetNxPx,
    /// `SETNX`, then `EXPIRE`, then `DEL`: a client that dies between the first two leaves the lock
    /// held for ever, and a late one deletes the lock of another.
    SetnxExpire,
    /// `SETNX` of the time at which the lock ends, and `GETSET` of a lock whose time has passed:
    /// the recipe of Redis's manual before `SET` could do it. It rests on the clients' clocks.
    Getset,
    /// Like [`Scheme::SetNxPx`], but sometimes steals the lock, to prove that the safety checker
    /// detects that.
    Liar,
}

/// A Redis lock client with a connection of its own.
pub struct RedisDriver {
    connection: MultiplexedConnection,
    scheme: Scheme,
    ttl: Duration,
    release: Script,
    requests: u64,
}

/// A Redis lock that is held.
pub struct RedisGuard {
    key: String,
    value: String,
    until: Instant,
}

impl RedisDriver {
    /// Connects `clients` clients over `connections` connections. Their locks expire after `ttl`.
    ///
    /// # Errors
    /// The [`DriverError`] of the first client that cannot connect.
    pub async fn connect_all(
        url: &str,
        scheme: Scheme,
        clients: usize,
        connections: usize,
        ttl: Duration,
    ) -> Result<Vec<RedisDriver>, DriverError> {
        let mut drivers: Vec<RedisDriver> = Vec::new();
        for client in 0..clients {
            let connection = match drivers.get(client % connections.max(1)) {
                Some(first) => first.connection.clone(),
                None => connect(url).await?,
            };
            drivers.push(RedisDriver {
                connection,
                scheme,
                ttl,
                release: compare_and_delete(),
                requests: 0,
            });
        }
        Ok(drivers)
    }

    /// Tries to acquire once. Returns the key's new value if the lock was granted.
    async fn ask(&mut self, key: &str) -> RedisResult<Option<String>> {
        let connection = &mut self.connection;
        match self.scheme {
            Scheme::SetNxPx => {
                let owner = random_owner();
                let granted = set_nx_px(connection, key, &owner, self.ttl).await?;
                Ok(granted.then_some(owner))
            }
            Scheme::SetnxExpire => setnx_expire(connection, key, self.ttl).await,
            Scheme::Getset => getset(connection, key, self.ttl).await,
            Scheme::Liar => {
                let owner = random_owner();
                let granted = if self.requests.is_multiple_of(LIE_EVERY) {
                    redis::cmd("SET")
                        .arg((key, &owner, "PX", milliseconds(self.ttl)))
                        .query_async(connection)
                        .await?
                } else {
                    set_nx_px(connection, key, &owner, self.ttl).await?
                };
                Ok(granted.then_some(owner))
            }
        }
    }
}

/// Returns the server's version, if it answers.
pub async fn version(url: &str) -> Option<String> {
    let mut connection = connect(url).await.ok()?;
    let mut info = redis::cmd("INFO");
    let info: String = info.arg("server").query_async(&mut connection).await.ok()?;
    let version = info
        .lines()
        .find_map(|it| it.strip_prefix("redis_version:"));
    version.map(str::to_owned)
}

impl Driver for RedisDriver {
    type Guard = RedisGuard;

    async fn acquire(&mut self, lock: &str) -> Result<RedisGuard, DriverError> {
        self.requests += 1;
        loop {
            let until = Instant::now() + self.ttl;
            if let Some(value) = self.ask(lock).await.map_err(DriverError::new)? {
                let key = lock.to_owned();
                return Ok(RedisGuard { key, value, until });
            }
            polling::pause().await;
        }
    }

    async fn release(&mut self, guard: RedisGuard) -> Result<Released, DriverError> {
        let connection = &mut self.connection;
        let deleted: RedisResult<bool> = match self.scheme {
            Scheme::SetNxPx | Scheme::Liar => {
                let mut release = self.release.key(&guard.key);
                release.arg(&guard.value).invoke_async(connection).await
            }
            Scheme::SetnxExpire => delete(connection, &guard.key).await,
            // A holder whose lease has expired by its own clock leaves the key alone.
            Scheme::Getset if Instant::now() >= guard.until => Ok(false),
            Scheme::Getset => delete(connection, &guard.key).await,
        };
        match deleted.map_err(DriverError::new)? {
            true => Ok(Released::Yes),
            false => Ok(Released::NotHeld),
        }
    }

    async fn close(self) {}
}

impl Guard for RedisGuard {
    fn token(&self) -> Option<u64> {
        None
    }

    fn valid_for(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}

/// Opens a connection with a long response timeout and `TCP_NODELAY`.
pub(super) async fn connect(url: &str) -> Result<MultiplexedConnection, DriverError> {
    let failed = |error| DriverError::new(format!("cannot connect to {url}: {error}"));
    let at_once = TcpSettings::default().set_nodelay(true);
    let server = url.into_connection_info().map_err(failed)?;
    let client = Client::open(server.set_tcp_settings(at_once)).map_err(failed)?;
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(RESPONSE_TIMEOUT));
    let connecting = client.get_multiplexed_async_connection_with_config(&config);
    connecting.await.map_err(failed)
}

/// Returns the script that releases a lock.
pub(super) fn compare_and_delete() -> Script {
    Script::new(COMPARE_AND_DELETE)
}

/// Sets the key unless it exists. Returns whether this call set it.
pub(super) async fn set_nx_px(
    connection: &mut MultiplexedConnection,
    key: &str,
    owner: &str,
    ttl: Duration,
) -> RedisResult<bool> {
    let mut set = redis::cmd("SET");
    set.arg((key, owner, "NX", "PX", milliseconds(ttl)));
    set.query_async(connection).await
}

async fn setnx_expire(
    connection: &mut MultiplexedConnection,
    key: &str,
    ttl: Duration,
) -> RedisResult<Option<String>> {
    let owner = random_owner();
    let mut setnx = redis::cmd("SETNX");
    if !setnx.arg((key, &owner)).query_async(connection).await? {
        return Ok(None);
    }
    // Round up to whole seconds: the lock must not expire before its holder's deadline.
    let seconds = ttl.as_millis().div_ceil(1000).max(1);
    let mut expire = redis::cmd("EXPIRE");
    let expires: bool = expire
        .arg((key, seconds.to_string()))
        .query_async(connection)
        .await?;
    Ok(expires.then_some(owner))
}

async fn getset(
    connection: &mut MultiplexedConnection,
    key: &str,
    ttl: Duration,
) -> RedisResult<Option<String>> {
    let now = unix_milliseconds();
    let ours = (now + milliseconds(ttl) + 1).to_string();
    let mut setnx = redis::cmd("SETNX");
    if setnx.arg((key, &ours)).query_async(connection).await? {
        return Ok(Some(ours));
    }
    let has_passed = |end: Option<u64>| end.is_some_and(|end| end < now);
    let end: Option<u64> = redis::cmd("GET").arg(key).query_async(connection).await?;
    if !has_passed(end) {
        return Ok(None);
    }
    let mut getset = redis::cmd("GETSET");
    let end = getset.arg((key, &ours)).query_async(connection).await?;
    Ok(has_passed(end).then_some(ours))
}

async fn delete(connection: &mut MultiplexedConnection, key: &str) -> RedisResult<bool> {
    redis::cmd("DEL").arg(key).query_async(connection).await
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn unix_milliseconds() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    milliseconds(now.unwrap_or_default())
}
