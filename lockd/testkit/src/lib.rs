//! An in-memory lockd cell for testing programs that use locks, above all their behaviour when a
//! lock is lost.
//!
//! The cell has three real nodes, and the clients are the real client, but there is no network and
//! no disk, and time advances only when the test says so. So a lease expires exactly when the test
//! wants, and the test never sleeps.
//!
//! A worker that must stop when its lock is lost in the middle:
//!
//! ```
//! use std::time::Duration;
//! use lockd_client::{Client, LostReason};
//! use lockd_testkit::TestCell;
//! use tokio::sync::mpsc;
//!
//! /// The code under test: writes one row after another while it holds the lock.
//! async fn worker(client: Client, rows: mpsc::Sender<u32>) -> Result<(), LostReason> {
//!     let guard = client.lock("import").await.expect("granted");
//!     guard
//!         .run(async {
//!             for row in 0.. {
//!                 let _ = rows.send(row).await; // waits until the test takes the row
//!             }
//!         })
//!         .await
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), lockd_testkit::KitError> {
//! let cell = TestCell::start().await?;
//! let client = cell.client().await?;
//! let (rows, mut written) = mpsc::channel(1);
//! let working = tokio::spawn(worker(client.client(), rows));
//! assert_eq!(written.recv().await, Some(0), "it has the lock and works");
//!
//! cell.cut(&client); // nothing comes through any more, in either direction
//! cell.advance(Duration::from_secs(11)).await; // longer than its session lives
//!
//! assert_eq!(working.await.expect("no panic"), Err(LostReason::LeaseRanOut));
//! let other = cell.client().await?;
//! other.lock("import").await.expect("free for others");
//! # Ok(())
//! # }
//! ```
//!
//! # Scripted failures
//!
//! | | effect on a lock's holder |
//! |---|---|
//! | [`TestCell::break_lock`] | this one lock is lost, and the session continues |
//! | [`TestCell::expire`] | the lease runs out, and the cell gives its locks to others |
//! | [`TestCell::cut`], [`TestCell::heal`] | jeopardy, and loss if it lasts |
//! | [`TestCell::pause_leader`], [`TestCell::resume`] | nothing but a delay: another node leads |
//! | [`TestCell::advance`], [`TestCell::until`] | time passes; connected sessions are renewed |
//!
//! # Time
//!
//! A client's timers (leases, `Wait::For`, `at_most`, timeouts, retries) fire only when
//! [`TestCell::advance`] reaches them. A program's own `tokio::time` is separate, and may be
//! paused: it then does not jump while the cell can answer a request, but does while the program
//! waits for a taken lock.
//!
//! While no node leads, or a client has lost its connection, requests complete only as time passes:
//! use [`TestCell::until`]. A guard's [`remaining`](lockd_client::LockGuard::remaining) and
//! [`state`](lockd_client::LockGuard::state) use the test's clock, but [`lockd_client::now`] does
//! not.
//!
//! # Databases
//!
//! The kit has no gateway. With one of its locks, [`begin`](lockd_client::LockGuard::begin) returns
//! a plain transaction, and fails once the lock is lost. It does not stop a transaction that is
//! already open. A [login](lockd_client::LockGuard::login) works only at a real gateway.
//!
//! # Layout
//!
//! * `world`: nodes, wires and background tasks, and how one step of time is taken.
//! * `node`: one node: the real core, and a log in memory.
//! * `wire`: clients' requests to the network, queued without waiting for the world.

#![warn(missing_docs)]

mod node;
mod wire;
mod world;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use lockd_client::protocol::{NodeId, SessionId};
use lockd_client::test_kit::{Edges, ManualClock};
use lockd_client::{
    BreakError, Client, ClientBuilder, ClientConfig, ConnectError, QueryError, Time, WatchError,
};

use wire::Wires;
use world::World;

/// How many times the test cell yields to other tasks after each step of its clock.
const TURNS_FOR_OTHERS: usize = 8;

/// An error of a [`TestCell`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KitError {
    /// A client could not be connected.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A query to the cell failed.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// A lock could not be watched.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// A lock could not be broken.
    #[error(transparent)]
    Break(#[from] BreakError),
    /// The cell's thread could not be started.
    #[error("cannot start the cell's thread: {0}")]
    Thread(std::io::Error),
    /// The test cell could not be created.
    #[error("cannot make a cell: {0}")]
    Cell(String),
    /// No node leads, and none was elected while time passed.
    #[error(
        "no node leads: at most one of the three may be paused; resume a node of the test cell"
    )]
    NoLeader,
    /// The awaited work did not finish in time.
    #[error("the operation did not finish within {within:?} of the test cell's clock")]
    NotDone {
        /// How far the test cell's clock advanced before the wait was given up.
        within: Duration,
    },
    /// The client has no session that could expire.
    #[error("the client has no session at present, so there is none to expire")]
    NoSession,
}

