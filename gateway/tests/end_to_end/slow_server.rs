//! A server whose answers arrive late. Holders write up to the limit that safety allows, and beyond
//! it the gateway reports that they cannot.

use std::time::Duration;

use gateway_fixtures::{Connection, Database, Fixture, LiveCell, Watched, until};
use lockd_testbed::forwarder::Forwarder;

/// More than half of a probe's lifetime, so that only overlapping probes keep a term.
const SLOW: Duration = Duration::from_millis(460);

const TOO_SLOW: Duration = Duration::from_millis(1100);

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// Checks that the gateway reports a latency beyond its limit, and recovers afterwards.
async fn exceed_the_limit(distance: &Forwarder, gateway: &Watched, words: &str) {
    distance.line.set_delay(TOO_SLOW);
    until(async || gateway.metric("primary_unconfirmed").await > 0.0).await;
    let page = gateway.page("/readyz").await;
    assert!(page.contains(" 503 ") && page.contains(words), "{page}");
    distance.line.set_delay(Duration::ZERO);
    until(async || gateway.is_ready().await).await;
}

/// Starts a gateway with `failover = true`, and lets a holder write at both latencies, each time in
/// a new session.
async fn slow_down(fixture: Fixture) {
    let cell = LiveCell::start().await;
    let distance = Forwarder::to(fixture.server_address()).await.unwrap();
    let settings = cell.behind(fixture.settings_at(distance.address));
    let gateway = Watched::start(settings.with("failover = true")).await;
    let held = cell.acquire(&fixture.lock("orders/1")).await;
    let (url, ticket) = (fixture.url("app", gateway.address), held.tickets());
    let write = async || {
        Connection::open_under(&url, &ticket)
            .await?
            .try_run(WRITE)
            .await
    };
    until(async || write().await.is_ok()).await;

    distance.line.set_delay(SLOW);
    until(async || gateway.metric("probe_seconds").await >= SLOW.as_secs_f64()).await;
    until(async || write().await.is_ok()).await;
    exceed_the_limit(&distance, &gateway, "too slowly").await;
    until(async || write().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_postgresql_serves_holders_up_to_a_reported_limit() {
    Box::pin(slow_down(Fixture::new(Database::Postgres).await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_mariadb_serves_holders_up_to_a_reported_limit() {
    Box::pin(slow_down(Fixture::alone(Database::Mysql).await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_that_is_too_slow_for_holders_is_reported() {
    let fixture = Fixture::new(Database::Redis).await;
    let distance = Forwarder::to(fixture.server_address()).await.unwrap();
    let gateway = Watched::start(fixture.settings_at(distance.address)).await;
    exceed_the_limit(&distance, &gateway, "holders wait").await;
}
