//! An admitted session is held while its server or the cell is silent, and ends for every other
//! reason. Each scenario has its own gateway, lock and row, so that the long waits overlap.

mod answers;

use std::time::Duration;

use gateway_core::limits::ADMISSION_TIMEOUT_DEFAULT;
use gateway_fixtures::{
    Connection, Database, Failure, Fixture, LiveCell, Watched, in_time, start_server, until,
};
use lockd_client::LockGuard;
use lockd_testbed::Server;
use lockd_testbed::forwarder::Forwarder;
use rustix::process::Signal;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

/// Longer than a probe's lifetime.
const LAPSE: Duration = Duration::from_millis(1200);

/// Longer than the timeouts of an admission and of the gateway's own calls.
const LONG: Duration = ADMISSION_TIMEOUT_DEFAULT.saturating_add(Duration::from_secs(2));

/// Shorter than the 40 s after which a held transaction would end anyway.
const PROMPTLY: Duration = Duration::from_secs(30);

/// The surroundings of a holder whose open transaction has inserted one row.
struct Job<'a> {
    fixture: &'a Fixture,
    row: u32,
    /// The path from the client to the gateway.
    access: Forwarder,
    /// The path from the gateway to the server.
    network: Forwarder,
    gateway: Watched,
    guard: Option<LockGuard>,
}

impl<'a> Job<'a> {
    async fn start(
        fixture: &'a Fixture,
        cell: &LiveCell,
        row: u32,
        settings: &str,
    ) -> (Job<'a>, Connection) {
        // Many gateways that start at once would overload a small machine.
        static STARTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let turn = STARTING.lock().await;
        in_time(async {
            let network = Forwarder::to(fixture.server_address()).await.unwrap();
            let config = cell.behind(fixture.settings_at(network.address));
            let gateway = Watched::start(config.with("failover = true").with(settings)).await;
            let guard = cell.acquire(&fixture.lock(&format!("orders/{row}"))).await;
            drop(turn);
            let access = Forwarder::to(gateway.address).await.unwrap();
            let mut holder = fixture.app(access.address).await;
            let present = fixture.kind.present(&guard.tickets());
            holder.run_all(&["begin", &present, &insert(row)]).await;
            let job = Job {
                fixture,
                row,
                access,
                network,
                gateway,
                guard: Some(guard),
            };
            (job, holder)
        })
        .await
    }

    /// Waits for the end of the job's transaction, and returns whether it has committed.
    async fn has_committed(&self) -> bool {
        self.network.line.heal();
        let (mut admin, insert) = (self.fixture.admin().await, insert(self.row));
        let inserted = timeout(PROMPTLY, admin.try_run(&insert)).await.unwrap();
        let inserted = inserted.inspect_err(|it| assert!(it.contains("uplicate"), "{it}"));
        inserted.is_err()
    }
}

fn insert(row: u32) -> String {
    format!("insert into free (id) values ({row})")
}

fn commit(mut holder: Connection) -> JoinHandle<Result<(), Failure>> {
    tokio::spawn(async move { in_time(holder.try_run("commit")).await.map(drop) })
}

/// Sends `COMMIT` once a fault that has just begun has ended the term.
async fn commit_late(holder: Connection) -> JoinHandle<Result<(), Failure>> {
    sleep(LAPSE).await;
    let commit = commit(holder);
    sleep(LAPSE).await;
    commit
}

async fn survives_a_silent_or_slow_server(fixture: &Fixture, cell: &LiveCell, is_silent: bool) {
    let (job, holder) = Job::start(fixture, cell, 10 + u32::from(is_silent), "").await;
    match is_silent {
        true => job.network.line.cut(),
        false => job.network.line.set_delay(LAPSE),
    }
    let commit = commit_late(holder).await;
    sleep(LONG - LAPSE).await;
    assert!(!commit.is_finished(), "{:?}", commit.await);
    job.network.line.set_delay(Duration::ZERO);
    job.network.line.heal();
    commit.await.unwrap().unwrap();
    assert!(job.has_committed().await);
}

async fn survives_a_silent_cell(fixture: &Fixture, mut cell: LiveCell) {
    let (job, holder) = Job::start(fixture, &cell, 12, "").await;
    let stopping = spawn_blocking(move || {
        (0..2).for_each(|node| cell.nodes.stop_node(node));
        cell
    });
    let mut cell = stopping.await.unwrap();
    job.network.line.cut();
    let commit = commit_late(holder).await;
    job.network.line.heal();
    sleep(LONG - LAPSE).await;
    assert!(!commit.is_finished(), "{:?}", commit.await);
    let starting = spawn_blocking(move || {
        cell.nodes.start_node(0).unwrap();
        cell
    });
    let _cell = starting.await.unwrap();
    commit.await.unwrap().unwrap();
    assert!(job.has_committed().await);
}

