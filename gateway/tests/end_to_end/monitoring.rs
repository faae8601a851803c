//! Monitoring of a gateway: metrics, refusals, and the clients that use tickets. Also covers Unix
//! sockets towards clients and servers.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use gateway::kinds::KINDS;
use gateway_core::config::Config;
use gateway_core::process;
use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::{
    Connection, Database, Fixture, GatewayConfig, PATIENCE, in_time, store_settings, ticket,
};
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::install;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UnixStream};
use tokio::task::JoinHandle;

/// The name under which PostgreSQL's clients find a socket for the port 6543.
const POSTGRES_SOCKET: &str = ".s.PGSQL.6543";

/// Writes a configuration into a directory, and starts its gateway.
async fn serve(dir: &Path, settings: &GatewayConfig) -> JoinHandle<()> {
    let config = Config::load(&settings.write(dir), KINDS).unwrap();
    let (_, serving) = process::bind(&config).await.unwrap();
    tokio::spawn(serving)
}

/// Changes a configuration to use Unix sockets for clients and for metrics.
fn on_sockets(settings: GatewayConfig, listen: &str) -> GatewayConfig {
    settings.with(&format!(
        "listen = 'unix:{listen}'\nmetrics = 'unix:metrics'"
    ))
}

/// Makes a MariaDB gateway reach its server over the server's Unix socket.
pub(crate) fn to_mysql_socket(fixture: &Fixture) -> GatewayConfig {
    let (socket, database) = (fixture.server.directory().join("socket"), &fixture.database);
    let server = format!("host = {socket:?}\nuser = 'fence_gateway'\ndatabase = '{database}'");
    fixture.settings().without("mysql.url").with_server(&server)
}

/// Returns the address of a PostgreSQL socket in a URL.
fn socket_address(dir: &Path, port: u16) -> String {
    format!("{}:{port}", dir.display()).replace('/', "%2F")
}

/// Connects over the gateway's socket, with a start-up ticket for `orders/1` if a token is given.
async fn postgres(bed: &Fixture, application: &str, token: Option<u64>) -> Connection {
    let url = bed.url("app", socket_address(bed.dir.path(), 6543));
    let url = format!("{url}?application_name={application}");
    let ticket = token.map(|token| ticket("orders/1", token));
    let connected = Connection::open_within(&url, ticket.as_deref(), PATIENCE).await;
    connected.unwrap()
}

fn command(dir: &Path, arguments: &[&str]) -> String {
    let output: Output = Command::new(env!("CARGO_BIN_EXE_gateway"))
        .args(arguments)
        .arg("--config")
        .arg(dir.join("gateway.toml"))
        .env("RUST_LOG", "error")
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && error.is_empty(), "{error}");
    String::from_utf8(output.stdout).unwrap()
}

