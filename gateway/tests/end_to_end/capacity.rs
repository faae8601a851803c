//! The limits on open files, on connections and on memory.

mod memory;

use std::fs::File;
use std::path::Path;
use std::process::Command;

use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::{
    GatewayProcess, in_time, start_with, store_settings, until, write_client_config,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Starts a gateway for the embedded store under these flags of `ulimit`.
fn start(dir: &Path, ulimit: &str, connections: i64) -> GatewayProcess {
    write_client_config(&dir.join("client.toml"));
    let settings = store_settings().with("metrics = 'unix:metrics'");
    let script = format!("ulimit {ulimit}; exec \"$0\" serve --config \"$1\"");
    let mut command = Command::new("sh");
    command.args(["-c", &script, env!("CARGO_BIN_EXE_gateway")]);
    command.arg(settings.set("connections", connections).write(dir));
    command.stderr(File::create(dir.join("log")).unwrap());
    start_with(command)
}

/// Opens a connection, and returns it once the gateway has answered a request on it.
async fn served(gateway: &GatewayProcess) -> TcpStream {
    let mut stream = TcpStream::connect(gateway.address).await.unwrap();
    let request = b"GET /kv/k HTTP/1.1\r\nHost: s\r\n\r\n";
    stream.write_all(request).await.unwrap();
    in_time(stream.read_u8()).await.unwrap();
    stream
}

async fn value(dir: &Path, name: &str) -> f64 {
    let name = format!("lockd_gateway_{name}{{");
    metric(&get(dir, "/metrics").await, &name, "")
}

fn log(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("log")).unwrap()
}

#[tokio::test]
async fn a_low_soft_limit_on_open_files_is_raised() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = start(dir.path(), "-Sn 64", 200);
    let mut clients = Vec::new();
    for _ in 0..100 {
        clients.push(served(&gateway).await);
    }
    assert_eq!(value(dir.path(), "connections_max").await, 200.0);
    assert!(!log(dir.path()).contains("open files"));
}

#[tokio::test]
async fn a_low_hard_limit_on_open_files_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let _gateway = start(dir.path(), "-n 100", 200);
    assert_eq!(value(dir.path(), "connections_max").await, 36.0);
    let log = log(dir.path());
    let warning = "100 open files is enough for about 36 clients, and `connections = 200` needs";
    assert!(log.contains(warning), "{log}");
}

#[tokio::test]
async fn the_connection_limit_is_counted_each_time_and_logged_once() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = start(dir.path(), "-Sn 256", 2);
    let reached = async || value(dir.path(), "connection_limit_reached_total").await;
    let _first = served(&gateway).await;
    assert_eq!(reached().await, 0.0);
    for times in [1.0, 2.0] {
        let second = served(&gateway).await;
        assert_eq!(reached().await, times);
        drop(second);
        until(async || value(dir.path(), "connections").await == 1.0).await;
    }
    let log = log(dir.path());
    let warnings = log.matches("the connection limit is reached");
    assert_eq!(warnings.count(), 1, "{log}");
}
