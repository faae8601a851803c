//! A slow check of the fence finishes, and holds up nothing but a new primary. A forwarder holds
//! back one of the check's queries. `mysql::slow_checks` runs the shared scenarios too.

use std::time::Duration;

use gateway::backend::postgres::check::check;
use gateway::limits::{CHECK_QUERY_TIMEOUT, RECHECK_TIMEOUT};
use gateway::net::upstream::CallError;
use gateway::telemetry::findings::Finding;
use lockd_testbed::Server;
use lockd_testbed::forwarder::Forwarder;
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;

use crate::common::{
    Bed, Connection, Database, Fixture, GatewayConfig, LiveCell, SHORT_TIMEOUT, Watched, in_time,
    run_gateway, until,
};

/// A word in the check's query that follows `fence.observes()`, and precedes those about tables.
const QUERY: &str = "pg_read_all_stats";

const OPEN_FENCE: &str = "alter table orders disable trigger all";

/// A gateway process that reaches its server through a forwarder.
struct Checker {
    gateway: Watched,
    forwarder: Forwarder,
    settings: GatewayConfig,
    /// A word that only the check sends.
    query: &'static str,
}

impl Checker {
    async fn start(fixture: &Fixture, cell: Option<&LiveCell>) -> Checker {
        let forwarder = forwarder_to(&fixture.server).await;
        let mut settings = fixture.settings_at(forwarder.address);
        if let Some(cell) = cell {
            settings = cell.behind(settings);
        }
        Checker {
            gateway: Watched::start(settings.clone()).await,
            forwarder,
            settings,
            query: fixture.kind.choose(QUERY, "look_at_logins"),
        }
    }

    /// Starts a check by SIGHUP, and waits until its query is held.
    async fn hold_check(&self) {
        // The gateway listens for the signal by the time that it serves its metrics.
        self.gateway.metric("fence_open").await;
        self.forwarder.line.hold_requests(Some(self.query));
        self.gateway.signal(Signal::HUP);
        until_held(&self.forwarder, 1).await;
    }

    fn allow_superusers(&self) {
        let settings = self.settings.clone().with_server("allow_superusers = true");
        self.gateway.reload(settings);
    }

    async fn until_superusers_are_served(&self, fixture: &Fixture) {
        let (user, address) = (fixture.kind.superuser(), self.gateway.address);
        until(async || fixture.log_in(user, address).await.is_ok()).await;
    }
}

/// Reloads and drains the gateway beside a held check. Another check then outlasts
/// [`RECHECK_TIMEOUT`] and further signals, and must notice that the fence has been opened.
pub(crate) async fn work_beside_slow_checks(kind: Database) {
    let fixture = Fixture::new(kind).await;
    let mut checker = Checker::start(&fixture, None).await;
    let Checker {
        gateway, forwarder, ..
    } = &checker;
    checker.hold_check().await;
    // New checks pass, while the held one stays held.
    forwarder.line.hold_requests(Some("in no query"));
    checker.allow_superusers();
    checker.until_superusers_are_served(&fixture).await;
    assert_eq!(gateway.metric("fence_unchecked").await, 0.0);
    release(forwarder).await;

    checker.hold_check().await;
    let outlasted = tokio::time::sleep(RECHECK_TIMEOUT + Duration::from_secs(1));
    let open_fence = kind.choose(OPEN_FENCE, "drop trigger fence_u_orders");
    fixture.sql(open_fence).await;
    gateway.signal(Signal::HUP);
    let file = gateway.file();
    let drain = move || run_gateway(&["drain", "--timeout", "0s"], &file);
    spawn_blocking(drain).await.unwrap();
    outlasted.await;
    until(async || TcpStream::connect(gateway.address).await.is_err()).await;
    assert_eq!(gateway.metric("fence_unchecked").await, 0.0);
    assert_eq!(forwarder.line.held_requests(), 1, "it started again");
    release(forwarder).await;
    until(async || gateway.metric("fence_open").await == 1.0).await;

    checker.hold_check().await;
    gateway.signal(Signal::TERM);
    let code = spawn_blocking(move || checker.gateway.wait()).await;
    assert_eq!(code.unwrap(), Some(0));
}

/// Restarts the server between two probes, which contain the word `probe`. A session that begins
/// before the next probe, and a login that has begun by then, must both succeed.
pub(crate) async fn work_across_restart(kind: Database, probe: &'static str) {
    const WRITE: &str = "update orders set v = 'new' where id = 1";
    let (mut fixture, cell) = (Fixture::alone(kind).await, LiveCell::start().await);
    let guard = cell.acquire(&fixture.lock("orders/1")).await;
    let checker = Checker::start(&fixture, Some(&cell)).await;
    let Checker {
        gateway, forwarder, ..
    } = &checker;
    // The paused gateway cannot notice that the server is down.
    gateway.signal(Signal::STOP);
    fixture.own_server().stop();
    fixture.own_server().run().unwrap();
    forwarder.line.hold_requests(Some(probe));
    gateway.signal(Signal::CONT);
    let log_in = async |address| {
        let url = fixture.url("app", address);
        Connection::open_under(&url, &guard.tickets())
            .await
            .unwrap()
    };
    let mut early = log_in(gateway.address).await;

    let client = Forwarder::to(gateway.address).await.unwrap();
    client.line.hold_requests(Some("app"));
    let (mut late, ()) = tokio::join!(log_in(client.address), async {
        until_held(&client, 1).await;
        gateway.signal(Signal::STOP);
        release(forwarder).await;
        forwarder.line.hold_requests(Some(checker.query));
        gateway.signal(Signal::CONT);
        until(async || gateway.page("/readyz").await.contains("switching")).await;
        release(&client).await;
        early.run(WRITE).await;
        until_held(forwarder, 1).await;
        release(forwarder).await;
    });
    early.run(WRITE).await;
    late.run(WRITE).await;
}

