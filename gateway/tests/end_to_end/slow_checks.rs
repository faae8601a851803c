//! A slow check of the fence finishes, and holds up nothing but a new primary. A forwarder holds
//! back one of the check's queries. `mysql::slow_checks` runs the shared scenarios too.

use std::time::Duration;

use gateway_fixtures::scenarios::slow_checks::{
    Checker, OPEN_FENCE, QUERY, assert_times_out, forwarder_to, release, until_held,
    work_across_restart, work_beside_slow_checks,
};
use gateway_fixtures::{Bed, Connection, Database, Fixture, SHORT_TIMEOUT, until};
use gateway_postgres::check::check;
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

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
    tokio::time::sleep(gateway_core::limits::SURVEY_TIMEOUT + Duration::from_secs(3)).await;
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