async fn ends_at_a_configured_timeout(fixture: &Fixture, cell: &LiveCell) {
    let (job, holder) = Job::start(fixture, cell, 13, "admission_timeout = '12s'").await;
    job.network.line.cut();
    let error = commit_late(holder).await.await.unwrap().unwrap_err();
    assert!(
        error.contains("FN004") && error.contains("has held"),
        "{error}"
    );
    assert!(!job.has_committed().await);
}

async fn ends_if_its_grant_has_ended(fixture: &Fixture, cell: &LiveCell) {
    let (mut job, holder) = Job::start(fixture, cell, 14, "").await;
    job.network.line.cut();
    let commit = commit_late(holder).await;
    job.guard.take().unwrap().release().await.unwrap();
    job.network.line.heal();
    let error = commit.await.unwrap().unwrap_err();
    assert!(error.contains("FN001"), "{error}");
    assert!(!job.has_committed().await);
}

/// Holds a commit behind a server that stays slow, until `event` ends the session.
async fn ends_at(fixture: &Fixture, cell: &LiveCell, row: u32, event: fn(&Job)) {
    let (job, holder) = Job::start(fixture, cell, row, "drain_timeout = '1s'").await;
    job.network.line.set_delay(LAPSE);
    let commit = commit_late(holder).await;
    event(&job);
    let error = commit.await.unwrap().unwrap_err();
    assert!(!error.contains("has held"), "{error}");
    assert!(!job.has_committed().await);
}

/// Runs the scenarios of both servers. One of them stops nodes of `own_cell`.
async fn stall(fixture: &Fixture, cell: &LiveCell, own_cell: LiveCell) {
    let ends_at = |row, event: fn(&Job)| Box::pin(ends_at(fixture, cell, row, event));
    tokio::join!(
        Box::pin(survives_a_silent_or_slow_server(fixture, cell, true)),
        Box::pin(survives_a_silent_or_slow_server(fixture, cell, false)),
        Box::pin(survives_a_silent_cell(fixture, own_cell)),
        Box::pin(ends_at_a_configured_timeout(fixture, cell)),
        Box::pin(ends_if_its_grant_has_ended(fixture, cell)),
        ends_at(18, |job| job.access.line.disconnect()),
        ends_at(15, |job| job.network.line.disconnect()),
        ends_at(16, |job| job.gateway.signal(Signal::TERM)),
    );
}

/// Holds a commit by making the gateway's own connections read-only. Then breaks the fence, or
/// leads those connections to another primary.
async fn ends_on_a_read_only_server(fixture: Fixture, cell: LiveCell, other: Option<Server>) {
    let (job, holder) = Job::start(&fixture, &cell, 17, "").await;
    let (mut admin, database) = (fixture.admin().await, &fixture.database);
    let demote = format!(
        "alter role fence_gateway in database {database} set default_transaction_read_only = on"
    );
    let reconnect = "select pg_terminate_backend(pid, 10000) from pg_stat_activity
        where usename = 'fence_gateway' and datname = current_database()";
    admin.run_all(&[&demote, reconnect]).await;
    let commit = commit_late(holder).await;
    assert!(!commit.is_finished(), "{:?}", commit.await);
    if let Some(other) = &other {
        let url = other.url("postgres", "postgres");
        let mut admin = Connection::open(&url).await.unwrap();
        admin.run("create role fence_gateway login").await;
        admin.run(&format!("create database {database}")).await;
        job.network.redirect(other.address().parse().unwrap());
    } else {
        admin.run("alter table stock disable trigger all").await;
    }
    let error = commit.await.unwrap().unwrap_err();
    assert!(!error.contains("has held"), "{error}");
    assert!(!job.has_committed().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_silence_holds_a_session_in_postgresql() {
    let start = async || {
        (
            Fixture::new(Database::Postgres).await,
            LiveCell::start().await,
        )
    };
    let ((fixture, cell), broken, replaced) = (start().await, start().await, start().await);
    let (own_cell, other) = (LiveCell::start().await, Some(start_server()));
    tokio::join!(
        stall(&fixture, &cell, own_cell),
        Box::pin(ends_on_a_read_only_server(broken.0, broken.1, None)),
        Box::pin(ends_on_a_read_only_server(replaced.0, replaced.1, other)),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_silence_holds_a_session_in_mysql_and_mariadb() {
    let fixture = Fixture::alone(Database::Mysql).await;
    let (cell, own_cell) = (LiveCell::start().await, LiveCell::start().await);
    // After an error, the gateway pings the server on the client's connection.
    let survives_a_late_ping = Box::pin(async {
        let (job, mut holder) = Job::start(&fixture, &cell, 19, "").await;
        job.network.line.hold_requests(Some("\x01\0\0\0\x0e"));
        holder.refusal(&insert(19)).await;
        let commit = commit(holder);
        until(async || job.network.line.held_requests() > 0).await;
        sleep(LONG).await;
        job.network.line.hold_requests(None);
        commit.await.unwrap().unwrap();
        assert!(job.has_committed().await);
    });
    tokio::join!(stall(&fixture, &cell, own_cell), survives_a_late_ping);
}