pub(crate) async fn forwarder_to(server: &Server) -> Forwarder {
    let address = server.address().parse().unwrap();
    Forwarder::to(address).await.unwrap()
}

pub(crate) async fn until_held(forwarder: &Forwarder, requests: usize) {
    until(async || forwarder.line.held_requests() >= requests).await;
}

pub(crate) async fn release(forwarder: &Forwarder) {
    forwarder.line.hold_requests(None);
    until(async || forwarder.line.held_requests() == 0).await;
}

/// Asserts that `check` fails in time if its request with this word gets no answer.
pub(crate) async fn assert_times_out(
    forwarder: &Forwarder,
    word: &'static str,
    check: impl Future<Output = Result<Vec<Finding>, CallError>>,
) {
    forwarder.line.hold_requests(Some(word));
    let skip_the_wait = async {
        until_held(forwarder, 1).await;
        tokio::time::pause();
        tokio::time::advance(CHECK_QUERY_TIMEOUT).await;
        tokio::time::resume();
    };
    let (found, ()) = tokio::join!(in_time(check), skip_the_wait);
    let error = found.unwrap_err().to_string();
    assert!(error.contains("check within 30 s"), "{word}: {error}");
    release(forwarder).await;
}

#[tokio::test]
async fn a_slow_check_finishes_and_delays_no_reload_drain_or_stop() {
    Box::pin(work_beside_slow_checks(Database::Postgres)).await;
}

#[tokio::test]
async fn a_reload_that_outlasts_a_stall_ends_no_session() {
    let fixture = Fixture::new(Database::Postgres).await;
    let checker = Checker::start(&fixture, None).await;
    let mut session = fixture.app(checker.gateway.address).await;
    checker.gateway.metric("fence_open").await;
    checker.forwarder.line.cut();
    checker.allow_superusers();
    // The reload's probe times out, and its check then succeeds.
    tokio::time::sleep(gateway::limits::SURVEY_TIMEOUT + Duration::from_secs(3)).await;
    checker.forwarder.line.heal();
    checker.until_superusers_are_served(&fixture).await;
    session.run("select 1").await;
}

#[tokio::test]
async fn a_reload_of_only_timeouts_needs_no_server_and_keeps_the_findings() {
    let fixture = Fixture::new(Database::Postgres).await;
    let checker = Checker::start(&fixture, None).await;
    let gateway = &checker.gateway;
    gateway.metric("fence_open").await;
    fixture.sql(OPEN_FENCE).await;
    gateway.signal(Signal::HUP);
    until(async || gateway.metric("fence_open").await == 1.0).await;
    checker.forwarder.line.cut();
    gateway.reload(checker.settings.with("handshake_timeout = '1s'"));
    // Under the default timeout, a silent client stays connected for much longer.
    until(async || {
        let mut client = TcpStream::connect(gateway.address).await.unwrap();
        let closed = tokio::time::timeout(SHORT_TIMEOUT, client.read_u8());
        closed.await.is_ok()
    })
    .await;
    assert_eq!(gateway.metric("fence_open").await, 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_on_a_restarted_server_outlast_its_discovery() {
    Box::pin(work_across_restart(Database::Postgres, "'wal_level')")).await;
}

#[tokio::test]
async fn an_unanswered_login_or_query_fails_the_check() {
    let bed = Bed::new().await;
    let (forwarder, mut config) = (forwarder_to(&bed.server).await, bed.postgres());
    config.port = forwarder.address.port();
    for word in ["application_name", QUERY] {
        assert_times_out(&forwarder, word, Box::pin(check(&config))).await;
    }
}

#[tokio::test]
async fn a_failover_replaces_the_checks_in_flight_and_waits_for_its_own() {
    let old = Fixture::new(Database::Postgres).await;
    let new = Fixture::alone(Database::Postgres).await;
    let rename = format!("alter database {} rename to {}", new.database, old.database);
    let url = new.server.url("postgres", "postgres");
    let mut admin = Connection::open(&url).await.unwrap();
    until(async || admin.try_run(&rename).await.is_ok()).await;
    let checker = Checker::start(&old, None).await;
    let Checker {
        gateway, forwarder, ..
    } = &checker;
    checker.hold_check().await;
    checker.allow_superusers();
    until_held(forwarder, 2).await;

    // The periodic check and the reload keep their connections, and would find an open fence.
    forwarder.redirect(new.server_address());
    let end_others = "select pg_terminate_backend(pid) from pg_stat_activity
        where datname = current_database() and usename = 'fence_gateway'
          and query <> 'select fence.observes()'";
    old.admin().await.run_all(&[OPEN_FENCE, end_others]).await;
    until_held(forwarder, 4).await;
    until(async || gateway.page("/readyz").await.contains("switching")).await;
    assert_eq!(gateway.metric("fence_unchecked").await, 0.0);

    release(forwarder).await;
    checker.until_superusers_are_served(&old).await;
    assert_eq!(gateway.metric("fence_open").await, 0.0);
}
