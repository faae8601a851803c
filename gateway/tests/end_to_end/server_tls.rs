//! A server changes its certificate authority while a gateway serves, for each kind of server. No
//! lock service runs, so these tests also show that readiness does not need one.
//!
//! A gateway without TLS names the missing setting if its server demands TLS.

mod defaults;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use gateway::config::TlsFiles;
use lockd_testbed::Server;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::common::http::{HttpBed, Raw, request};
use crate::common::mysql::{self, MysqlBed};
use crate::common::redis::RedisBed;
use crate::common::{
    Bed, GatewayProcess, certificate, connect, in_time, refused, run_gateway, start_gateway,
    start_server_with, start_with, ticket, until,
};
use crate::monitoring::{get, metric};

const VERIFIED: &str =
    "tls = 'verify-full'\nca = 'ca.pem'\ncertificate = 'own.pem'\nkey = 'own.key'";

/// Two generations of a self-signed certificate. Each is the server's certificate, the gateway's
/// client certificate, and the authority of both.
struct Generations {
    old: TlsFiles,
    new: TlsFiles,
    _dirs: [tempfile::TempDir; 2],
}

impl Generations {
    fn new() -> Generations {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        Generations {
            old: certificate(dirs[0].path()),
            new: certificate(dirs[1].path()),
            _dirs: dirs,
        }
    }

    fn for_server(&self) -> Vec<(&'static str, Vec<u8>)> {
        let files = [
            ("cert.pem", &self.old.certificate),
            ("key.pem", &self.old.key),
        ];
        files.map(|(name, it)| (name, fs::read(it).unwrap())).into()
    }

    fn renew(&self, server: &Server) {
        for (name, file) in [
            ("cert.pem", &self.new.certificate),
            ("key.pem", &self.new.key),
        ] {
            let mut places = ["", "data"]
                .iter()
                .map(|it| server.directory().join(it).join(name));
            let place = places.find(|it| it.exists()).unwrap();
            fs::write(place, fs::read(file).unwrap()).unwrap();
        }
    }

    /// Starts a gateway with the old generation.
    async fn start(&self, dir: &Path, config: &str) -> GatewayProcess {
        fs::copy(&self.old.certificate, dir.join("ca.pem")).unwrap();
        give_identity(dir, &self.old);
        let file = dir.join("gateway.toml");
        fs::write(&file, format!("metrics = 'unix:metrics'\n{config}")).unwrap();
        let gateway = start_gateway(&file);
        until_readiness(dir, &["200 OK"]).await;
        // The certificate lasts two days.
        let expiry = "upstream_certificate_expiry_timestamp_seconds{";
        until(async || get(dir, "/metrics").await.contains(expiry)).await;
        let (_, said) = run_gateway(&["check"], &file);
        assert!(said.contains("\"CN=localhost\" of the server at"), "{said}");
        gateway
    }

    /// Gives the gateway the new generation step by step, after the server has changed to it.
    async fn follow(&self, dir: &Path, gateway: &GatewayProcess) {
        // The signal only brings the periodic check forward.
        gateway.signal(Signal::HUP);
        until_readiness(dir, &["503", "invalid peer certificate"]).await;
        fs::copy(&self.new.certificate, dir.join("ca.pem")).unwrap();
        until_readiness(dir, &["503", "received fatal alert"]).await;
        give_identity(dir, &self.new);
        until_readiness(dir, &["200 OK"]).await;
    }
}

fn give_identity(dir: &Path, files: &TlsFiles) {
    fs::copy(&files.certificate, dir.join("own.pem")).unwrap();
    fs::copy(&files.key, dir.join("own.key")).unwrap();
}

async fn until_readiness(dir: &Path, parts: &[&str]) {
    let mut page = String::new();
    let waiting = tokio::time::timeout(crate::common::PATIENCE, async {
        while !parts.iter().all(|part| page.contains(part)) {
            tokio::time::sleep(Duration::from_millis(200)).await;
            page = get(dir, "/readyz").await;
        }
    });
    let waited = waiting.await;
    assert!(waited.is_ok(), "no {parts:?} in {page}");
}

#[tokio::test]
async fn postgres_is_followed_to_a_new_authority_and_may_be_full() {
    let generations = Generations::new();
    let server = start_server_with(|options| {
        let files =
            "ssl_cert_file = 'cert.pem'\nssl_key_file = 'key.pem'\nssl_ca_file = 'cert.pem'";
        options.settings.extend(["ssl = on".into(), files.into()]);
        options.files = generations.for_server();
    });
    let bed = Bed::on(Arc::new(server)).await;
    let section = format!("[postgres]\n{VERIFIED}");
    let (dir, config) = (bed.dir.path(), bed.config_text());
    let config = config.replacen("[postgres]", &section, 1);
    let gateway = generations.start(dir, &config).await;
    generations.renew(&bed.server);
    let admin = bed.admin().await;
    admin
        .batch_execute("select pg_reload_conf()")
        .await
        .unwrap();
    generations.follow(dir, &gateway).await;
    // A broken file changes nothing.
    fs::write(dir.join("ca.pem"), "").unwrap();
    let full = "alter role fence_gateway connection limit 0";
    admin.batch_execute(full).await.unwrap();
    gateway.signal(Signal::HUP);
    let unchecked = "lockd_gateway_fence_unchecked";
    until(async || metric(&get(dir, "/metrics").await, unchecked, "") > 0.0).await;
    assert!(get(dir, "/readyz").await.contains("200 OK"));
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
}

