//! A server changes its certificate authority while a gateway serves, for each kind of server. No
//! lock service runs, so these tests also show that readiness does not need one.
//!
//! A gateway without TLS names the missing setting if its server demands TLS.

mod certificates;
mod defaults;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::config::TlsFiles;
use gateway_fixtures::http::{Raw, request};
use gateway_fixtures::mysql::is_mysql;
use gateway_fixtures::presenting::present_in_query;
use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::{
    Database, Fixture, GatewayConfig, Watched, certificate, in_time, run_gateway, start_tls_server,
    store_settings, ticket, until,
};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

const VERIFIED: &str =
    "tls = 'verify-full'\nca = 'ca.pem'\ncertificate = 'own.pem'\nkey = 'own.key'";

/// Two generations of a self-signed certificate. Each is the server's certificate, the gateway's
/// client certificate, and the authority of both. webpki alone would refuse the old one.
struct Generations {
    old: TlsFiles,
    new: TlsFiles,
    _dirs: [tempfile::TempDir; 2],
}

impl Generations {
    fn new() -> Generations {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        Generations {
            old: certificates::marked_as_authority(dirs[0].path()),
            new: certificate(dirs[1].path()),
            _dirs: dirs,
        }
    }

    /// Starts a fenced SQL server with the old generation. See [`start_tls_server`].
    async fn fixture(&self, kind: Database, settings: &[&str], access: &[&str]) -> Fixture {
        Fixture::on(kind, start_tls_server(kind, &self.old, settings, access)).await
    }

    /// Starts a gateway with the old generation.
    async fn start(&self, settings: GatewayConfig) -> Watched {
        let dir = tempfile::tempdir().unwrap();
        fs::copy(&self.old.certificate, dir.path().join("ca.pem")).unwrap();
        give_identity(dir.path(), &self.old);
        let gateway = Watched::start_in(dir, settings).await;
        until_readiness(&gateway, &["200 OK"]).await;
        // The certificate lasts two days.
        let expiry = "upstream_certificate_expiry_timestamp_seconds{";
        until(async || gateway.page("/metrics").await.contains(expiry)).await;
        let (_, said) = run_gateway(&["check"], &gateway.file());
        assert!(said.contains("\"CN=localhost\" of the server at"), "{said}");
        gateway
    }

    /// Gives the gateway the new generation step by step, after the server has changed to it.
    async fn follow(&self, gateway: &Watched) {
        // The signal only brings the periodic check forward.
        gateway.signal(Signal::HUP);
        until_readiness(gateway, &["503", "invalid peer certificate"]).await;
        fs::copy(&self.new.certificate, gateway.dir.path().join("ca.pem")).unwrap();
        until_readiness(gateway, &["503", "received fatal alert"]).await;
        give_identity(gateway.dir.path(), &self.new);
        until_readiness(gateway, &["200 OK"]).await;
    }
}

/// Returns the statement that makes an SQL server read its certificate again.
pub(crate) fn reload_tls(kind: Database) -> &'static str {
    match kind {
        Database::Postgres => "select pg_reload_conf()",
        _ if is_mysql() => "alter instance reload tls",
        _ => "flush ssl",
    }
}

fn give_identity(dir: &Path, files: &TlsFiles) {
    fs::copy(&files.certificate, dir.join("own.pem")).unwrap();
    fs::copy(&files.key, dir.join("own.key")).unwrap();
}

async fn until_readiness(gateway: &Watched, parts: &[&str]) {
    let mut page = String::new();
    let waiting = tokio::time::timeout(gateway_fixtures::PATIENCE, async {
        while !parts.iter().all(|part| page.contains(part)) {
            tokio::time::sleep(Duration::from_millis(200)).await;
            page = gateway.page("/readyz").await;
        }
    });
    let waited = waiting.await;
    assert!(waited.is_ok(), "no {parts:?} in {page}");
}

/// Takes an SQL server that checks client certificates, and its gateway, to the new generation.
async fn follow_sql_server(kind: Database) -> (Fixture, Watched) {
    let generations = Generations::new();
    let authority = kind.choose("ssl_ca_file = 'server.crt'", "--ssl-ca={dir}/server.crt");
    let fixture = generations.fixture(kind, &[authority], &[]).await;
    let gateway = generations
        .start(fixture.settings().with_server(VERIFIED))
        .await;
    let home = fixture.server.directory().join(kind.choose("data", ""));
    let TlsFiles { certificate, key } = &generations.new;
    for (name, file) in [("server.crt", certificate), ("server.key", key)] {
        fs::write(home.join(name), fs::read(file).unwrap()).unwrap();
    }
    fixture.sql(reload_tls(kind)).await;
    generations.follow(&gateway).await;
    (fixture, gateway)
}

#[tokio::test]
async fn postgres_is_followed_to_a_new_authority_and_may_be_full() {
    let (fixture, gateway) = follow_sql_server(Database::Postgres).await;
    // A broken file changes nothing.
    fs::write(gateway.dir.path().join("ca.pem"), "").unwrap();
    fixture
        .sql("alter role fence_gateway connection limit 0")
        .await;
    gateway.signal(Signal::HUP);
    until(async || gateway.metric("fence_unchecked").await > 0.0).await;
    assert!(gateway.is_ready().await);
    fixture.holder(gateway.address, &[("orders/1", 5)]).await;
}

