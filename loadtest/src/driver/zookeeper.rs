//! The two common lock recipes for ZooKeeper. Both use ephemeral nodes.
//!
//! A grant's token is the ID of the transaction that created the holder's node.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zookeeper_client::{
    Acls, AddWatchMode, Client, CreateMode, CreateOptions, CreateSequence, Error, EventType,
    SessionInfo, SessionState, Stat,
};

use super::{Driver, DriverError, Guard, Released, Scope, Start, Told, random_owner};

/// The parent of all znodes that this driver creates.
const ROOT: &str = "/lockd_loadtest";

const PERSISTENT: CreateOptions<'static> = CreateMode::Persistent.with_acls(Acls::anyone_all());
const EPHEMERAL: CreateOptions<'static> = CreateMode::Ephemeral.with_acls(Acls::anyone_all());
const SEQUENTIAL: CreateOptions<'static> =
    CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());

/// Minimum number of digits in a sequential node's suffix.
const SEQUENCE_DIGITS: usize = 10;

/// How long all attempts of one request may take together. Longer than any failover: a client that
/// gave up early would hide how long one takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Range of the random backoff after a failed attempt, milliseconds.
const PAUSE_MS: std::ops::RangeInclusive<u64> = 10..=50;

/// Timeout for a server's status query.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum size of a status response, bytes.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

/// Connection timeout, in fifths of the session timeout: the most that the library permits.
/// ZooKeeper's own client uses two thirds.
const SILENCE_FIFTHS: u32 = 3;

/// Minimum validity of a lock while its client is connected but idle. The lock is held right now,
/// and ZooKeeper's own client promises no more.
const FOR_NOW: Duration = Duration::from_millis(1);

/// Prefix of the node names that Curator creates.
const CURATOR_NODE: &str = "_c_";

/// The recipe by which a lock is acquired and released in ZooKeeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Every client tries to create the same node and watches it while it exists, so all wake when
    /// it is deleted.
    Herd,
    /// Every client makes a node with the next number; the lowest holds the lock, and each of the
    /// others watches the one before it. This is the mutex of the library Curator.
    Curator,
}

/// A ZooKeeper lock client. Clones share the session.
#[derive(Clone)]
pub struct ZookeeperDriver {
    client: Client,
    cluster: String,
    scheme: Scheme,
    ttl: Duration,
}

/// A ZooKeeper lock that is held.
pub struct ZookeeperGuard {
    client: Client,
    path: String,
    created: i64,
    /// The earliest time at which the session can expire.
    until: Instant,
}

impl ZookeeperDriver {
    /// Connects `clients` clients to the ensemble. Sessions have the timeout `ttl`, clamped to the
    /// ensemble's limits.
    ///
    /// # Errors
    /// The [`DriverError`] of the first client that cannot connect.
    pub async fn connect_all(
        addresses: &[String],
        start: Start,
        scheme: Scheme,
        clients: usize,
        ttl: Duration,
    ) -> Result<Vec<ZookeeperDriver>, DriverError> {
        if statuses(addresses).await.iter().all(Option::is_none) {
            return Err(DriverError::new(format!(
                "cannot connect: no server of ZooKeeper serves at {}",
                addresses.join(", ")
            )));
        }
        // The library picks its first server at random from the given list.
        let cluster = match (start, addresses.first()) {
            (Start::First, Some(first)) => first.clone(),
            _ => addresses.join(","),
        };
        let mut drivers = Vec::new();
        for _ in 0..clients {
            drivers.push(ZookeeperDriver {
                client: connect(&cluster, ttl)
                    .await
                    .map_err(|error| refused(&error))?,
                cluster: cluster.clone(),
                scheme,
                ttl,
            });
        }
        Ok(drivers)
    }

    fn guard(&self, path: String, created: i64, asked: Instant) -> ZookeeperGuard {
        ZookeeperGuard {
            path,
            created,
            // ZooKeeper's answer proves that the session was alive, and its timeout restarted,
            // after the request was sent at `asked`.
            until: asked + self.client.session_timeout(),
            client: self.client.clone(),
        }
    }

    /// Creates a node, and first its directory if that is missing.
    async fn create(
        &self,
        directory: &str,
        name: &str,
        options: &CreateOptions<'_>,
    ) -> Result<(Stat, CreateSequence), Error> {
        let path = format!("{directory}/{name}");
        match self.client.create(&path, b"", options).await {
            Err(Error::NoNode) => {
                self.client.mkdir(directory, &PERSISTENT).await?;
                self.client.create(&path, b"", options).await
            }
            created => created,
        }
    }