#[tokio::test]
async fn mysql_is_followed_to_a_new_authority() {
    let generations = Generations::new();
    let flags = [
        "--ssl-cert={dir}/cert.pem",
        "--ssl-key={dir}/key.pem",
        "--ssl-ca={dir}/cert.pem",
    ];
    let server = mysql::start_server_with(&flags, &generations.for_server());
    let bed = MysqlBed::on(Arc::new(server)).await;
    let section = format!("[mysql]\n{VERIFIED}");
    let config = bed.config_text().replacen("[mysql]", &section, 1);
    let gateway = generations.start(bed.dir.path(), &config).await;
    generations.renew(&bed.server);
    let reload = match mysql::is_mysql() {
        true => "alter instance reload tls",
        false => "flush ssl",
    };
    mysql::run(&mut bed.admin().await, reload).await.unwrap();
    generations.follow(bed.dir.path(), &gateway).await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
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
    let plain = format!("port = {}", bed.server.port());
    let config = bed.config_text();
    let config = config.replacen(&plain, &format!("port = {port}\n{VERIFIED}"), 1);
    let gateway = generations.start(bed.dir.path(), &config).await;
    let new = settings("", &generations.new);
    let words = ["CONFIG", "SET"].into_iter();
    let words = Vec::from_iter(words.chain(new.iter().map(String::as_str)));
    assert_eq!(bed.root().await.ask(&words).await, "+OK");
    generations.follow(bed.dir.path(), &gateway).await;
    let mut app = bed.app(gateway.address).await;
    assert_eq!(app.ask(&["SET", "free:1", "x"]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_server_is_followed_to_a_new_authority() {
    let generations = Generations::new();
    let accepting = |files| gateway::net::tls::acceptor(files, &[]).unwrap();
    let (current, watched) = tokio::sync::watch::channel(accepting(&generations.old));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bed = HttpBed::before(listener.local_addr().unwrap()).with("settle = '1s'\nca = 'ca.pem'");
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
    let config = bed.config_text().replace("http://", "https://");
    let gateway = generations.start(bed.dir.path(), &config).await;
    current.send_replace(accepting(&generations.new));
    assert_eq!(status(gateway.address).await, 502);
    until_readiness(bed.dir.path(), &["503", "invalid peer"]).await;
    fs::copy(&generations.new.certificate, bed.dir.path().join("ca.pem")).unwrap();
    until_readiness(bed.dir.path(), &["200 OK"]).await;
    assert_eq!(status(gateway.address).await, 204);
}

async fn status(gateway: SocketAddr) -> u16 {
    let mut client = Raw::connect(gateway).await;
    assert!(client.send(request("GET", "/orders/1", &[], "")).await);
    in_time(client.reply()).await.unwrap().status
}

/// Starts a gateway without TLS and without guard rules, which serves although its own login fails.
/// Checks that its log advises setting `tls` in `section`, and that this lets the gateway log in.
fn start_without_tls(dir: &Path, config: &str, section: &str) -> GatewayProcess {
    let (server, _) = config.split_once("[[guard]]").unwrap();
    let cell = "[cell]\nclient_config = 'client.toml'";
    let (file, log) = (dir.join("gateway.toml"), dir.join("log"));
    fs::write(&file, format!("{server}tls = 'require'\n{cell}")).unwrap();
    let (code, said) = run_gateway(&["check"], &file);
    assert_eq!(code, Some(0), "{said}");
    fs::write(&file, format!("{server}{cell}")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
    command.args(["serve", "--config"]).arg(&file);
    command.stderr(fs::File::create(&log).unwrap());
    let gateway = start_with(command);
    assert_advises_tls(&fs::read_to_string(log).unwrap(), section);
    gateway
}

/// Checks that a message names the TLS setting before any advice to install the fence.
fn assert_advises_tls(text: &str, section: &str) {
    let advice = format!("set {section}.tls = ");
    let (before, _) = text.split_once(&advice).expect(text);
    assert!(!before.contains("gateway install"), "{text}");
}

#[tokio::test]
async fn a_gateway_without_tls_names_the_setting_if_postgres_demands_tls() {
    let generations = Generations::new();
    let server = start_server_with(|options| {
        let tls = "ssl = on\nssl_cert_file = 'cert.pem'\nssl_key_file = 'key.pem'";
        options.settings.push(tls.into());
        options.files = generations.for_server();
        options.access = vec!["hostnossl all fence_gateway all reject".into()];
    });
    let bed = Bed::on(Arc::new(server)).await;
    let gateway = start_without_tls(bed.dir.path(), &bed.config_text(), "postgres");
    let app = connect(&bed.url("app", gateway.address)).await;
    let ticket = ticket("orders/1", 5);
    let present = format!("select set_config('fence.ticket', '{ticket}', true)");
    let (code, text) = refused(app.batch_execute(&present).await);
    assert_eq!(code, "FN004");
    assert_advises_tls(&text, "postgres");
}

#[tokio::test]
async fn a_gateway_without_tls_names_the_setting_if_mysql_demands_tls() {
    let flags = ["--ssl-cert={dir}/cert.pem", "--ssl-key={dir}/key.pem"];
    let server = mysql::start_server_with(&flags, &Generations::new().for_server());
    let bed = MysqlBed::on(Arc::new(server)).await;
    let demand = "set global require_secure_transport = on";
    mysql::run(&mut bed.admin().await, demand).await.unwrap();
    start_without_tls(bed.dir.path(), &bed.config_text(), "mysql");
}