/// A cell of three nodes in memory, and its clock. It stops when this is dropped.
pub struct TestCell {
    world: Arc<Mutex<World>>,
    wires: Arc<Wires>,
    clock: ManualClock,
    config: ClientConfig,
    last_client: AtomicU64,
    driver: Option<JoinHandle<()>>,
    operator: Option<Client>,
}

impl fmt::Debug for TestCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCell")
            .field("now", &self.clock.now())
            .finish_non_exhaustive()
    }
}

/// A [`Client`] of a [`TestCell`], with the id that scripted network failures refer to.
#[derive(Clone, Debug)]
pub struct TestClient {
    client: Client,
    number: u64,
}

impl TestClient {
    /// Returns the plain client, to pass to the code under test.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }
}

impl Deref for TestClient {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl TestCell {
    /// Starts a cell, and lets it elect its leader.
    ///
    /// # Errors
    /// [`KitError`].
    pub async fn start() -> Result<TestCell, KitError> {
        let clock = ManualClock::new(world::BEGINNING);
        let wires = Wires::new();
        let world = World::new(clock.clone(), Arc::clone(&wires))?;
        let config = world.config();
        let world = Arc::new(Mutex::new(world));
        let driver = world::drive(Arc::clone(&world), Arc::clone(&wires));
        let driver = driver.map_err(KitError::Thread)?;
        let mut cell = TestCell {
            world,
            wires,
            clock,
            config,
            last_client: AtomicU64::new(0),
            driver: Some(driver),
            operator: None,
        };
        cell.elect().await?;
        cell.operator = Some(cell.client().await?.client());
        Ok(cell)
    }

    /// Connects a new client to the test cell, with its own session and a TTL of 10 s.
    ///
    /// # Errors
    /// [`KitError::Connect`].
    pub async fn client(&self) -> Result<TestClient, KitError> {
        self.client_with(|builder| builder).await
    }

    /// Connects a new client with custom settings: `cell.client_with(|builder| builder.ttl(ttl))`.
    ///
    /// # Errors
    /// [`KitError::Connect`].
    pub async fn client_with(
        &self,
        settings: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Result<TestClient, KitError> {
        let number = self.last_client.fetch_add(1, Ordering::Relaxed) + 1;
        let on_request = world::settle_before_idle(&self.world);
        let edges = Edges {
            clock: self.clock.clone(),
            dial: self.wires.dial(number),
            spawn: self.wires.spawn(on_request.clone()),
            on_request,
        };
        let builder = Client::builder().config(self.config.clone());
        let description = format!("client {number}");
        let client = settings(builder.description(description))
            .edges(edges)
            .connect()
            .await?;
        Ok(TestClient { client, number })
    }

    /// Returns the clients' configuration, for verifying tickets.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.config
    }

    /// Returns the time of the cell's clock.
    #[must_use]
    pub fn now(&self) -> Time {
        self.clock.now()
    }

    /// Advances the clock by `span`, stopping at each timer of a node or client. After each step,
    /// the other tasks of this runtime get a turn.
    pub async fn advance(&self, span: Duration) {
        let until = self.clock.now().after(span);
        while self.clock.now() < until {
            self.world().step(until);
            let_others_run().await;
        }
    }

    /// Advances the clock until `work` is done. Use this while a client has to find the leader.
    ///
    /// # Errors
    /// [`KitError::NotDone`] after ten minutes of the clock.
    pub async fn until<T>(&self, work: impl Future<Output = T>) -> Result<T, KitError> {
        const PATIENCE: Duration = Duration::from_secs(600);
        let until = self.clock.now().after(PATIENCE);
        let mut work = std::pin::pin!(work);
        while self.clock.now() < until {
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                () = self.advance(STEP) => {}
            }
        }
        Err(KitError::NotDone { within: PATIENCE })
    }

