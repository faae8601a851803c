//! A server whose answers arrive late. Holders write up to the limit that safety allows, and beyond
//! it the gateway reports that they cannot.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_testbed::forwarder::Forwarder;

use crate::common::mysql::{self, MysqlBed};
use crate::common::presenting::connect_to_postgres;
use crate::common::redis::RedisBed;
use crate::common::{Bed, GatewayProcess, start_gateway, until};
use crate::monitoring::{get, metric};

/// More than half of a probe's lifetime, so that only overlapping probes keep a term.
const SLOW: Duration = Duration::from_millis(460);

const TOO_SLOW: Duration = Duration::from_millis(1100);

const WRITE: &str = "update orders set n = n + 1 where id = 1";

async fn forwarder_to(server: &str) -> Forwarder {
    Forwarder::to(server.parse().unwrap()).await.unwrap()
}

/// Checks that the gateway reports a latency beyond its limit, and recovers afterwards.
async fn exceed_the_limit(distance: &Forwarder, dir: &Path, words: &str) {
    let is_unconfirmed = async || {
        let metrics = get(dir, "/metrics").await;
        metric(&metrics, "lockd_gateway_primary_unconfirmed", "") > 0.0
    };
    distance.line.set_delay(TOO_SLOW);
    until(is_unconfirmed).await;
    let page = get(dir, "/readyz").await;
    assert!(page.contains(" 503 ") && page.contains(words), "{page}");
    distance.line.set_delay(Duration::ZERO);
    until(async || get(dir, "/readyz").await.contains(" 200 ")).await;
}

fn serve(dir: &Path, text: &str) -> GatewayProcess {
    let file = dir.join("gateway.toml");
    std::fs::write(&file, format!("metrics = \"unix:metrics\"\n{text}")).unwrap();
    start_gateway(&file)
}

/// Starts a gateway with `failover = true`, and lets a holder write at both latencies. `write`
/// presents a ticket in a new session.
async fn slow_down(
    dir: &Path,
    (text, server): (String, String),
    lock: &str,
    write: impl AsyncFn(SocketAddr, &str) -> bool,
) {
    let (cell, distance) = (DevCell::start(None).unwrap(), forwarder_to(&server).await);
    let text = text
        .replace(&server, &distance.address.to_string())
        .replace("client.toml", &cell.gateway_config().display().to_string());
    let gateway = serve(dir, &format!("failover = true\n{text}"));
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let held = locks.lock(lock).acquire().await.unwrap();
    let ticket = held.ticket().unwrap().to_string();
    until(async || write(gateway.address, &ticket).await).await;

    distance.line.set_delay(SLOW);
    until(async || {
        let metrics = get(dir, "/metrics").await;
        metric(&metrics, "lockd_gateway_probe_seconds", "") >= SLOW.as_secs_f64()
    })
    .await;
    until(async || write(gateway.address, &ticket).await).await;
    exceed_the_limit(&distance, dir, "too slowly").await;
    until(async || write(gateway.address, &ticket).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_postgresql_serves_holders_up_to_a_reported_limit() {
    let bed = Bed::new().await;
    let write = async |gateway: SocketAddr, ticket: &str| {
        let writing = async {
            let session = connect_to_postgres(&bed.url("app", gateway), ticket).await?;
            session.batch_execute(WRITE).await
        };
        writing.await.is_ok()
    };
    let config = (bed.config_text(), bed.server.address());
    Box::pin(slow_down(bed.dir.path(), config, "orders/1", write)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_mariadb_serves_holders_up_to_a_reported_limit() {
    let bed = MysqlBed::alone().await;
    let write = async |gateway: SocketAddr, ticket: &str| {
        let writing = async {
            let url = bed.url("app", gateway);
            let mut session = mysql::try_connect_with_tickets(&url, ticket).await?;
            mysql::run(&mut session, WRITE).await
        };
        writing.await.is_ok()
    };
    let (config, lock) = (
        (bed.default_config_text(), bed.server.address()),
        bed.lock("orders/1"),
    );
    Box::pin(slow_down(bed.dir.path(), config, &lock, write)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_that_is_too_slow_for_holders_is_reported() {
    let bed = RedisBed::new().await;
    let distance = forwarder_to(&bed.server.address()).await;
    let line = |port: u16| format!("port = {port}\n");
    let (direct, distant) = (line(bed.server.port()), line(distance.address.port()));
    let _gateway = serve(
        bed.dir.path(),
        &bed.config_text().replace(&direct, &distant),
    );
    exceed_the_limit(&distance, bed.dir.path(), "holders wait").await;
}
