//! Logins wait for a stalled server, and for nothing else.

mod cancels;
mod scripted_cell;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::config::Config;
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, HANDSHAKE_TIMEOUT_DEFAULT};
use gateway_fixtures::mysql::is_mysql;
use gateway_fixtures::presenting::present_in_query;
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{
    Database, Failure, Fixture, GatewayConfig, LiveCell, Running, Watched, in_time, login, until,
};
use lockd_testbed::forwarder::Forwarder;
use lockd_testbed::{Frozen, free_address};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use self::scripted_cell::ScriptedCell;

/// The timeouts in [`serve`].
const ADMISSION: Duration = Duration::from_secs(6);
const HANDSHAKE: Duration = Duration::from_secs(10);

const MARGIN: Duration = Duration::from_secs(2);

/// A user without a lock.
const READER: &str = "reader";

/// Starts a server that the test may stall.
async fn with_reader(kind: Database) -> Fixture {
    let fixture = Fixture::alone(kind).await;
    let grant = "grant select on free to reader";
    fixture
        .admin()
        .await
        .run_all(&["create user reader", grant])
        .await;
    fixture
}

/// Returns a configuration with the default timeouts, for a server at this address.
fn settings(fixture: &Fixture, server: SocketAddr) -> GatewayConfig {
    let settings = fixture.settings_at(server).with("sweep_interval = 'off'");
    settings.with_server("fenced_users = ['app']\nadmin_connections = 1")
}

/// Starts a gateway in this process, with short timeouts that a stall extends.
async fn serve(fixture: &Fixture, server: SocketAddr, change: fn(&mut Config)) -> Running {
    let mut config = fixture.parse(&settings(fixture, server));
    (config.admission_timeout, config.handshake_timeout) = (ADMISSION, HANDSHAKE);
    change(&mut config);
    gateway_fixtures::serve(&config, Arc::new(ScriptedCell::default())).await
}

/// Logs in, and runs a query.
async fn query(fixture: &Fixture, user: &str, gateway: SocketAddr) -> Result<(), Failure> {
    let mut connection = fixture.log_in(user, gateway).await?;
    connection.try_run("select 1").await.map(drop)
}

async fn job(fixture: &Fixture, lock: &str, gateway: &Running) -> Result<(), Failure> {
    query(fixture, &login(&[(lock, 5)], "app"), gateway.address).await
}

/// Counts the jobs' connections in the server.
async fn connections(fixture: &Fixture) -> i64 {
    let count = fixture.connection_count_query("app");
    fixture.admin().await.number(&count).await
}

/// Leaves a gateway the time to explain a refusal.
fn talkative(config: &mut Config) {
    config.handshake_timeout = Duration::from_secs(600);
}

#[track_caller]
fn assert_refused(outcome: Result<(), Failure>, words: &str) {
    let error = outcome.unwrap_err();
    assert!(error.contains(words), "{error}");
}

