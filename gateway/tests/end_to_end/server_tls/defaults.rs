//! A gateway verifies a remote server by default, and states whether remote clients need TLS.
//!
//! Only the exact name `localhost` counts as local, so [`REMOTE`] stands for another machine.

use std::fs;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::{
    Database, Fixture, GatewayConfig, GatewayProcess, PATIENCE, mysql, start_gateway, start_with,
    until,
};
use lockd_testbed::process::Process;
use lockd_testbed::{free_ports, pgbouncer, redis::sentinel};
use mysql_async::prelude::Queryable as _;
use rustix::process::Signal;

use super::Generations;

const GATEWAY: &str = env!("CARGO_BIN_EXE_gateway");
const REMOTE: &str = "LOCALHOST";
const LINES: [&str; 3] = ["ca = \"ca.pem\"", "tls = \"require\"", "tls = \"disable\""];

/// A gateway's file, which lacks a line in one section.
struct Draft {
    file: PathBuf,
    settings: GatewayConfig,
    section: &'static str,
}

impl Draft {
    fn new(
        dir: &Path,
        certificates: &Generations,
        section: &'static str,
        settings: GatewayConfig,
    ) -> Draft {
        fs::copy(&certificates.old.certificate, dir.join("ca.pem")).unwrap();
        Draft {
            file: dir.join("gateway.toml"),
            settings,
            section,
        }
    }

    fn write(&self, line: &str) {
        let section = format!("[{}]\n{line}", self.section);
        fs::write(&self.file, self.settings.clone().with(&section).to_string()).unwrap();
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(GATEWAY);
        command.args([name, "--config"]).arg(&self.file);
        command
    }

    fn assert_stops(&self) {
        self.write("");
        for name in ["install", "serve", "check"] {
            let mut command = self.command(name);
            // To compare this URL with the nodes, the command asks the Sentinels.
            if (name, self.section) == ("install", "redis") {
                command.arg(format!("--admin=redis://root:root@{REMOTE}"));
            }
            let said = failure(3, &mut command);
            let section = format!("[{}]", self.section);
            for part in LINES.iter().chain([&section.as_str()]) {
                assert!(said.contains(part), "{name}: {said}");
            }
            let (stronger, _) = said.split_once(LINES[1]).unwrap();
            assert!(stronger.contains("tls = \"verify-ca\""), "{name}: {said}");
        }
    }

    fn serve_with(&self, line: &str) -> GatewayProcess {
        self.write(line);
        start_gateway(&self.file)
    }
}

