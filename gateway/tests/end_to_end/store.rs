//! The embedded store over HTTP, as a client sees it.

mod upgrading;

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use gateway_core::config::Policy;
use gateway_core::lock_service::StaticCell;
use gateway_core::rules::{KeyRules, LockPattern};
use gateway_core::store::engine::Store;
use gateway_core::store::http::{Service, serve};
use gateway_core::store::sweeping::Sweeping;
use gateway_core::telemetry::Telemetry;
use gateway_fixtures::{
    granted, in_time, start_with, store_settings, sweeping, ticket, until, verifier,
    write_client_config,
};
use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

struct Server {
    addr: SocketAddr,
    _dir: TempDir,
}

async fn start(rules: KeyRules) -> Server {
    start_sweeping(rules, sweeping(StaticCell::default(), None)).await
}

async fn start_sweeping(rules: KeyRules, sweeping: Sweeping) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let service = Service {
        store,
        tickets: verifier().into(),
        sweeping,
        rules,
        tls: None,
        connections: 100,
        handshake_timeout: Duration::from_secs(5),
        telemetry: Telemetry::new("store", Policy::Require, []),
    };
    tokio::spawn(serve(listener, Arc::new(service)));
    Server { addr, _dir: dir }
}

/// Sends a request, and returns the status and the whole response.
async fn send(server: &Server, request: String) -> (u16, String) {
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let read = stream.read_to_end(&mut answer);
    tokio::time::timeout(Duration::from_secs(30), read)
        .await
        .unwrap()
        .unwrap();
    let answer = String::from_utf8(answer).unwrap();
    let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
    (status, answer)
}

async fn call(
    server: &Server,
    method: &str,
    path: &str,
    ticket: Option<&str>,
    body: &str,
) -> (u16, String) {
    let ticket = ticket
        .map(|t| format!("Fencing-Token: {t}\r\n"))
        .unwrap_or_default();
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: s\r\nConnection: close\r\n{ticket}\
         Content-Length: {length}\r\n\r\n{body}"
    );
    send(server, request).await
}

