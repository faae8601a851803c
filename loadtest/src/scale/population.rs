//! Fills a cell with many sessions and their locks, over few connections.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockd_client::{AcquireError, Background, Client, ConnectError, GuardState, LockGuard, Wait};
use lockd_protocol::Millis;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::ScaleArgs;
use crate::machine::{latencies, nanoseconds};
use crate::run::latency::{self, Latency};

/// Client timeout. Longer than any stall of the cell, so that stalls are measured and do not fail.
const PATIENCE: Duration = Duration::from_secs(120);

/// Maximum number of concurrent handshakes, each of which costs milliseconds of CPU time.
const CONNECTING_MAX: usize = 64;

/// With at least this many connections, the clients share threads instead of having one each.
const SHARED_THREADS_FROM: u64 = 100;

/// An error while filling the cell with sessions and locks.
#[derive(Debug, thiserror::Error)]
pub enum PopulationError {
    /// A connection or a session could not be opened.
    #[error("cannot open a session: {0}")]
    Connect(#[from] ConnectError),
    /// A free lock was not granted.
    #[error("lock {lock} was not granted: {error}")]
    Acquire { lock: String, error: AcquireError },
    /// The threads that run the clients could not be started.
    #[error("cannot start threads: {0}")]
    Threads(std::io::Error),
    /// A task that generates load ended without a result.
    #[error("a task of the load generator failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// All sessions of the scale test, each with the guards of its locks.
pub(super) struct Population {
    members: Vec<Member>,
    /// The runtime for clients without their own thread.
    _threads: Threads,
    /// The length of the lease that a client gains from one renewal of its session.
    lease: Duration,
}

/// A multi-threaded runtime for the scale test's clients. The main thread is busy enough as the
/// parent of all node processes.
struct Threads(Option<Runtime>);

impl Threads {
    fn start() -> Result<(Threads, Handle), PopulationError> {
        let runtime = Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.map_err(PopulationError::Threads)?;
        let handle = runtime.handle().clone();
        Ok((Threads(Some(runtime)), handle))
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Simply dropping the runtime would block, which is not allowed in an async task.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

struct Member {
    client: Client,
    guards: Vec<LockGuard>,
}

pub(super) async fn connect(config: &Path, ttl: Duration) -> Result<Client, ConnectError> {
    connect_in(Background::OwnThread, config, ttl).await
}

async fn connect_in(
    background: Background,
    config: &Path,
    ttl: Duration,
) -> Result<Client, ConnectError> {
    let builder = Client::builder().config_file(config)?;
    let builder = builder.background(background);
    let builder = builder.ttl(ttl).description("scale");
    let builder = builder.connect_timeout(PATIENCE).request_timeout(PATIENCE);
    builder.connect().await
}

impl Population {
    pub(super) async fn open(
        config: &Path,
        asked: &ScaleArgs,
    ) -> Result<Population, PopulationError> {
        let limit = Arc::new(Semaphore::new(in_flight(asked).min(CONNECTING_MAX)));
        let mut tasks = JoinSet::new();
        let background = match asked.connections {
            // One machine simulates all clients, and cannot afford a thread for each.
            SHARED_THREADS_FROM.. => Background::CallersRuntime,
            _ => Background::OwnThread,
        };
        let (threads, handle) = Threads::start()?;
        for _ in 0..asked.connections {
            let (limit, ttl, config) = (Arc::clone(&limit), asked.ttl, config.to_owned());
            let connecting = async move {
                let _turn = limit.acquire_owned().await;
                connect_in(background, &config, ttl).await
            };
            tasks.spawn_on(connecting, &handle);
        }
        let first = all_of(&mut tasks).await?;
        let limit = Arc::new(Semaphore::new(in_flight(asked)));
        for index in asked.connections..asked.sessions {
            let over = first[(index % asked.connections) as usize].clone();
            let (limit, ttl) = (Arc::clone(&limit), asked.ttl);
            tasks.spawn(async move {
                let _turn = limit.acquire_owned().await;
                over.session().ttl(ttl).description("scale").open().await
            });
        }
        let mut clients = all_of(&mut tasks).await?;
        clients.extend(first);
        let member = |client| Member {
            client,
            guards: Vec::new(),
        };
        let members = clients.into_iter().map(member).collect();
        let ttl = u64::try_from(asked.ttl.as_millis()).unwrap_or(u64::MAX);
        let lease = Millis(ttl).client_lease().into();
        Ok(Population {
            members,
            _threads: threads,
            lease,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Makes every session acquire its share of the locks, one at a time.
    pub(super) async fn acquire(&mut self, asked: &ScaleArgs) -> Result<Latency, PopulationError> {
        let limit = Arc::new(Semaphore::new(in_flight(asked)));
        let mut tasks = JoinSet::new();
        for (index, mut member) in std::mem::take(&mut self.members).into_iter().enumerate() {
            let limit = Arc::clone(&limit);
            let names = (index as u64..asked.locks).step_by(asked.sessions as usize);
            tasks.spawn(async move {
                let _turn = limit.acquire_owned().await;
                let mut took = Vec::with_capacity(names.clone().count());
                for number in names {
                    let lock = format!("scale/{number:08}");
                    let begun = Instant::now();
                    let asked = member.client.lock(lock.as_str()).wait(Wait::Try);
                    match asked.without_ticket().acquire().await {
                        Ok(guard) => member.guards.push(guard),
                        Err(error) => return Err(PopulationError::Acquire { lock, error }),
                    }
                    took.push(begun.elapsed());
                }
                Ok((member, took))
            });
        }
        let mut histogram = latencies();
        while let Some(done) = tasks.join_next().await {
            let (member, took) = done??;
            self.members.push(member);
            for took in took {
                histogram.saturating_record(nanoseconds(took));
            }
        }
        Ok(latency::summary(&histogram))
    }

    /// Counts the sessions that have no acknowledged renewal sent after `time`.
    pub(super) fn not_renewed_since(&self, time: lockd_client::Time) -> usize {
        let renewed = |member: &&Member| {
            let guard = member.guards.first();
            guard.is_some_and(|guard| {
                let held = !matches!(guard.state(), GuardState::Lost { .. });
                !held || guard.deadline() > time.after(self.lease)
            })
        };
        self.members.len() - self.members.iter().filter(renewed).count()
    }

    /// Counts the lock guards that report the loss of their lock.
    pub(super) fn lost(&self) -> usize {
        let guards = self.members.iter().flat_map(|member| &member.guards);
        guards
            .filter(|guard| matches!(guard.state(), GuardState::Lost { .. }))
            .count()
    }
}

async fn all_of(
    opened: &mut JoinSet<Result<Client, ConnectError>>,
) -> Result<Vec<Client>, PopulationError> {
    let mut clients = Vec::with_capacity(opened.len());
    while let Some(client) = opened.join_next().await {
        clients.push(client??);
    }
    Ok(clients)
}

fn in_flight(asked: &ScaleArgs) -> usize {
    usize::try_from(asked.in_flight).unwrap_or(usize::MAX)
}