/// Freezes the server behind gateway processes, for longer than the default timeouts.
async fn outwait_freeze(kind: Database) {
    let (fixture, cell) = (with_reader(kind).await, LiveCell::start().await);
    let server = fixture.server_address();
    let network = Forwarder::to(server).await.unwrap();
    let start = |server, more| Watched::start(cell.behind(settings(&fixture, server)).with(more));
    let plain = start(server, "").await;
    let patient = "failover = true\nadmission_timeout = '15s'\nstall_timeout = '10m'";
    let failover = start(server, patient).await;
    let configured = start(server, "admission_timeout = '15s'").await;
    let stopping = start(server, "drain_timeout = '1h'").await;
    let cut_off = start(network.address, "").await;
    let (guard, job) = cell.acquire_as("job", "app").await;
    let clients = async || {
        let at = async |address| {
            tokio::try_join!(
                query(&fixture, &job, address),
                query(&fixture, READER, address)
            )
        };
        tokio::try_join!(at(plain.address), at(failover.address)).unwrap();
    };

    let present = present_in_query(kind, &guard.tickets());
    let mut pooled = fixture.log_in(READER, plain.address).await.unwrap();
    let mut other = fixture.log_in(READER, failover.address).await.unwrap();

    let frozen = Frozen::new(&fixture.server).unwrap();
    // The open connections fall silent, and the address accepts no new ones.
    network.line.cut();
    drop(network);
    let noticed = async || {
        for gateway in [&plain, &failover, &configured, &cut_off] {
            until(async || {
                sleep(Duration::from_millis(200)).await;
                let page = gateway.page("/readyz").await;
                page.contains(" 503 ") && page.contains("no primary")
            })
            .await;
        }
    };
    let late = async {
        noticed().await;
        clients().await;
    };
    let refused = async {
        noticed().await;
        stopping.signal(Signal::TERM);
        for gateway in [&configured, &cut_off] {
            assert_refused(query(&fixture, &job, gateway.address).await, "no primary");
        }
    };
    let stall = async {
        let stopped = in_time(query(&fixture, &job, stopping.address));
        let timeouts = sleep(HANDSHAKE_TIMEOUT_DEFAULT);
        assert_refused(
            tokio::join!(stopped, in_time(refused), timeouts).0,
            "stopping",
        );
        // Tickets on open connections outwait the last seconds of the stall.
        let thaw = async {
            sleep(MARGIN).await;
            drop(frozen);
            Ok(())
        };
        tokio::try_join!(pooled.try_run(&present), other.try_run(&present), thaw).unwrap();
    };
    tokio::join!(Box::pin(clients()), Box::pin(late), stall);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_outwait_a_frozen_postgresql_only_if_it_is_reachable() {
    Box::pin(outwait_freeze(Database::Postgres)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_outwait_a_frozen_mysql_or_mariadb_only_if_it_is_reachable() {
    Box::pin(outwait_freeze(Database::Mysql)).await;
}

/// Ends a stall after a starting gateway's probe has timed out, and before its check does.
async fn start_in_freeze(kind: Database) {
    let (fixture, cell) = (Fixture::alone(kind).await, LiveCell::start().await);
    let (_guard, job) = cell.acquire_as("job", "app").await;
    let (address, server) = (free_address().unwrap(), fixture.server_address());
    let listener = TcpListener::bind(address).await.unwrap();

    let frozen = Frozen::new(&fixture.server).unwrap();
    let stall = async {
        // The test keeps the probe's connection, which the gateway closes at the probe's timeout.
        let (mut probe, _) = listener.accept().await.unwrap();
        drop(listener);
        let network = Forwarder::start(address, vec![server], Arc::default()).await;
        probe.read_to_end(&mut Vec::new()).await.unwrap();
        drop(frozen);
        network.unwrap()
    };
    let starting = Watched::start(cell.behind(settings(&fixture, address)).without("guard"));
    let (gateway, _network) = tokio::join!(starting, in_time(stall));
    query(&fixture, &job, gateway.address).await.unwrap();
}

#[tokio::test]
async fn a_gateway_that_starts_in_a_stall_of_postgresql_serves_its_first_login() {
    Box::pin(start_in_freeze(Database::Postgres)).await;
}

#[tokio::test]
async fn a_gateway_that_starts_in_a_stall_of_mysql_or_mariadb_serves_its_first_login() {
    Box::pin(start_in_freeze(Database::Mysql)).await;
}

/// Loses the admissions' calls, as a firewall does that has forgotten their connections.
async fn outwait_lost_calls(kind: Database) {
    let fixture = with_reader(kind).await;
    let stall = Stall::start(fixture.server_address()).await;
    let gateway = serve(&fixture, stall.address, |_| {}).await;
    let explaining = serve(&fixture, stall.address, talkative).await;
    let small = serve(&fixture, stall.address, |it| it.connections = 4).await;
    stall.hold("job-");
    let meanwhile = async {
        // One of two logins is beyond the cap. The other one's client then leaves.
        tokio::select! {
            outcome = job(&fixture, "job-a", &small) => assert!(outcome.is_err()),
            outcome = job(&fixture, "job-b", &small) => assert!(outcome.is_err()),
        }
        until(async || connections(&fixture).await == 3).await;
        sleep(MARGIN).await;
        query(&fixture, READER, gateway.address).await.unwrap();
    };
    let others = async {
        let silent_cell = async {
            assert_refused(
                job(&fixture, "job-silent", &explaining).await,
                "lock service",
            );
        };
        let silent_client = async {
            let mut client = TcpStream::connect(gateway.address).await.unwrap();
            client.read_to_end(&mut Vec::new()).await.unwrap();
        };
        let timeouts = sleep(HANDSHAKE.max(ADMIN_CALL_TIMEOUT) + MARGIN);
        tokio::join!(
            in_time(meanwhile),
            in_time(silent_cell),
            in_time(silent_client),
            timeouts
        );
        stall.release().await;
    };
    let (held, ended, unconfirmed, ()) = tokio::join!(
        job(&fixture, "job-held", &gateway),
        job(&fixture, "job-ending", &gateway),
        job(&fixture, "job-fading", &explaining),
        others
    );
    held.unwrap();
    assert_refused(ended, "FN001");
    assert_refused(unconfirmed, "lock service");
}

#[tokio::test]
async fn a_login_outwaits_lost_calls_to_postgresql_and_is_confirmed_again() {
    Box::pin(outwait_lost_calls(Database::Postgres)).await;
}

#[tokio::test]
async fn a_login_outwaits_lost_calls_to_mysql_or_mariadb_and_is_confirmed_again() {
    Box::pin(outwait_lost_calls(Database::Mysql)).await;
}

/// Serves a reader while the only link for admissions has a call in flight.
async fn overtake_admission(kind: Database) {
    let fixture = with_reader(kind).await;
    let stall = Stall::start(fixture.server_address()).await;
    // A queued reader would be served only after the held call's timeout, which fails the job.
    let configured = |config: &mut Config| {
        talkative(config);
        config.admission_timeout = config.handshake_timeout;
        config.stall_timeout = Duration::ZERO;
    };
    let gateway = serve(&fixture, stall.address, configured).await;
    // Two locks keep the admission out of a batch.
    let user = login(&[("job-a", 5), ("job-b", 5)], "app");
    stall.hold("job-");
    let reader = async {
        stall.holds_one().await;
        query(&fixture, READER, gateway.address).await.unwrap();
        if kind == Database::Mysql && !is_mysql() {
            // MariaDB's own client also needs the proof of the gateway's certificate.
            let mut client = std::process::Command::new("mariadb");
            client.args(["--no-defaults", "--ssl", "--skip-ssl-verify-server-cert"]);
            let port = format!("-P{}", gateway.address.port());
            client.args(["-h127.0.0.1", &port, "-u", READER, "-e", "do 1"]);
            let status = tokio::task::spawn_blocking(move || client.status());
            assert!(status.await.unwrap().unwrap().success());
        }
        stall.release().await;
    };
    tokio::join!(query(&fixture, &user, gateway.address), reader)
        .0
        .unwrap();
}

#[tokio::test]
async fn a_reader_does_not_queue_behind_an_admission_in_postgresql() {
    Box::pin(overtake_admission(Database::Postgres)).await;
}

#[tokio::test]
async fn a_reader_does_not_queue_behind_an_admission_in_mysql_or_mariadb() {
    Box::pin(overtake_admission(Database::Mysql)).await;
}

/// Blocks all commits between two statements of the administrator.
async fn outwait_blocked_commits(begin: &str, end: &str) {
    let fixture = with_reader(Database::Mysql).await;
    let mut admin = fixture.admin().await;
    let gateway = serve(&fixture, fixture.server_address(), |_| {}).await;
    admin.run_all(&Vec::from_iter(begin.split(';'))).await;
    let stall = async {
        sleep(HANDSHAKE + MARGIN).await;
        in_time(query(&fixture, READER, gateway.address))
            .await
            .unwrap();
        assert_eq!(connections(&fixture).await, 2);
        admin.run(end).await;
    };
    let run = || in_time(async { job(&fixture, "job", &gateway).await.unwrap() });
    tokio::join!(run(), run(), stall);
}

#[tokio::test]
async fn logins_outwait_backup_locks_and_a_lost_replica_in_mysql_or_mariadb() {
    let mut stalls = vec![("flush tables with read lock", "unlock tables")];
    if !is_mysql() {
        stalls.push((
            "backup stage start; backup stage block_commit",
            "backup stage end",
        ));
        stalls.push((
            "set global rpl_semi_sync_master_timeout = 600000; \
             set global rpl_semi_sync_master_enabled = on",
            "set global rpl_semi_sync_master_enabled = off",
        ));
    }
    // Starting a server blocks its thread, so each stall has its own.
    let threads = stalls.into_iter().map(|(begin, end)| {
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || runtime.block_on(outwait_blocked_commits(begin, end)))
    });
    for thread in Vec::from_iter(threads) {
        thread.await.unwrap();
    }
}

/// Checks that a pool's logins fail behind the stuck writer of `orders/1`.
async fn fail_behind_writer(fixture: Fixture) {
    let lock = &fixture.lock("orders/1");
    let gateway = serve(&fixture, fixture.server_address(), talkative).await;
    let run =
        || in_time(async { assert_refused(job(&fixture, lock, &gateway).await, "older holder") });
    tokio::join!(run(), run());
}

#[tokio::test]
async fn a_stuck_writer_extends_no_login_in_postgresql() {
    let fixture = Fixture::alone(Database::Postgres).await;
    let gateway = fixture.gateway().await;
    let _old = fixture.holder(gateway.address, &[("orders/1", 4)]).await;
    // The gateway relays no PREPARE TRANSACTION, so the administrator takes the writer's row lock.
    let stick = "begin; select from fence.session for share; prepare transaction 'stuck'";
    fixture.sql(stick).await;
    fail_behind_writer(fixture).await;
}

#[tokio::test]
async fn a_stuck_writer_extends_no_login_in_mysql_or_mariadb() {
    let fixture = Fixture::alone(Database::Mysql).await;
    let gateway = fixture.gateway().await;
    let mut old = fixture.holder(gateway.address, &[("orders/1", 4)]).await;
    old.run_all(&["call xa_start()", "update orders set n = 1"])
        .await;
    old.run_all(&["call xa_end()", "call xa_prepare()"]).await;
    fail_behind_writer(fixture).await;
}