/// Runs a command that must exit with this code, and returns its error messages.
#[track_caller]
fn failure(code: i32, command: &mut Command) -> String {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let process = Process::spawn_without_log("the gateway", command).unwrap();
    let output = process.output(PATIENCE).unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn remote(fixture: &Fixture) -> String {
    format!("{REMOTE}:{}", fixture.server.port())
}

/// Starts an SQL server with TLS, and prepares the file of a gateway on another machine.
async fn remote_server(kind: Database, certificates: &Generations) -> (Fixture, Draft) {
    let fixture = certificates.fixture(kind, &[], &[]).await;
    let settings = fixture.settings_at(remote(&fixture));
    let draft = Draft::new(fixture.dir.path(), certificates, kind.scheme(), settings);
    (fixture, draft)
}

/// Returns whether a gateway's new connection to PostgreSQL is encrypted.
async fn is_encrypted(fixture: &Fixture, gateway: &GatewayProcess) -> bool {
    let address = format!("127.0.0.1:{}", gateway.address.port());
    let sql = "select ssl::int from pg_stat_ssl where pid = pg_backend_pid()";
    fixture.app(address).await.number(sql).await == 1
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_postgres_is_verified_unless_the_file_asks_for_less() {
    let certificates = Generations::new();
    let (bed, draft) = remote_server(Database::Postgres, &certificates).await;
    draft.assert_stops();
    for (line, expected) in LINES.into_iter().zip([true, true, false]) {
        assert_eq!(is_encrypted(&bed, &draft.serve_with(line)).await, expected);
    }
    draft.write("");
    let mut serve = draft.command("serve");
    serve.env("SSL_CERT_FILE", &certificates.old.certificate);
    assert!(is_encrypted(&bed, &start_with(serve)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_pooler_is_verified_although_a_gateway_can_start_without_it() {
    let (certificates, bed) = (Generations::new(), Fixture::new(Database::Postgres).await);
    let files = [
        ("cert.pem", fs::read(&certificates.old.certificate).unwrap()),
        ("key.pem", fs::read(&certificates.old.key).unwrap()),
        ("users", b"\"app\" \"\"\n".to_vec()),
    ];
    let tls = "client_tls_sslmode = require\nclient_tls_cert_file = cert.pem\n\
               client_tls_key_file = key.pem\n";
    let draft_at = |port: u16| {
        let lines =
            format!("mode = 'transaction'\npooler = {{ host = '{REMOTE}', port = {port} }}");
        let settings = bed.settings().with_server(&lines);
        Draft::new(bed.dir.path(), &certificates, "postgres.pooler", settings)
    };
    for (settings, line) in [(tls, LINES[0]), ("", LINES[2])] {
        let settings = format!("auth_type = trust\nauth_file = users\n{settings}");
        let pooler = pgbouncer::start(bed.server.port(), &settings, &files).unwrap();
        let draft = draft_at(pooler.port());
        draft.assert_stops();
        let gateway = draft.serve_with(line);
        bed.app(gateway.address).await.run("select").await;
    }
    draft_at(free_ports(1).unwrap()[0]).serve_with("");
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_mysql_is_verified_also_by_dev() {
    let certificates = Generations::new();
    let (bed, draft) = remote_server(Database::Mysql, &certificates).await;
    draft.assert_stops();
    let gateway = draft.serve_with(LINES[0]);
    let mut app = mysql::connect(&bed.url("app", gateway.address)).await;
    let cipher = app.query_first("show status like 'Ssl_cipher'");
    let (_, cipher): (String, String) = cipher.await.unwrap().unwrap();
    assert_ne!(cipher, "");

    let url = format!("mysql://root@{}/", remote(&bed));
    let dev = ["dev", "--listen=127.0.0.1:0", "--mysql", &url];
    let said = failure(3, Command::new(GATEWAY).args(dev));
    assert!(said.contains("?require_ssl=false"), "{said}");
    let (stronger, _) = said.split_once("?verify_ca=false").unwrap();
    assert!(stronger.contains("?verify_identity=false"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_redis_nodes_and_sentinels_are_verified() {
    let certificates = Generations::new();
    let ports = free_ports(2).unwrap();
    let (certificate, key) = (&certificates.old.certificate, &certificates.old.key);
    let tls = |port: u16| {
        format!(
            "tls-port {port}\ntls-auth-clients no\ntls-cert-file {}\ntls-key-file {}\n",
            certificate.display(),
            key.display()
        )
    };
    let flags = format!("--{}", tls(ports[0]).trim_end().replace('\n', " --"));
    let bed = RedisBed::in_data(&Vec::from_iter(flags.split(' '))).await;
    let settings = format!(
        "{}sentinel resolve-hostnames yes\nsentinel announce-hostnames yes\n\
         sentinel monitor far {REMOTE} {} 2\n",
        tls(ports[1]),
        ports[0]
    );
    let sentinel = sentinel::start(&bed.server, 2, &settings).unwrap();
    let nowhere = bed.settings().without("redis.host").without("redis.port");
    for servers in [
        format!("host = '{REMOTE}:{}'", ports[0]),
        format!("sentinels = ['{REMOTE}:{}']\nmaster = 'far'", ports[1]),
        // This Sentinel is local, and names a remote node.
        format!("sentinels = ['{}']\nmaster = 'far'", sentinel.address()),
    ] {
        let settings = nowhere.clone().with_server(&servers);
        let draft = Draft::new(bed.dir.path(), &certificates, "redis", settings);
        draft.assert_stops();
        let gateway = draft.serve_with(LINES[0]);
        let mut app = bed.app(gateway.address).await;
        assert_eq!(app.ask(&["SET", "free:1", "x"]).await, "+OK");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rule_on_required_follows_the_real_address() {
    let certificates = Generations::new();
    let (bed, mut draft) = remote_server(Database::Postgres, &certificates).await;
    let assert_stops = |command: &mut Command| {
        let said = failure(2, command);
        assert!(said.contains("[tls]\nrequired = false"), "{said}");
    };

    // The socket of a service manager takes the place of `listen`.
    draft.write(LINES[0]);
    let socket = OwnedFd::from(TcpListener::bind("0.0.0.0:0").unwrap());
    let script = "exec 3<&0 </dev/null; LISTEN_FDS=1 LISTEN_PID=$$ exec \"$@\"";
    let mut inheriting = Command::new("sh");
    inheriting.args(["-c", script, "sh", GATEWAY, "serve", "--config"]);
    assert_stops(inheriting.arg(&draft.file).stdin(socket));

    let local = draft.settings.clone();
    draft.settings = local.clone().set("listen", "0.0.0.0:0");
    draft.write(LINES[0]);
    for name in ["install", "serve", "check"] {
        assert_stops(&mut draft.command(name));
    }
    let url = bed.admin_url();
    let dev = ["dev", "--listen=0.0.0.0:0", "--postgres", &url];
    let said = failure(2, Command::new(GATEWAY).args(dev));
    assert!(said.contains("?sslmode=disable"), "{said}");

    // A reload cannot move the gateway to loopback, and keeps the file if the server fails.
    draft.write(LINES[2]);
    let (mut serve, log) = (draft.command("serve"), bed.dir.path().join("log"));
    serve.stderr(fs::File::create(&log).unwrap());
    let gateway = start_with(serve);
    let stated = draft.settings.clone().with("tls.required = false");
    for (settings, line, error) in [
        (local, LINES[0], "tls.required"),
        (stated, "", "cannot verify the server"),
    ] {
        draft.settings = settings;
        draft.write(line);
        gateway.signal(Signal::HUP);
        until(async || fs::read_to_string(&log).unwrap().contains(error)).await;
        assert!(!is_encrypted(&bed, &gateway).await);
    }
    draft.write(LINES[0]);
    gateway.signal(Signal::HUP);
    until(async || is_encrypted(&bed, &gateway).await).await;
}
