//! The driver for lockd, using its SDK. Each client has a session; sessions may share a connection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockd_client::{
    AcquireError, Background, Client, ConnectError, LockGuard, ReleaseOutcome, Transport, Update,
    Wait,
};
use tokio::task::{JoinError, JoinSet};

use super::{Driver, DriverError, Guard, Released, Scope, Told, Want};

/// Maximum number of sessions being opened concurrently.
const OPENING_MAX: usize = 64;

/// How long a request may stay unanswered. Longer than any failover: a client that gave up early
/// would hide how long one takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A client of lockd. Clones share the session, and the last one closes it.
#[derive(Clone)]
pub struct LockdDriver {
    client: Arc<Client>,
    tickets: bool,
    ttl: Duration,
}

/// How the clients of a run connect.
#[derive(Clone, Copy, Debug)]
pub struct LockdOptions {
    pub clients: usize,
    /// The number of connections that the sessions share.
    pub connections: usize,
    /// TTL of the sessions.
    pub ttl: Duration,
    /// Whether to request a ticket with each grant.
    pub tickets: bool,
    /// The transport (QUIC or TCP) of the lockd clients. `None` leaves the choice to
    /// `$LOCKD_TRANSPORT` and the configuration.
    pub transport: Option<Transport>,
    /// Where each connection's background task runs.
    pub background: Background,
}

impl LockdDriver {
    /// Opens all sessions of a run, spread evenly over its connections.
    ///
    /// # Errors
    /// The first [`ConnectError`] of any client.
    pub async fn connect_all(
        config: &Path,
        options: LockdOptions,
    ) -> Result<Vec<LockdDriver>, ConnectError> {
        let mut clients: Vec<Client> = Vec::with_capacity(options.clients);
        for _ in 0..options.connections.min(options.clients) {
            clients.push(connect(config, options).await?);
        }
        let mut opening = JoinSet::new();
        for index in clients.len()..options.clients {
            if opening.len() >= OPENING_MAX
                && let Some(opened) = opening.join_next().await
            {
                clients.push(opened.map_err(broken)??);
            }
            let session = clients[index % options.connections].session();
            opening.spawn(session.ttl(options.ttl).open());
        }
        while let Some(opened) = opening.join_next().await {
            clients.push(opened.map_err(broken)??);
        }
        let driver = |client| LockdDriver {
            client: Arc::new(client),
            tickets: options.tickets,
            ttl: options.ttl,
        };
        Ok(clients.into_iter().map(driver).collect())
    }
}

impl LockdDriver {
    /// Replaces a lost session with a new one.
    async fn reopen(&mut self) {
        // If opening a new session fails, the lost session stays in place, so the next acquisition
        // tries to replace it again.
        if let Ok(client) = self.client.session().ttl(self.ttl).open().await {
            self.client = Arc::new(client);
        }
    }
}

/// Converts the failure of a task that opens a session.
fn broken(error: JoinError) -> ConnectError {
    ConnectError::Socket(error.into())
}

async fn connect(config: &Path, options: LockdOptions) -> Result<Client, ConnectError> {
    let mut builder = Client::builder().config_file(config)?;
    if let Some(transport) = options.transport {
        builder = builder.transport(transport);
    }
    builder
        .ttl(options.ttl)
        .request_timeout(REQUEST_TIMEOUT)
        .background(options.background)
        .description("loadtest")
        .connect()
        .await
}

impl Driver for LockdDriver {
    type Guard = LockGuard;

    fn renewals_per_ttl(&self) -> f64 {
        3.0
    }

    async fn acquire(&mut self, lock: &str) -> Result<LockGuard, DriverError> {
        self.take(Want::Exclusive(lock)).await
    }

    async fn take(&mut self, want: Want<'_>) -> Result<LockGuard, DriverError> {
        let client = &self.client;
        let lock = match want {
            Want::Exclusive(lock) => client.lock(lock),
            Want::Shared(lock) => client.rw_lock(lock).read(),
            Want::Permit { lock, of } => client.semaphore(lock, of).acquire(),
            Want::All(locks) => client.all_of(locks),
        };
        let lock = lock.wait(Wait::Forever);
        let lock = if self.tickets {
            lock
        } else {
            lock.without_ticket()
        };
        let result = lock.acquire().await;
        if let Err(AcquireError::SessionLost(_)) = result {
            self.reopen().await;
        }
        result.map_err(DriverError::new)
    }

    async fn release(&mut self, guard: LockGuard) -> Result<Released, DriverError> {
        match guard.release().await.map_err(DriverError::new)? {
            ReleaseOutcome::Released => Ok(Released::Yes),
            ReleaseOutcome::NotHeld => Ok(Released::NotHeld),
        }
    }

    async fn watch(&mut self, scope: Scope, name: &str, mut told: impl FnMut(Told)) -> DriverError {
        let mut watch = match scope {
            Scope::Lock => self.client.watch(name),
            Scope::Prefix => self.client.watch_prefix(name),
        };
        loop {
            match watch.next().await {
                Ok(Update::Snapshot(_)) => told(Told::Begun),
                Ok(Update::Event(event)) if event.change.is_end() => told(Told::Ended),
                Ok(Update::Event(_)) => told(Told::Granted),
                Ok(_) => told(Told::Missed),
                Err(error) => return DriverError::new(error),
            }
        }
    }

    async fn close(self) {
        // If closing fails, the cell still frees the session's locks when it expires.
        if let Some(client) = Arc::into_inner(self.client) {
            client.close().await;
        }
    }
}

impl Guard for LockGuard {
    fn token(&self) -> Option<u64> {
        Some(LockGuard::token(self).0)
    }

    fn token_of(&self, lock: usize) -> Option<u64> {
        self.locks().get(lock).map(|held| held.token.0)
    }

    fn slot(&self) -> usize {
        LockGuard::slot(self) as usize
    }

    fn valid_for(&self) -> Duration {
        self.remaining()
    }

    fn ticket(&self) -> Option<String> {
        LockGuard::ticket(self).map(|ticket| ticket.as_str().to_owned())
    }
}
