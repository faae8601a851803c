//! A server whose answers arrive late. Holders write up to the limit that safety allows, and beyond
//! it the gateway reports that they cannot.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use lockd::dev::DevCell;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::common::mysql::{self, MysqlBed};
use crate::common::redis::RedisBed;
use crate::common::{self, Bed, GatewayProcess, start_gateway, until};
use crate::monitoring::{get, metric};

/// More than half of a probe's lifetime, so that only overlapping probes keep a term.
const SLOW: Duration = Duration::from_millis(460);

const TOO_SLOW: Duration = Duration::from_millis(1100);

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// A TCP proxy that delays every answer.
struct Distance {
    address: SocketAddr,
    latency: watch::Sender<Duration>,
    _task: JoinSet<()>,
}

impl Distance {
    async fn to(server: &str) -> Distance {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, server) = (listener.local_addr().unwrap(), server.parse().unwrap());
        let ((latency, latencies), mut task) = (watch::channel(Duration::ZERO), JoinSet::new());
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, server, latencies.clone()));
            }
        });
        Distance {
            address,
            latency,
            _task: task,
        }
    }

    /// Checks that the gateway reports a latency beyond its limit, and recovers afterwards.
    async fn exceed_the_limit(&self, dir: &Path, words: &str) {
        let is_unconfirmed = async || {
            let metrics = get(dir, "/metrics").await;
            metric(&metrics, "lockd_gateway_primary_unconfirmed", "") > 0.0
        };
        self.latency.send_replace(TOO_SLOW);
        until(is_unconfirmed).await;
        let page = get(dir, "/readyz").await;
        assert!(page.contains(" 503 ") && page.contains(words), "{page}");
        self.latency.send_replace(Duration::ZERO);
        until(async || get(dir, "/readyz").await.contains(" 200 ")).await;
    }
}

async fn relay(
    client: TcpStream,
    server: SocketAddr,
    latency: watch::Receiver<Duration>,
) -> std::io::Result<()> {
    let server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let (sent, mut in_transit) = mpsc::unbounded_channel();
    let up = async {
        tokio::io::copy(&mut from_client, &mut to_server).await?;
        to_server.shutdown().await
    };
    let leaving = async move {
        let mut bytes = Vec::new();
        while from_server.read_buf(&mut bytes).await? > 0 {
            let due = Instant::now() + *latency.borrow();
            drop(sent.send((due, std::mem::take(&mut bytes))));
        }
        Ok(())
    };
    let arriving = async {
        while let Some((due, bytes)) = in_transit.recv().await {
            sleep_until(due).await;
            to_client.write_all(&bytes).await?;
        }
        to_client.shutdown().await
    };
    tokio::try_join!(up, leaving, arriving).map(drop)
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
    let (cell, distance) = (DevCell::start(None).unwrap(), Distance::to(&server).await);
    let text = text
        .replace(&server, &distance.address.to_string())
        .replace("client.toml", &cell.gateway_config().display().to_string());
    let gateway = serve(dir, &format!("failover = true\n{text}"));
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let held = locks.lock(lock).acquire().await.unwrap();
    let ticket = held.ticket().unwrap().to_string();
    until(async || write(gateway.address, &ticket).await).await;

    distance.latency.send_replace(SLOW);
    until(async || {
        let metrics = get(dir, "/metrics").await;
        metric(&metrics, "lockd_gateway_probe_seconds", "") >= SLOW.as_secs_f64()
    })
    .await;
    until(async || write(gateway.address, &ticket).await).await;
    distance.exceed_the_limit(dir, "too slowly").await;
    until(async || write(gateway.address, &ticket).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_postgresql_serves_holders_up_to_a_reported_limit() {
    let bed = Bed::new().await;
    let write = async |gateway: SocketAddr, ticket: &str| {
        let writing = async {
            let session = common::try_connect(&bed.url("app", gateway)).await?;
            let present = format!("set fence.ticket = '{ticket}'");
            session.batch_execute(&present).await?;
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
            let mut session = mysql::try_connect(&bed.url("app", gateway)).await?;
            mysql::run(&mut session, &format!("set @fence_ticket = '{ticket}'")).await?;
            mysql::run(&mut session, WRITE).await
        };
        writing.await.is_ok()
    };
    let (config, lock) = (
        (bed.config_text(), bed.server.address()),
        bed.lock("orders/1"),
    );
    Box::pin(slow_down(bed.dir.path(), config, &lock, write)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_that_is_too_slow_for_holders_is_reported() {
    let bed = RedisBed::new().await;
    let distance = Distance::to(&bed.server.address()).await;
    let line = |port: u16| format!("port = {port}\n");
    let (direct, distant) = (line(bed.server.port()), line(distance.address.port()));
    let _gateway = serve(
        bed.dir.path(),
        &bed.config_text().replace(&direct, &distant),
    );
    distance
        .exceed_the_limit(bed.dir.path(), "holders wait")
        .await;
}