#[tokio::test]
async fn a_paused_holder_cannot_overwrite_its_successor() {
    let server = start(KeyRules::Path).await;
    let (a, b) = (ticket("orders/42", 33), ticket("orders/42", 34));
    let (status, _) = call(&server, "PUT", "/kv/orders/42", Some(&a), "from A").await;
    assert_eq!(status, 204);
    let (status, _) = call(&server, "PUT", "/kv/orders/42", Some(&b), "from B").await;
    assert_eq!(status, 204);
    let (status, answer) = call(&server, "PUT", "/kv/orders/42", Some(&a), "late").await;
    assert_eq!(status, 412, "{answer}");
    for part in [
        "application/problem+json",
        "\"code\":\"FN001\"",
        "\"lock\":\"orders/42\"",
        "\"token_shown\":\"33\"",
        "\"token_needed\":\"34\"",
        "\"status\":412",
        "\"type\":\"urn:lockd:fence:stale\"",
    ] {
        assert!(answer.contains(part), "{part} is not in {answer}");
    }
    let (status, answer) = call(&server, "GET", "/kv/orders/42", None, "").await;
    assert!(status == 200 && answer.ends_with("from B"), "{answer}");
    let (_, answer) = call(&server, "GET", "/fences", None, "").await;
    assert!(
        answer.contains(r#"{"lock":"orders/42","token":"34"}"#),
        "{answer}"
    );
}

#[tokio::test]
async fn tickets_of_swept_marks_stay_refused() {
    let cell = granted(&[("held", 2), ("unseen", 3)], 9);
    let often = sweeping(cell, Some(Duration::from_millis(100)));
    let server = start_sweeping(KeyRules::Path, often).await;
    let status = async |method, lock: &str, token| {
        let (path, ticket) = (format!("/kv/{lock}"), ticket(lock, token));
        call(&server, method, &path, Some(&ticket), "").await.0
    };
    for (lock, token) in [("held", 2), ("ended", 7), ("newest", 9)] {
        assert_eq!(status("PUT", lock, token).await, 204);
    }
    let fences = async || call(&server, "GET", "/fences", None, "").await.1;
    until(async || !fences().await.contains("ended")).await;
    assert!(fences().await.contains(r#""highest":"9""#));
    for method in ["PUT", "GET", "DELETE"] {
        assert_eq!(status(method, "ended", 5).await, 412, "{method}");
    }
    // The store accepts old tickets that are still granted, whether or not it has seen them before.
    for (lock, token) in [("held", 2), ("unseen", 3), ("ended", 10)] {
        assert_eq!(status("PUT", lock, token).await, 204, "{lock}");
    }
}

#[tokio::test]
async fn a_read_with_a_ticket_shuts_the_older_holder_out() {
    let server = start(KeyRules::Path).await;
    let (a, b) = (ticket("k", 1), ticket("k", 2));
    call(&server, "PUT", "/kv/k", Some(&a), "1").await;
    let (status, _) = call(&server, "GET", "/kv/k", Some(&b), "").await;
    assert_eq!(status, 200);
    assert_eq!(call(&server, "PUT", "/kv/k", Some(&a), "late").await.0, 412);
    assert_eq!(call(&server, "GET", "/kv/k", Some(&a), "").await.0, 412);
    assert_eq!(call(&server, "DELETE", "/kv/k", Some(&a), "").await.0, 412);
    assert_eq!(call(&server, "DELETE", "/kv/k", Some(&b), "").await.0, 204);
    assert_eq!(call(&server, "GET", "/kv/k", None, "").await.0, 404);
}

#[tokio::test]
async fn writes_need_a_genuine_ticket_that_covers_the_key() {
    let orders = LockPattern::parse("orders/%").unwrap();
    let server = start(KeyRules::Prefixes(vec![("orders/".into(), orders)])).await;
    let (status, answer) = call(&server, "PUT", "/kv/orders/1", None, "x").await;
    assert!(status == 428 && answer.contains("FN002"), "{answer}");
    assert!(answer.contains("and has none"), "{answer}");
    let other = ticket("stock/1", 9);
    let (status, answer) = call(&server, "PUT", "/kv/orders/1", Some(&other), "x").await;
    assert!(status == 428 && answer.contains("orders/%"), "{answer}");
    let others = r#"has only tickets of other locks: \"stock/1\""#;
    assert!(answer.contains(others), "{answer}");
    let (status, answer) = call(&server, "PUT", "/kv/orders/1", Some("lk1.xyz"), "x").await;
    assert!(status == 403 && answer.contains("FN003"), "{answer}");
    let good = ticket("orders/7", 9);
    assert_eq!(
        call(&server, "PUT", "/kv/orders/1", Some(&good), "x")
            .await
            .0,
        204
    );
    assert_eq!(
        call(&server, "PUT", "/kv/stock/1", Some(&other), "x")
            .await
            .0,
        428
    );
    let both = format!("{} {}", ticket("stock/1", 10), ticket("orders/7", 11));
    assert_eq!(
        call(&server, "PUT", "/kv/orders/1", Some(&both), "x")
            .await
            .0,
        204
    );
}

#[tokio::test]
async fn the_store_survives_malformed_requests() {
    let server = start(KeyRules::Path).await;
    let good = ticket("k", 1);
    let long = format!("/kv/{}", "x".repeat(600));
    assert_eq!(call(&server, "PUT", &long, Some(&good), "x").await.0, 400);
    assert_eq!(
        call(&server, "PUT", "/kv/%ff", Some(&good), "x").await.0,
        400
    );
    assert_eq!(
        call(&server, "PUT", "/kv/%zz", Some(&good), "x").await.0,
        400
    );
    assert_eq!(call(&server, "PUT", "/kv/", Some(&good), "x").await.0, 400);
    assert_eq!(
        call(&server, "POST", "/kv/k", Some(&good), "x").await.0,
        405
    );
    assert_eq!(call(&server, "GET", "/nothing", None, "").await.0, 404);
    let bomb = format!(
        "PUT /kv/k HTTP/1.1\r\nHost: s\r\nConnection: close\r\nFencing-Token: {good}\r\n\
         Content-Length: 99999999999\r\n\r\nx"
    );
    assert_eq!(send(&server, bomb).await.0, 413);
    let headers = format!("GET /kv/k HTTP/1.1\r\nA: {}\r\n\r\n", "x".repeat(100_000));
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    // Ignore write errors: the server may close the connection before it has read all the headers.
    let _ = stream.write_all(headers.as_bytes()).await;
    drop(stream);
    assert_eq!(
        call(&server, "PUT", "/kv/k", Some(&good), "fine").await.0,
        204
    );
}

#[tokio::test]
async fn the_store_recovers_from_a_disk_error() {
    let dir = tempfile::tempdir().unwrap();
    write_client_config(&dir.path().join("client.toml"));
    let config = store_settings().write(&dir);
    // Ignoring SIGXFSZ makes a write beyond the limit fail, as on a full disk, instead of killing
    // the process.
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; exec \"$0\" serve --config \"$1\""]);
    command.arg(env!("CARGO_BIN_EXE_gateway")).arg(&config);
    command.stderr(Stdio::null());
    let gateway = start_with(command);
    let usual = getrlimit(Resource::Fsize);
    let files_end_at = |bytes: Option<u64>| {
        let limit = Rlimit {
            current: bytes,
            maximum: usual.maximum,
        };
        prlimit(Some(gateway.pid()), Resource::Fsize, limit).unwrap();
    };
    let file = dir.path().join("store/store.redb");
    let server = Server {
        addr: gateway.address,
        _dir: dir,
    };
    let (old, held) = (ticket("k", 4), ticket("k", 5));
    let put = async |key: &str, value: &str| call(&server, "PUT", key, Some(&held), value).await;
    assert_eq!(put("/kv/k", "first").await.0, 204);

    // Limit the database file to its current size. Writes that fit into it still succeed.
    files_end_at(Some(std::fs::metadata(file).unwrap().len()));
    let large = "x".repeat(1024 * 1024);
    let mut count = 0;
    let (status, answer) = in_time(async {
        loop {
            count += 1;
            let answered = put(&format!("/kv/k/{count}"), &large).await;
            if answered.0 != 204 {
                break answered;
            }
        }
    })
    .await;
    until(async || put("/kv/k", "second").await.0 == 204).await;
    assert!(
        status == 500 && answer.contains("nothing was done"),
        "{answer}"
    );

    // With a file size limit of zero, the store cannot write at all, not even to reopen its
    // database.
    files_end_at(Some(0));
    let (status, answer) = put("/kv/k", "third").await;
    assert!(status == 500 && answer.contains("is not known"), "{answer}");
    let (status, answer) = put("/kv/k", "third").await;
    assert!(
        status == 500 && answer.contains("nothing was done"),
        "{answer}"
    );

    files_end_at(usual.current);
    until(async || put("/kv/k", "fourth").await.0 == 204).await;
    let (_, answer) = call(&server, "GET", "/kv/k", None, "").await;
    assert!(answer.ends_with("fourth"), "{answer}");
    let late = call(&server, "PUT", "/kv/k", Some(&old), "late").await;
    assert_eq!(late.0, 412, "{}", late.1);
}

#[test]
fn a_file_of_zero_length_becomes_a_store_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let (config, log) = (store_settings().write(&dir), dir.path().join("log"));
    write_client_config(&dir.path().join("client.toml"));
    let warns = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
        command.args(["serve", "--config"]).arg(&config);
        command.stderr(std::fs::File::create(&log).unwrap());
        let mut gateway = start_with(command);
        gateway.signal(rustix::process::Signal::TERM);
        assert_eq!(gateway.wait(), Some(0));
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("zero length")
    };
    assert!(!warns(), "a new store");
    std::fs::write(dir.path().join("store/store.redb"), "").unwrap();
    assert!(warns());
    assert!(!warns(), "an existing store");
}
