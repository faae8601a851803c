//! PostgreSQL with standbys, failovers and load balancers.

use std::net::SocketAddr;
use std::time::Instant;

use gateway_core::config::Config;
use gateway_fixtures::cell::{bind, start_cell};
use gateway_fixtures::haproxy::Haproxy;
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{
    Bed, Database, Fixture, GatewayConfig, Running, certificate, connect, refused, run_gateway,
    ticket, try_connect, under, until, with_startup_tickets,
};
use gateway_postgres::config::{FenceMode, PostgresConfig};
use gateway_postgres::install::install;
use lockd::dev::DevCell;
use lockd_testbed::Server;
use lockd_testbed::postgres::replication;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::{Client, NoTls};

use crate::postgres::schema::parsed;

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// A primary with the fence, and its standby.
struct Pair {
    bed: Bed,
    standby: Server,
}

impl Pair {
    async fn new() -> Pair {
        let bed = Bed(Fixture::alone(Database::Postgres).await);
        let standby = lockd_testbed::postgres::replica(&bed.server).unwrap();
        Pair { bed, standby }
    }

    /// Returns both servers as a URL names them, the standby first.
    fn hosts(&self) -> String {
        format!("{},{}", self.standby.address(), self.bed.server.address())
    }

    fn promote(&self) {
        replication::promote(&self.standby).unwrap();
    }

    /// Starts a real cell, and a gateway that follows the primary among `hosts`.
    async fn serve_with_cell(&self, hosts: &str) -> (DevCell, lockd_client::Client, Running) {
        let (cell, locks) = start_cell().await;
        let settings = monitored(&self.bed, hosts).with_cell(&cell.gateway_config());
        (cell, locks, bind(&settings.write(&self.bed.dir)).await)
    }
}

/// Returns the test configuration with other hosts, and with a socket for monitoring.
fn monitored(bed: &Fixture, hosts: &str) -> GatewayConfig {
    bed.settings_at(hosts).with("metrics = 'unix:metrics'")
}

async fn serve_at(bed: &Fixture, hosts: &str) -> Running {
    bind(&monitored(bed, hosts).write(&bed.dir)).await
}

/// Waits until a monitoring page has all these words.
async fn page_says(bed: &Bed, path: &str, words: &[&str]) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    until(async || {
        let socket = bed.dir.path().join("metrics");
        let mut stream = UnixStream::connect(socket).await.unwrap();
        let mut page = String::new();
        // Tolerate I/O errors: a switch to another primary restarts the task that serves the
        // monitoring pages.
        let is_read = stream.write_all(request.as_bytes()).await.is_ok()
            && stream.read_to_string(&mut page).await.is_ok();
        is_read && words.iter().all(|word| page.contains(word))
    })
    .await;
}

async fn set_read_only(server: &Server, is_read_only: bool) {
    let admin = connect(&server.url("postgres", "postgres")).await;
    let set = format!("alter system set default_transaction_read_only = {is_read_only}");
    for sql in [set.as_str(), "select pg_reload_conf()"] {
        admin.batch_execute(sql).await.unwrap();
    }
}

async fn port_of(session: &Client) -> u16 {
    let row = session.query_one("select inet_server_port()", &[]).await;
    row.unwrap().get::<_, i32>(0).try_into().unwrap()
}

/// Logs in at this URL with a start-up ticket, and writes to a guarded table.
async fn write(url: &str, ticket: &str) -> Result<Client, tokio_postgres::Error> {
    let session = try_connect(&with_startup_tickets(url, ticket)).await?;
    session.batch_execute(WRITE).await?;
    Ok(session)
}