    async fn herd(&self, lock: &str) -> Result<ZookeeperGuard, Error> {
        let name = node_name(lock);
        let path = format!("{ROOT}/{name}");
        loop {
            let asked = Instant::now();
            match self.create(ROOT, &name, &EPHEMERAL).await {
                Ok((stat, _)) => return Ok(self.guard(path, stat.czxid, asked)),
                Err(Error::NodeExists) => {}
                Err(error) => return Err(error),
            }
            let (stat, watcher) = self.client.check_and_watch_stat(&path).await?;
            match stat {
                // The node belongs to our session, so an unanswered earlier attempt created it.
                Some(stat) if self.is_ours(&stat) => {
                    return Ok(self.guard(path, stat.czxid, asked));
                }
                Some(_) => {
                    watcher.changed().await;
                }
                None => {}
            }
        }
    }

    fn is_ours(&self, stat: &Stat) -> bool {
        stat.ephemeral_owner == self.client.session_id().0
    }

    /// Acquires by Curator's recipe. `name` is the same in all attempts of one acquisition, so that
    /// the node of an unanswered attempt is found again.
    async fn curator(
        &self,
        lock: &str,
        attempts: u32,
        name: &str,
    ) -> Result<ZookeeperGuard, Error> {
        let directory = format!("{ROOT}/{}", node_name(lock));
        let prefix = format!("{CURATOR_NODE}{name}-lock-");
        let left = match attempts {
            0 => None,
            _ => self.find(&directory, &prefix).await?,
        };
        let (node, created) = match left {
            Some(left) => left,
            None => {
                let (stat, number) = self.create(&directory, &prefix, &SEQUENTIAL).await?;
                (format!("{prefix}{number}"), stat.czxid)
            }
        };
        loop {
            let asked = Instant::now();
            let mut nodes = self.client.list_children(&directory).await?;
            nodes.sort_by(|a, b| sequence(a).cmp(sequence(b)));
            // If our node is missing, the session has expired.
            let place = nodes.iter().position(|other| *other == node);
            let place = place.ok_or(Error::SessionExpired)?;
            let Some(before) = place.checked_sub(1).and_then(|place| nodes.get(place)) else {
                return Ok(self.guard(format!("{directory}/{node}"), created, asked));
            };
            let watched = format!("{directory}/{before}");
            match self.client.get_and_watch_data(&watched).await {
                Ok((_, _, watcher)) => {
                    watcher.changed().await;
                }
                Err(Error::NoNode) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Finds the node with this prefix, and returns its name and creating transaction.
    async fn find(&self, directory: &str, prefix: &str) -> Result<Option<(String, i64)>, Error> {
        let nodes = match self.client.list_children(directory).await {
            Err(Error::NoNode) => return Ok(None),
            nodes => nodes?,
        };
        let Some(node) = nodes.into_iter().find(|node| node.starts_with(prefix)) else {
            return Ok(None);
        };
        let stat = self
            .client
            .check_stat(&format!("{directory}/{node}"))
            .await?;
        Ok(stat.map(|stat| (node, stat.czxid)))
    }

    /// Resumes the session, or opens a new one if the ensemble reports it expired. Needed because
    /// this library abandons a session after a while, unlike ZooKeeper's own client.
    async fn resume(&self) -> Result<Client, Error> {
        let session = self.client.session().clone();
        match connect_as(Some(session), &self.cluster, self.ttl).await {
            Err(Error::SessionExpired) => connect(&self.cluster, self.ttl).await,
            resumed => resumed,
        }
    }

    /// Prepares a retry after an error, reconnecting if the session is unusable.
    async fn recover(&mut self, error: Error, begun: Instant) -> Result<(), DriverError> {
        if begun.elapsed() > REQUEST_TIMEOUT {
            return Err(describe(&error));
        }
        if is_over(&error, self.client.state()) {
            // If resuming the session fails, the next attempt retries it.
            if let Ok(client) = self.resume().await {
                self.client = client;
            }
        } else if error != Error::NoNode && !may_pass(&error) {
            // `NoNode` is retried: it only means that a clean-up removed the node.
            return Err(describe(&error));
        }
        pause().await;
        Ok(())
    }
}

impl Driver for ZookeeperDriver {
    type Guard = ZookeeperGuard;

    /// The library pings after being idle for three eighths of the connection timeout.
    fn renewals_per_ttl(&self) -> f64 {
        8.0 / 3.0 * 5.0 / f64::from(SILENCE_FIFTHS)
    }

    async fn acquire(&mut self, lock: &str) -> Result<ZookeeperGuard, DriverError> {
        let begun = Instant::now();
        let name = random_owner();
        for attempts in 0.. {
            let acquired = match self.scheme {
                Scheme::Herd => self.herd(lock).await,
                Scheme::Curator => self.curator(lock, attempts, &name).await,
            };
            match acquired {
                Ok(guard) => return Ok(guard),
                Err(error) => self.recover(error, begun).await?,
            }
        }
        Err(DriverError::new(
            "ZooKeeper: every retry of the request failed; check its servers",
        ))
    }

    async fn release(&mut self, guard: ZookeeperGuard) -> Result<Released, DriverError> {
        let begun = Instant::now();
        let session = guard.client.session_id();
        for attempts in 0.. {
            if self.client.session_id() != session {
                return Ok(Released::NotHeld);
            }
            match self.client.delete(&guard.path, None).await {
                Ok(()) => return Ok(Released::Yes),
                // Count a missing znode as released on a retry, because an unanswered earlier
                // attempt may have deleted it.
                Err(Error::NoNode) if attempts > 0 => return Ok(Released::Yes),
                Err(Error::NoNode) => return Ok(Released::NotHeld),
                Err(error) => self.recover(error, begun).await?,
            }
        }
        Err(DriverError::new(
            "ZooKeeper: every retry of the request failed; check its servers",
        ))
    }

    async fn watch(&mut self, scope: Scope, name: &str, mut told: impl FnMut(Told)) -> DriverError {
        let below = format!("{ROOT}/{}", node_name(name));
        let root = match scope {
            Scope::Lock => below.as_str(),
            Scope::Prefix => ROOT,
        };
        let watching = self.client.watch(root, AddWatchMode::PersistentRecursive);
        let mut watcher = match watching.await {
            Ok(watcher) => watcher,
            Err(error) => return describe(&error),
        };
        told(Told::Begun);
        loop {
            let event = watcher.changed().await;
            // Curator's locks are directories, in which each holder or waiter has a node.
            let is_node = match self.scheme {
                Scheme::Herd => event.path != ROOT,
                Scheme::Curator => event.path.contains(CURATOR_NODE),
            };
            match event.event_type {
                EventType::Session if event.session_state != SessionState::SyncConnected => {
                    return DriverError::new("ZooKeeper: the connection of a watch was lost");
                }
                EventType::NodeCreated if is_node && event.path.starts_with(&below) => {
                    told(Told::Granted);
                }
                EventType::NodeDeleted if is_node && event.path.starts_with(&below) => {
                    told(Told::Ended);
                }
                _ => {}
            }
        }
    }

    async fn close(self) {
        // Dropping the last client closes the session.
        drop(self.client);
    }
}

impl Guard for ZookeeperGuard {
    fn token(&self) -> Option<u64> {
        u64::try_from(self.created).ok()
    }

    /// The ensemble keeps a session for its timeout after the last contact, and the last answer
    /// proves such a contact.
    fn valid_for(&self) -> Duration {
        let left = self.until.saturating_duration_since(Instant::now());
        match self.client.state() {
            SessionState::SyncConnected => left.max(FOR_NOW),
            SessionState::Expired | SessionState::Closed => Duration::ZERO,
            _ => left,
        }
    }

    fn ticket(&self) -> Option<String> {
        Some(format!("zookeeper:{}:{}", self.path, self.created))
    }
}

/// Returns the gateway's name for a lock taken by Curator's recipe.
#[must_use]
pub fn lock_name(lock: &str) -> String {
    let directory = format!("{ROOT}/{}", node_name(lock));
    directory.trim_start_matches('/').to_owned()
}

/// Returns the index of the leader, or `None` if no server leads.
pub async fn leader(addresses: &[String]) -> Option<usize> {
    let statuses = statuses(addresses).await;
    let leads = |status: &Option<String>| {
        let status = status.as_deref().unwrap_or_default();
        status.contains("Mode: leader") || status.contains("Mode: standalone")
    };
    statuses.iter().position(leads)
}

/// Returns whether all servers are serving and one leads.
pub async fn is_whole(addresses: &[String]) -> bool {
    statuses(addresses).await.iter().all(Option::is_some) && leader(addresses).await.is_some()
}

/// Returns the version of each server that is serving, without its commit and build date.
pub async fn versions(addresses: &[String]) -> Vec<String> {
    let version = |status: String| {
        let version = status.strip_prefix("Zookeeper version: ")?;
        version.split(['-', ',', '\n']).next().map(str::to_owned)
    };
    let statuses = statuses(addresses).await.into_iter().flatten();
    statuses.filter_map(version).collect()
}

/// Returns each server's answer to `srvr`, or `None` if it is not serving.
async fn statuses(addresses: &[String]) -> Vec<Option<String>> {
    let mut statuses = Vec::new();
    for address in addresses {
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, srvr(address)).await;
        let answer = answer.ok().and_then(Result::ok);
        statuses.push(answer.filter(|answer| answer.contains("Mode: ")));
    }
    statuses
}

/// Sends `srvr`, the only four-letter command that is enabled by default.
async fn srvr(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"srvr").await?;
    let mut answer = String::new();
    stream
        .take(ANSWER_BYTES_MAX)
        .read_to_string(&mut answer)
        .await?;
    Ok(answer)
}

/// Deletes the drivers' nodes from an ensemble.
///
/// # Errors
/// [`DriverError`], if something may be left behind.
pub async fn clean(addresses: &[String]) -> Result<(), DriverError> {
    let client = connect(&addresses.join(","), REQUEST_TIMEOUT).await;
    let client = client.map_err(|error| refused(&error))?;
    // No recursion is needed: the only znodes with children under `ROOT` are lock directories,
    // which are one level deep.
    let failed = |error: Error| describe(&error);
    let locks = match client.list_children(ROOT).await {
        Err(Error::NoNode) => return Ok(()),
        locks => locks.map_err(failed)?,
    };
    for lock in locks {
        let directory = format!("{ROOT}/{lock}");
        for node in client.list_children(&directory).await.map_err(failed)? {
            delete(&client, &format!("{directory}/{node}")).await?;
        }
        delete(&client, &directory).await?;
    }
    delete(&client, ROOT).await
}

async fn delete(client: &Client, path: &str) -> Result<(), DriverError> {
    match client.delete(path, None).await {
        Ok(()) | Err(Error::NoNode) => Ok(()),
        Err(error) => Err(describe(&error)),
    }
}

async fn connect(cluster: &str, ttl: Duration) -> Result<Client, Error> {
    connect_as(None, cluster, ttl).await
}

/// Connects, resuming `session` if given.
async fn connect_as(
    session: Option<SessionInfo>,
    cluster: &str,
    ttl: Duration,
) -> Result<Client, Error> {
    let connector = Client::connector()
        .with_session_timeout(ttl)
        .with_connection_timeout(ttl * SILENCE_FIFTHS / 5);
    let connector = match session {
        Some(session) => connector.with_session(session),
        None => connector,
    };
    connector.connect(cluster).await
}

fn refused(error: &Error) -> DriverError {
    DriverError::new(format!("cannot connect: {error}"))
}

/// Waits a moment, so that an ensemble that is down is not hammered.
async fn pause() {
    let time = Duration::from_millis(rand::random_range(PAUSE_MS));
    tokio::time::sleep(time).await;
}

/// Returns whether the client is unusable after this error.
fn is_over(error: &Error, state: SessionState) -> bool {
    let ended = matches!(state, SessionState::Expired | SessionState::Closed);
    let terminal = matches!(
        error,
        Error::SessionExpired | Error::ClientClosed | Error::NoHosts
    );
    ended || terminal
}

/// Returns whether an error is worth retrying, possibly at another server.
fn may_pass(error: &Error) -> bool {
    matches!(
        error,
        Error::ConnectionLoss
            | Error::Timeout
            | Error::SessionMoved
            | Error::Throttled
            | Error::Custom(_)
    )
}

/// Converts a lock name to a node name by replacing slashes, which are path separators.
fn node_name(lock: &str) -> String {
    lock.replace('/', ":")
}

/// Returns a sequential node's numeric suffix. It is zero-padded, so it sorts as text for the
/// lifetime of a lock here.
fn sequence(node: &str) -> &str {
    let at = node.len().saturating_sub(SEQUENCE_DIGITS);
    node.get(at..).unwrap_or_default()
}

fn describe(error: &Error) -> DriverError {
    DriverError::new(format!("ZooKeeper: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_sort_by_sequence_number_not_by_owner() {
        let mut nodes = [
            "_c_b-lock-0000000003",
            "_c_z-lock-0000000001",
            "_c_a-lock-0000000010",
        ];
        nodes.sort_by(|a, b| sequence(a).cmp(sequence(b)));
        let numbers = nodes.map(sequence);
        assert_eq!(numbers, ["0000000001", "0000000003", "0000000010"]);
        assert_eq!(sequence("short"), "short");
    }
}