#[tokio::test]
async fn mysql_is_followed_to_a_new_authority() {
    let (fixture, gateway) = follow_sql_server(Database::Mysql).await;
    fixture.holder(gateway.address, &[("orders/1", 5)]).await;
}

#[tokio::test]
async fn redis_is_followed_to_a_new_authority() {
    let generations = Generations::new();
    let settings = |prefix: &str, files: &TlsFiles| {
        let (certificate, key) = (&files.certificate, &files.key);
        let named = [
            ("cert", certificate),
            ("key", key),
            ("ca-cert", certificate),
        ];
        let pairs = named.map(|(name, file)| {
            [
                format!("{prefix}tls-{name}-file"),
                file.display().to_string(),
            ]
        });
        pairs.concat()
    };
    let port = lockd_testbed::free_ports(1).unwrap()[0].to_string();
    let old = settings("--", &generations.old);
    let flags = ["--tls-port", &port].into_iter();
    let bed = RedisBed::with(&Vec::from_iter(flags.chain(old.iter().map(String::as_str)))).await;
    let config = bed
        .settings()
        .with_server(&format!("port = {port}\n{VERIFIED}"));
    let gateway = generations.start(config).await;
    let new = settings("", &generations.new);
    let words = ["CONFIG", "SET"].into_iter();
    let words = Vec::from_iter(words.chain(new.iter().map(String::as_str)));
    assert_eq!(bed.root().await.ask(&words).await, "+OK");
    generations.follow(&gateway).await;
    let mut app = bed.app(gateway.address).await;
    assert_eq!(app.ask(&["SET", "free:1", "x"]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_server_is_followed_to_a_new_authority() {
    let generations = Generations::new();
    let accepting = |files| gateway_core::net::tls::acceptor(files, &[]).unwrap();
    let (current, watched) = tokio::sync::watch::channel(accepting(&generations.old));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let settings = store_settings().without("store").set("http.url", url).with(
        "http = { lock = 'gateways/test', settle = '1s', ca = 'ca.pem' }
         guard = [{ path = '/orders/{id}', lock = 'orders/{id}' }]",
    );
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = tokio_rustls::TlsAcceptor::from(Arc::clone(&watched.borrow()));
            tokio::spawn(async move {
                let mut stream = acceptor.accept(stream).await?;
                stream.read_buf(&mut Vec::with_capacity(4096)).await?;
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
                stream.shutdown().await
            });
        }
    });
    let gateway = generations.start(settings).await;
    current.send_replace(accepting(&generations.new));
    assert_eq!(status(gateway.address).await, 502);
    until_readiness(&gateway, &["503", "invalid peer"]).await;
    fs::copy(
        &generations.new.certificate,
        gateway.dir.path().join("ca.pem"),
    )
    .unwrap();
    until_readiness(&gateway, &["200 OK"]).await;
    assert_eq!(status(gateway.address).await, 204);
}

async fn status(gateway: SocketAddr) -> u16 {
    let mut client = Raw::connect(gateway).await;
    assert!(client.send(request("GET", "/orders/1", &[], "")).await);
    in_time(client.reply()).await.unwrap().status
}

/// Starts a gateway without TLS and without guard rules, which serves although its own login fails.
/// Checks that its log advises setting `tls`, and that this lets the gateway log in.
async fn start_without_tls(fixture: &Fixture) -> Watched {
    let plain = fixture.settings().without("guard");
    let encrypted = plain.clone().with_server("tls = 'require'");
    let (code, said) = run_gateway(&["check"], &encrypted.write(&fixture.dir));
    assert_eq!(code, Some(0), "{said}");
    let gateway = Watched::start(plain).await;
    assert_advises_tls(&gateway.log(), fixture.kind);
    gateway
}

/// Checks that a message names the TLS setting before any advice to install the fence.
fn assert_advises_tls(text: &str, kind: Database) {
    let advice = format!("set {}.tls = ", kind.scheme());
    let (before, _) = text.split_once(&advice).expect(text);
    assert!(!before.contains("gateway install"), "{text}");
}

#[tokio::test]
async fn a_gateway_without_tls_names_the_setting_if_postgres_demands_tls() {
    let (kind, demand) = (Database::Postgres, "hostnossl all fence_gateway all reject");
    let fixture = Generations::new().fixture(kind, &[], &[demand]).await;
    let gateway = start_without_tls(&fixture).await;
    let present = present_in_query(kind, &ticket("orders/1", 5));
    let refusal = fixture.app(gateway.address).await.refusal(&present).await;
    assert_eq!(refusal.code, "FN004");
    assert_advises_tls(&refusal.message, kind);
}

#[tokio::test]
async fn a_gateway_without_tls_names_the_setting_if_mysql_demands_tls() {
    let fixture = Generations::new().fixture(Database::Mysql, &[], &[]).await;
    fixture
        .sql("set global require_secure_transport = on")
        .await;
    start_without_tls(&fixture).await;
}
