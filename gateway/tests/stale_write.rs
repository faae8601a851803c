//! The product's main job, for a plain `cargo test`: three nodes, two clients, and the `gateway`
//! program with its embedded store. This test must need no other program.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use lockd_client::{Background, Client, LockGuard, Wait};
use lockd_server::dev::DevCell;
use lockd_testbed::process::Process;
use tokio::runtime::{Builder, Runtime};

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn the_store_refuses_a_paused_holder_after_its_successor_has_written() {
    let mut cell = DevCell::start(None).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = format!(
        "listen = '127.0.0.1:0'\n[store]\ndata = 'store'\n[cell]\nclient_config = '{}'\n",
        cell.gateway_config().display()
    );
    std::fs::write(dir.path().join("gateway.toml"), config).unwrap();
    let mut serve = Command::new(env!("CARGO_BIN_EXE_gateway"));
    serve.args(["serve", "--config=gateway.toml"]);
    serve.env("RUST_LOG", "error");
    serve.current_dir(&dir).stdout(Stdio::piped());
    let mut gateway = Process::spawn_without_log("the gateway", &mut serve).unwrap();
    let line = gateway.read_line(PATIENCE).unwrap();
    let address = line.strip_prefix("listening on ").unwrap();

    let (paused, _runtime) = acquire_and_pause(&cell);
    request(address, "PUT", &paused, "packed", 204);
    cell.stop_node(1);
    let (successor, _runtime) = acquire_and_pause(&cell);
    assert!(successor.token() > paused.token());
    request(address, "PUT", &successor, "shipped", 204);

    let refusal = request(address, "PUT", &paused, "cancelled", 412);
    assert!(refusal.contains("FN001"), "{refusal}");
    let stored = request(address, "GET", &successor, "", 200);
    assert!(stored.ends_with("shipped"), "{stored}");
}

/// Waits for the lock. Nothing drives the returned runtime, so the lease is not renewed.
fn acquire_and_pause(cell: &DevCell) -> (LockGuard, Runtime) {
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let guard = runtime.block_on(async {
        let builder = Client::builder().config_file(cell.client_config());
        let builder = builder.expect("a configuration").connect_timeout(PATIENCE);
        let builder = builder.background(Background::CallersRuntime);
        let client = builder.connect().await.expect("a session");
        let lock = client.lock("orders/42").wait(Wait::For(PATIENCE));
        lock.await.expect("a grant")
    });
    (guard, runtime)
}

/// Sends a request with the guard's ticket, checks the status, and returns the response.
#[track_caller]
fn request(address: &str, method: &str, guard: &LockGuard, body: &str, status: u16) -> String {
    let (ticket, length) = (guard.tickets(), body.len());
    let request = format!(
        "{method} /kv/orders/42 HTTP/1.1\r\nHost: store\r\nConnection: close\r\n\
         Fencing-Token: {ticket}\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    assert!(
        response.starts_with(&format!("HTTP/1.1 {status} ")),
        "{response}"
    );
    response
}