/// Kills the primary and promotes the standby, while the lock changes hands.
async fn fail_over(mut pair: Pair, hosts: &str) {
    let (_cell, locks, gateway) = pair.serve_with_cell(hosts).await;
    let url = pair.bed.url("app", gateway.address);

    let first = locks.lock("orders/1").acquire().await.unwrap();
    let stale = first.tickets();
    write(&url, &stale).await.unwrap();
    pair.bed.own_server().crash();
    first.release().await.unwrap();
    let second = locks.lock("orders/1").acquire().await.unwrap();
    page_says(&pair.bed, "/readyz", &[" 503 ", "there is no primary"]).await;
    assert_eq!(refused(try_connect(&url).await).0, "57P03");

    pair.promote();
    let promoted = Instant::now();
    until(async || write(&url, &second.tickets()).await.is_ok()).await;
    println!("first fenced write after {:?}", promoted.elapsed());
    assert_eq!(refused(write(&url, &stale).await).0, "FN001");
    page_says(&pair.bed, "/readyz", &[" 200 "]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_standby_takes_over_without_a_signal() {
    let pair = Pair::new().await;
    // Use a host name instead of an address. It may also resolve to a second address on which
    // nothing listens.
    let hosts = pair.hosts().replace("127.0.0.1", "localhost");
    fail_over(pair, &hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_behind_a_load_balancer_is_followed() {
    let pair = Pair::new().await;
    let (primary, standby) = (pair.bed.server.address(), pair.standby.address());
    let balancer = Haproxy::start(&format!(
        "server a {primary} check inter 100ms fall 1\nserver b {standby} backup\n\
         timeout check 60s"
    ));
    fail_over(pair, &balancer.address.to_string()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_primaries_neither_is_used() {
    let pair = Pair::new().await;
    // With several hosts, the first admission needs the lock service.
    let (_cell, locks, gateway) = pair.serve_with_cell(&pair.hosts()).await;
    let url = pair.bed.url("app", gateway.address);
    let held = locks.lock("orders/1").acquire().await.unwrap();
    let session = write(&url, &held.tickets()).await.unwrap();
    pair.promote();
    page_says(&pair.bed, "/readyz", &[" 503 ", "several servers"]).await;
    until(async || session.is_closed()).await;
    let (code, message) = refused(try_connect(&url).await);
    assert!(code == "57P03" && message.contains("several"), "{message}");

    set_read_only(&pair.bed.server, true).await;
    page_says(&pair.bed, "/readyz", &[" 200 "]).await;
    assert_eq!(port_of(&connect(&url).await).await, pair.standby.port());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_login_is_served_by_the_next_primary() {
    let pair = Pair::new().await;
    let gateway = serve_at(&pair.bed, &pair.hosts()).await;
    let (mut old, mut new) = (pair.bed.server.as_ref(), &pair.standby);
    let lingering = pair.bed.app(&gateway).await;
    set_read_only(new, true).await;
    set_read_only(old, true).await;
    pair.promote();
    let url = pair.bed.url("app", gateway.address);
    // On a busy machine, a switchover may take longer than the gateway lets a login wait. Then
    // repeat the switchover in the other direction.
    until(async || {
        page_says(&pair.bed, "/readyz", &[" 503 ", "there is no primary"]).await;
        let (login, ()) = tokio::join!(try_connect(&url), set_read_only(new, false));
        if let Ok(session) = login {
            until(async || lingering.is_closed()).await;
            assert_eq!(port_of(&session).await, new.port());
            return true;
        }
        page_says(&pair.bed, "/readyz", &[" 200 "]).await;
        set_read_only(new, true).await;
        std::mem::swap(&mut old, &mut new);
        false
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_at_a_standby_waits_for_the_promotion() {
    let pair = Pair::new().await;
    let gateway = serve_at(&pair.bed, &pair.standby.address()).await;
    page_says(&pair.bed, "/readyz", &[" 503 ", "is a standby"]).await;
    pair.promote();
    page_says(&pair.bed, "/readyz", &[" 200 "]).await;
    let session = pair.bed.app(&gateway).await;
    assert_eq!(refused(session.batch_execute(WRITE).await).0, "FN002");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_find_the_primary_among_several_hosts() {
    let mut pair = Pair::new().await;
    let gateway = pair.bed.gateway().await;
    let url = pair.bed.url("app", gateway.address);
    write(&url, &ticket("orders/1", 5)).await.unwrap();
    drop(gateway);
    let file = monitored(&pair.bed, &pair.hosts()).write(&pair.bed.dir);
    let config = parsed(&pair.bed, &monitored(&pair.bed, &pair.hosts()));
    let admin = pair.bed.admin_url();
    install(&config, Some(&admin)).await.unwrap();
    expect_gateway(&["check"], &file, 0, "");
    expect_gateway(&["install", "--admin", &admin], &file, 0, "");
    // Leave the monitoring socket out, because no gateway is running to listen on it.
    pair.bed.settings_at(pair.hosts()).write(&pair.bed.dir);
    expect_gateway(&["fences"], &file, 0, "orders/1");
    pair.bed.own_server().crash();
    let (code, said) = run_gateway(&["check"], &file);
    assert!(code != Some(0) && said.contains("is a standby"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_session_is_admitted_on_another_server() {
    let pair = Pair::new().await;
    pair.promote();
    // The gateway's own connections stay with the old primary, and clients reach the new one.
    let role: String = b"fence_gateway".map(|byte| format!("{byte:02X}")).concat();
    let balancer = Haproxy::start(&format!(
        "tcp-request inspect-delay 60s\ntcp-request content accept if {{ req.len gt 8 }}\n\
         use-server old if {{ req.payload(0,0),hex -m sub {role} }}\n\
         server old {} weight 0\nserver new {}",
        pair.bed.server.address(),
        pair.standby.address()
    ));
    for mode in [FenceMode::Row, FenceMode::Transaction] {
        let through_balancer = |config: &mut Config| {
            if let Some(postgres) = config.upstream.get_mut::<PostgresConfig>() {
                (postgres.port, postgres.mode) = (balancer.address.port(), mode);
            }
        };
        let gateway = pair.bed.gateway_with(through_balancer).await;
        let url = pair.bed.url("app", gateway.address);
        let (code, message) = refused(write(&url, &ticket("orders/1", 5)).await);
        assert!(
            code == "FN004" && message.contains("another server"),
            "{message}"
        );
    }
    assert_eq!(pair.bed.sql("select count(*) from fence.hw").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_ticket_is_admitted_behind_a_stray_pooler() {
    let pair = Pair::new().await;
    pair.promote();
    let pooler = PrivatePooler::start(pair.standby.port(), 2);
    let gateway = pair.bed.transaction_gateway(Some(&pooler)).await;
    let url = pair.bed.url("app", gateway.address);
    let (session, tickets) = (connect(&url).await, [("orders/1", 5)]);
    for (code, message) in [
        refused(pair.bed.try_holder(gateway.address, &tickets).await),
        refused(session.batch_execute(&under(&tickets, WRITE)).await),
    ] {
        assert!(
            code == "FN004" && message.contains("another server"),
            "{message}"
        );
    }
    assert_eq!(pair.bed.sql("select count(*) from fence.hw").await, ["0"]);
}

/// Logs in with a ticket, and returns the session with the address that it comes from.
async fn log_in_from(bed: &Bed, to: SocketAddr) -> (Client, String) {
    let stream = TcpStream::connect(to).await.unwrap();
    let from = stream.local_addr().unwrap().to_string();
    let url = with_startup_tickets(&bed.url("app", to), &ticket("orders/1", 5));
    let config: tokio_postgres::Config = url.parse().unwrap();
    let (session, connection) = config.connect_raw(stream, NoTls).await.unwrap();
    tokio::spawn(connection);
    (session, from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_protocol_names_the_real_client() {
    let bed = Bed::new().await;
    let trusted = "proxy_protocol_from = [\"127.0.0.2/31\"]";
    let settings = monitored(&bed, &bed.server.address()).with(trusted);
    let gateway = bind(&settings.write(&bed.dir)).await;
    let balancer =
        |options| Haproxy::start(&format!("server gateway {} {options}", gateway.address));
    let (v1, v2) = (
        balancer("source 127.0.0.2 send-proxy"),
        balancer("source 127.0.0.3 send-proxy-v2"),
    );
    for to in [v1.address, v2.address, gateway.address] {
        let (_session, from) = log_in_from(&bed, to).await;
        page_says(&bed, "/clients", &[&from]).await;
    }
    // A trusted proxy's address must send the PROXY header, and no other address may.
    for options in ["source 127.0.0.2", "send-proxy"] {
        let balancer = balancer(options);
        let login = try_connect(&bed.url("app", balancer.address)).await;
        assert!(login.is_err(), "{options}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_expiry_of_a_certificate_is_reported() {
    let bed = Bed::new().await;
    let files = certificate(bed.dir.path());
    let tls = "tls = { certificate = 'cert.pem', key = 'key.pem' }";
    let file = monitored(&bed, &bed.server.address())
        .with(tls)
        .write(&bed.dir);
    let _gateway = bind(&file).await;
    let metric = "lockd_gateway_certificate_expiry_timestamp_seconds{";
    page_says(&bed, "/metrics", &[metric, "certificate=\"listener\""]).await;
    expect_gateway(&["check"], &file, 0, "cert.pem expires");

    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = params.self_signed(&rcgen::KeyPair::generate().unwrap());
    std::fs::write(&files.certificate, expired.unwrap().pem()).unwrap();
    page_says(&bed, "/metrics", &["} 1577836800\n"]).await;
    let (code, said) = run_gateway(&["check"], &file);
    assert!(code != Some(0) && said.contains("has expired"), "{said}");
}