    /// Waits until a lock has a holder, without advancing the clock. Call this between spawning a
    /// worker and scripting its failure, or the failure may come before the worker has its lock.
    ///
    /// # Errors
    /// [`KitError::Watch`], for instance if the name is invalid.
    pub async fn wait_for_holder(&self, name: &str) -> Result<(), KitError> {
        let operator = self.operator.as_ref().ok_or(KitError::NoLeader)?;
        let mut holders = operator.election(name).observe();
        while holders.next().await?.is_none() {}
        // Deliver the grant to its holder too.
        self.world().settle();
        Ok(())
    }

    /// Takes a lock from its holders, as an operator does: the holder is told at once, and the lock
    /// moves when the holder lets go, or when its lease must have ended.
    ///
    /// # Errors
    /// [`KitError::Break`], for instance if the lock has no holder.
    pub async fn break_lock(&self, name: &str) -> Result<(), KitError> {
        let operator = self.operator.as_ref().ok_or(KitError::NoLeader)?;
        operator
            .break_lock(name, "scripted by a test", false)
            .await?;
        self.world().settle();
        let_others_run().await;
        Ok(())
    }

    /// Drops this client's renewals, and advances the clock until the cell has ended its session
    /// and freed its locks. The client sees its lease run out before that, and then searches for a
    /// node that answers: see [`TestCell::until`].
    ///
    /// # Errors
    /// [`KitError::NoSession`] if the client has no session, [`KitError::Query`] if a query fails.
    pub async fn expire(&self, client: &Client) -> Result<(), KitError> {
        let session = client.session_id().ok_or(KitError::NoSession)?;
        let operator = self.operator.as_ref().ok_or(KitError::NoLeader)?;
        self.world().mute(session);
        let is_open = |sessions: Vec<SessionId>| sessions.contains(&session);
        loop {
            let sessions = operator.sessions().await?;
            if !is_open(sessions.iter().map(|session| session.session).collect()) {
                break;
            }
            self.advance(STEP).await;
        }
        self.world().unmute(session);
        Ok(())
    }

    /// Cuts this client off: nothing comes through any more, in either direction, and neither side
    /// is told. Its other sessions over the same connection are cut off with it.
    pub fn cut(&self, client: &TestClient) {
        self.wires.cut(client.number, true);
        self.world().settle();
    }

    /// Reconnects a client that was cut off.
    pub fn heal(&self, client: &TestClient) {
        self.wires.cut(client.number, false);
        self.world().settle();
    }

    /// Pauses the leader, like a suspended machine, until it is resumed. Another node is elected
    /// after about a second of [`advance`](TestCell::advance).
    ///
    /// # Errors
    /// [`KitError::NoLeader`].
    pub fn pause_leader(&self) -> Result<NodeId, KitError> {
        let mut world = self.world();
        let leader = world.leader().ok_or(KitError::NoLeader)?;
        self.wires.pause(leader, true);
        world.settle();
        Ok(leader)
    }

    /// Resumes a paused node.
    pub fn resume(&self, node: NodeId) {
        self.wires.pause(node, false);
        self.world().settle();
    }

    /// Advances the clock until a node leads.
    ///
    /// # Errors
    /// [`KitError::NoLeader`] if none does within ten seconds of the clock.
    pub async fn elect(&self) -> Result<NodeId, KitError> {
        const PATIENCE: Duration = Duration::from_secs(10);
        let until = self.clock.now().after(PATIENCE);
        loop {
            if let Some(leader) = self.world().leader() {
                return Ok(leader);
            }
            if self.clock.now() >= until {
                return Err(KitError::NoLeader);
            }
            self.advance(STEP).await;
        }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How far the clock advances between two checks of the cell.
const STEP: Duration = Duration::from_millis(50);

impl Drop for TestCell {
    fn drop(&mut self) {
        self.wires.stop();
        if let Some(driver) = self.driver.take() {
            // Ignore a panic of the cell's thread: it only follows a panic that the test has
            // already seen.
            let _ = driver.join();
        }
    }
}

async fn let_others_run() {
    for _ in 0..TURNS_FOR_OTHERS {
        tokio::task::yield_now().await;
    }
}

/// A value for each node, in order of id.
type ByNode<T> = BTreeMap<NodeId, T>;