const WRITE: &str = "update orders set v = 'x' where id = 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_are_counted_and_attributed_to_clients() {
    let bed = Fixture::new(Database::Postgres).await;
    let dir = bed.dir.path().to_owned();
    let settings = bed.settings_at(socket_address(bed.server.directory(), bed.server.port()));
    let serving = serve(&dir, &on_sockets(settings, POSTGRES_SOCKET)).await;

    let (mut old, older) = (postgres(&bed, "worker", None).await, ticket("orders/1", 5));
    old.transact(&older, &[WRITE]).await.unwrap();
    let _new = postgres(&bed, "worker", Some(7)).await;
    for _ in 0..4 {
        let late = old.transact(&older, &[WRITE]).await;
        assert_eq!(late.unwrap_err().code, "FN001");
    }
    let mut none = postgres(&bed, "report", None).await;
    assert_eq!(none.refusal(WRITE).await.code, "FN002");

    let metrics = get(&dir, "/metrics").await;
    let value =
        |name: &str, labels: &str| metric(&metrics, &format!("lockd_gateway_{name}"), labels);
    assert!(metrics.contains("text/plain; version=0.0.4"), "{metrics}");
    assert_eq!(value("connections", "upstream=\"postgres\""), 3.0);
    assert_eq!(value("sessions", ""), 1.0);
    assert_eq!(
        value("refusals_total", "code=\"FN001\",locks=\"orders/%\""),
        4.0
    );
    assert_eq!(
        value("refusals_total", "code=\"FN002\",locks=\"orders/%\""),
        1.0
    );
    assert_eq!(
        value("admission_seconds_count", "outcome=\"advanced\""),
        1.0
    );
    assert_eq!(value("admission_seconds_count", "outcome=\"FN001\""), 4.0);
    assert!(value("received_bytes_total", "") > 500.0);

    // The cell of this configuration has no nodes; the gateway serves without it.
    let ready = get(&dir, "/readyz").await;
    assert!(
        ready.starts_with("HTTP/1.1 200") && ready.contains("server: ok"),
        "{ready}"
    );
    assert!(!ready.contains("lock service: ok"), "{ready}");
    assert!(get(&dir, "/healthz").await.ends_with("ok\n"));

    let fences = command(&dir, &["fences"]);
    let own = format!(
        "app (worker) at uid={},pid=",
        rustix::process::getuid().as_raw()
    );
    assert!(fences.contains(&own), "{fences}");
    let fences: serde_json::Value =
        serde_json::from_str(&command(&dir, &["fences", "--json"])).unwrap();
    let fence = &fences["fences"][0];
    assert_eq!(
        (fence["lock"].as_str(), fence["refused"].as_u64()),
        (Some("orders/1"), Some(4))
    );
    assert_eq!(fence["clients"][0]["token"], "7");
    assert_eq!(fence["clients"].as_array().unwrap().len(), 1);
    serving.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_and_redis_work_over_unix_sockets() {
    let bed = Fixture::new(Database::Mysql).await;
    let dir = bed.dir.path().to_owned();
    let serving = serve(&dir, &on_sockets(to_mysql_socket(&bed), "mysql.sock")).await;
    // The socket takes the place of the host in this URL.
    let url = bed.url("app", bed.server.address());
    let url = format!("{url}?socket={}/mysql.sock", dir.display());
    let mut old = Connection::open(&url).await.unwrap();
    let mut new = Connection::open(&url).await.unwrap();
    let [older, newer] = [5, 7].map(|token| bed.tickets(&[("orders/1", token)]));
    old.transact(&older, &[WRITE]).await.unwrap();
    new.transact(&newer, &[]).await.unwrap();
    let late = old.transact(&older, &[WRITE]).await;
    assert_eq!(late.unwrap_err().code, "FN001");
    let metrics = get(&dir, "/metrics").await;
    let name = "lockd_gateway_refusals_total";
    let labels = format!("code=\"FN001\",locks=\"{}/orders/%\"", bed.database);
    assert_eq!(metric(&metrics, name, &labels), 1.0);
    serving.abort();

    let bed = RedisBed::with(&["--unixsocket", "socket"]).await;
    let dir = bed.dir.path().to_owned();
    let socket = bed.server.directory().join("socket");
    let settings = bed.settings().with_server(&format!("host = {socket:?}"));
    let serving = serve(&dir, &on_sockets(settings, "redis.sock")).await;
    let mut app = UnixStream::connect(dir.join("redis.sock")).await.unwrap();
    app.write_all(b"AUTH app app\r\nCLIENT SETNAME worker\r\nFLUSHALL\r\nSET orders:1 x\r\n")
        .await
        .unwrap();
    let mut said = Vec::new();
    in_time(async {
        while !String::from_utf8_lossy(&said).contains("FENCED FN002") {
            assert!(app.read_buf(&mut said).await.unwrap() > 0);
        }
    })
    .await;
    let clients = get(&dir, "/clients").await;
    assert!(
        clients.contains(r#""user":"app","application":"worker""#),
        "{clients}"
    );
    let said = String::from_utf8_lossy(&said);
    // Match the error only in part, because newer Redis versions include the user's name in it.
    assert!(said.contains("-NOPERM") && said.contains("has no permissions to run the 'flushall'"));
    let metrics = get(&dir, "/metrics").await;
    for code in ["code=\"FN002\"", "code=\"NOPERM\""] {
        let refusals = metric(&metrics, "lockd_gateway_refusals_total", code);
        assert_eq!(refusals, 1.0, "{code}");
    }
    serving.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_refusals_are_counted_and_attributed() {
    let store = store_settings().with("guard = [{ key = 'o', lock = 'o/%' }]");
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = server.accept().await {
            // A health probe closes the connection without a request.
            if stream.read(&mut [0; 1000]).await.is_ok_and(|read| read > 0) {
                let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
            }
        }
    });
    let http = store_settings().without("store").with(&format!(
        "http = {{ url = 'http://{address}', lock = 'gateways/x', settle = '1s' }}
         guard = [{{ path = '/o', lock = 'o/%' }}]"
    ));
    for (settings, path) in [(store, "/kv/o"), (http, "/o")] {
        let dir = tempfile::tempdir().unwrap();
        gateway_fixtures::write_client_config(&dir.path().join("client.toml"));
        let serving = serve(dir.path(), &on_sockets(settings, "listen")).await;
        let mut client = UnixStream::connect(dir.path().join("listen"))
            .await
            .unwrap();
        let request = format!(
            "PUT {path} HTTP/1.1\r\nHost: x\r\nUser-Agent: worker\r\nContent-Length: 0\r\n\
             Connection: close\r\n\r\n"
        );
        client.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 428"), "{answer}");
        let metrics = get(dir.path(), "/metrics").await;
        let labels = "code=\"FN002\"";
        let refusals = metric(&metrics, "lockd_gateway_refusals_total", labels);
        assert_eq!(refusals, 1.0, "{metrics}");
        let clients = get(dir.path(), "/clients").await;
        assert!(clients.contains(r#""application":"worker""#), "{clients}");
        let ready = get(dir.path(), "/readyz").await;
        assert!(ready.contains("server: ok"), "{ready}");
        serving.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_logs_refusals_and_removes_its_socket() {
    let bed = Fixture::new(Database::Postgres).await;
    let dir = bed.dir.path().to_owned();
    let file = on_sockets(bed.settings(), POSTGRES_SOCKET).write(&dir);
    let socket = dir.join(POSTGRES_SOCKET);
    // A killed gateway leaves its socket file behind.
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let mut child = Command::new(env!("CARGO_BIN_EXE_gateway"))
        .args(["serve", "--config"])
        .arg(file)
        .env("RUST_LOG", "warn")
        .env("NO_COLOR", "1")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    let stdout = child.stdout.take().unwrap();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut line).unwrap();
    assert_eq!(line, format!("listening on unix:{}\n", socket.display()));
    assert!(std::fs::metadata(&socket).unwrap().file_type().is_socket());
    let mut app = postgres(&bed, "worker", None).await;
    for _ in 0..20 {
        assert_eq!(app.refusal(WRITE).await.code, "FN002");
    }
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert!(!socket.exists());
    let log = String::from_utf8(output.stderr).unwrap();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("FN002")).collect();
    assert_eq!(lines.len(), 5, "{log}");
    for part in [
        "user=\"app\"",
        "application=\"worker\"",
        "resource=\"public.orders\"",
        "orders/%",
    ] {
        assert!(lines[0].contains(part), "{part}: {log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observing_fence_spares_only_guard_rules() {
    let bed = Fixture::new(Database::Postgres).await;
    let dir = bed.dir.path().to_owned();
    let require = on_sockets(bed.settings(), POSTGRES_SOCKET).with_guard("free", "free/{id}");
    let observe = require.clone().with("policy = 'observe'");
    let install = async |settings: &GatewayConfig| {
        let config = Config::load(&settings.write(&dir), KINDS).unwrap();
        let postgres = config.upstream.get::<PostgresConfig>().unwrap();
        // A gateway must not start on a fence that was installed with the other policy.
        assert!(process::bind(&config).await.is_err());
        let url = bed.admin_url();
        install::install(postgres, Some(&url)).await.unwrap();
    };
    install(&observe).await;
    assert!(command(&dir, &["check"]).contains("only OBSERVES 3 guard rules"));
    let serving = serve(&dir, &observe).await;

    let connect = async |application, token| postgres(&bed, application, token).await;
    let mut old = connect("old", None).await;
    old.run(WRITE).await;
    let rows = "insert into free values (1, 'x'), (2, 'x')";
    old.run(rows).await;
    old.run("truncate free").await;
    let mut old = connect("old", Some(5)).await;
    old.run("begin").await;
    old.run(WRITE).await;
    let mut new = connect("new", Some(7)).await;
    old.refusal("commit").await;
    let mut old = connect("old", None).await;
    let stale = format!("begin; {}", bed.present(&[("orders/1", 5)]));
    assert_eq!(old.refusal(&stale).await.code, "FN001");
    old.run("rollback").await;
    new.run(WRITE).await;

    let refusals = command(&dir, &["refusals", "--json"]);
    let refusals: serde_json::Value = serde_json::from_str(&refusals).unwrap();
    assert_eq!(refusals["enforced"], false);
    let count = |code: &str, resource: &str| {
        let all = refusals["refusals"].as_array().unwrap().iter();
        let found = all.filter(|one| one["code"] == code && one["resource"] == resource);
        let found = found.filter(|one| one["application"] == "old");
        let found = found.filter(|one| one["observed"] == (code == "FN002"));
        found.map(|one| one["count"].as_u64().unwrap()).sum::<u64>()
    };
    assert_eq!(count("FN002", "public.orders"), 1, "{refusals}");
    assert_eq!(count("FN001", ""), 1, "{refusals}");
    assert_eq!(count("FN002", "public.free"), 2, "{refusals}");
    let text = command(&dir, &["refusals"]);
    let (observed, enforced) = text.split_once("\nRefused:").unwrap();
    assert!(observed.contains("would have refused") && !observed.contains("FN001"));
    assert!(enforced.contains("FN001") && !enforced.contains("FN002"));

    // Once `policy = "require"` is installed, it applies at once. A client that has already
    // presented a ticket can still write.
    install(&require).await;
    new.run(WRITE).await;
    for write in [WRITE, rows] {
        assert!(old.refusal(write).await.code.starts_with("FN"));
    }
    serving.abort();
}
