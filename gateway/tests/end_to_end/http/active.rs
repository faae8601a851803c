//! HTTP gateways as processes, with a real lock service and a real nginx. One gateway is active;
//! when it dies, another one takes over and still refuses stale tokens.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use lockd::dev::DevCell;
use lockd_client::{Client, LockGuard, Wait};
use lockd_testbed::Server;
use rustix::process::Signal;

use crate::common::http::{Reply, call, call_until_ready, try_call};
use crate::common::{GatewayProcess, run_gateway, start_gateway, until};

async fn client(config: &Path) -> Client {
    Client::builder()
        .config_file(config)
        .unwrap()
        .connect()
        .await
        .unwrap()
}

async fn acquire(client: &Client, lock: &str) -> LockGuard {
    client.lock(lock).wait(Wait::Try).acquire().await.unwrap()
}

fn presented(guard: &LockGuard) -> String {
    guard.ticket().unwrap().to_string()
}

fn nginx() -> Server {
    lockd_testbed::nginx::start().unwrap_or_else(|error| panic!("{error}"))
}

/// Writes a gateway's configuration file into a directory of its own.
fn config(dir: &Path, name: &str, server: &Server, client_config: &Path) -> std::path::PathBuf {
    let text = format!(
        "listen = \"127.0.0.1:0\"\n\
         [http]\nurl = \"http://127.0.0.1:{}\"\nlock = \"gateways/files\"\nsettle = \"1s\"\n\
         control = \"{name}.sock\"\n\
         [[guard]]\npath = \"/orders/{{id}}\"\nlock = \"orders/{{id}}\"\n\
         [cell]\nclient_config = {:?}\n",
        server.port(),
        client_config
    );
    let file = dir.join(format!("{name}.toml"));
    std::fs::write(&file, text).unwrap();
    file
}

async fn put(gateway: &GatewayProcess, ticket: &str, body: &str) -> Reply {
    call_until_ready(gateway.address, "PUT", "/orders/1", ticket, body).await
}

fn is_done(reply: &Reply) -> bool {
    (200..300).contains(&reply.status)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_takes_over_and_refuses_stale_tokens() {
    let cell = DevCell::start(None).unwrap();
    let server = nginx();
    let dir = tempfile::tempdir().unwrap();
    let client = client(&cell.client_config()).await;
    let holder = acquire(&client, "orders/1").await;
    let before = presented(&holder);
    let file = config(dir.path(), "first", &server, &cell.gateway_config());
    let first = start_gateway(&file);
    // The lock was granted before the gateway became active, so the cell must confirm it.
    let reply = put(&first, &before, "before").await;
    assert!(is_done(&reply), "{reply:?}");
    holder.release().await.unwrap();
    let second = acquire(&client, "orders/1").await;
    assert!(is_done(&put(&first, &presented(&second), "second").await));
    assert_eq!(put(&first, &before, "late").await.status, 412);

    let other_file = config(dir.path(), "second", &server, &cell.gateway_config());
    let other = start_gateway(&other_file);
    let reply = call(
        other.address,
        "PUT",
        "/orders/1",
        Some(&presented(&second)),
        "x",
    )
    .await;
    assert_eq!(reply.status, 503, "{reply:?}");
    assert!(reply.body.contains("not the active one"), "{reply:?}");
    assert!(
        reply.head.to_lowercase().contains("retry-after"),
        "{reply:?}"
    );
    assert_eq!(
        call(other.address, "GET", "/orders/1", None, "").await.body,
        "second"
    );
    let (code, text) = run_gateway(&["fences"], &other_file);
    assert!(
        code == Some(3) && text.contains("not the active one"),
        "{text}"
    );
    let (code, text) = run_gateway(&["fences", "--json"], &file);
    assert!(
        code == Some(0) && text.contains(r#""lock":"orders/1""#),
        "{text}"
    );
    let (code, text) = run_gateway(&["settle", "--lock", "orders/1"], &file);
    assert!(
        code == Some(0) && text.contains("settled 0 writes"),
        "{text}"
    );

    // The first gateway admits a newer holder, whom the second gateway has never seen.
    second.release().await.unwrap();
    let third = acquire(&client, "orders/1").await;
    assert!(is_done(&put(&first, &presented(&third), "third").await));
    first.signal(Signal::KILL);
    let reply = put(&other, &before, "late").await;
    assert!(
        reply.status == 412 && reply.body.contains("does not grant any more"),
        "{reply:?}"
    );
    let reply = put(&other, &presented(&third), "third again").await;
    assert!(is_done(&reply), "{reply:?}");
    assert_eq!(
        std::fs::read_to_string(lockd_testbed::nginx::files(&server).join("orders/1")).unwrap(),
        "third again"
    );
    third.release().await.unwrap();
    let fourth = acquire(&client, "orders/1").await;
    assert!(is_done(&put(&other, &presented(&fourth), "fourth").await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_gateway_leaves_the_writes_to_the_next_one() {
    let cell = DevCell::start(None).unwrap();
    let server = nginx();
    let dir = tempfile::tempdir().unwrap();
    let client = client(&cell.client_config()).await;
    let holder = acquire(&client, "orders/1").await;
    let ticket = presented(&holder);
    let file = config(dir.path(), "first", &server, &cell.gateway_config());
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("metrics = \"unix:metrics\"\n{text}")).unwrap();
    let mut first = start_gateway(&file);
    assert!(is_done(&put(&first, &ticket, "first").await));
    let other = config(dir.path(), "second", &server, &cell.gateway_config());
    let other = start_gateway(&other);
    // Keep an idle client connection to the first gateway open.
    let _idle = std::net::TcpStream::connect(first.address).unwrap();
    assert_eq!(run_gateway(&["drain"], &file).0, Some(0));
    assert!(is_done(&put(&other, &ticket, "second").await));
    first.signal(Signal::TERM);
    assert_eq!(first.wait(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_keeps_the_active_role_and_the_order() {
    let cell = DevCell::start(None).unwrap();
    let server = nginx();
    let dir = tempfile::tempdir().unwrap();
    let client = client(&cell.client_config()).await;
    let file = config(dir.path(), "first", &server, &cell.gateway_config());
    let gateway = start_gateway(&file);
    let old = acquire(&client, "orders/1").await;
    let late = presented(&old);
    assert!(is_done(&put(&gateway, &late, "old").await));
    old.release().await.unwrap();
    let holder = acquire(&client, "orders/1").await;
    assert!(is_done(&put(&gateway, &presented(&holder), "new").await));
    let current = presented(&holder);
    let write = async |ticket| call(gateway.address, "PUT", "/orders/1", Some(ticket), "x").await;

    let text = std::fs::read_to_string(&file).unwrap();
    let strict = text.replace("[http]\n", "[http]\npreconditions = \"required\"\n");
    for (text, is_taken) in [(strict, false), (text, true)] {
        std::fs::write(&file, text).unwrap();
        gateway.signal(Signal::HUP);
        until(async || {
            let reply = try_call(gateway.address, "PUT", "/orders/1", Some(&current), "x").await;
            reply.is_some_and(|reply| {
                // A gateway that had become active again would respond with 503 until `settle` has
                // passed.
                assert_ne!(reply.status, 503);
                is_done(&reply) == is_taken
            })
        })
        .await;
    }
    assert_eq!(write(&late).await.status, 412);
    assert_eq!(run_gateway(&["fences"], &file).0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_gateway_resumes_as_a_standby() {
    let cell = DevCell::start(None).unwrap();
    let server = nginx();
    let dir = tempfile::tempdir().unwrap();
    let client = client(&cell.client_config()).await;
    let old = acquire(&client, "orders/1").await;
    let first = start_gateway(&config(
        dir.path(),
        "first",
        &server,
        &cell.gateway_config(),
    ));
    assert!(is_done(&put(&first, &presented(&old), "old").await));
    let second = start_gateway(&config(
        dir.path(),
        "second",
        &server,
        &cell.gateway_config(),
    ));
    first.signal(Signal::STOP);
    // This request reaches the first gateway only when it resumes.
    let (address, ticket) = (first.address, presented(&old));
    let late =
        tokio::spawn(async move { call(address, "PUT", "/orders/1", Some(&ticket), "late").await });
    old.release().await.unwrap();
    let new = acquire(&client, "orders/1").await;
    assert!(is_done(&put(&second, &presented(&new), "new").await));
    first.signal(Signal::CONT);
    let reply = late.await.unwrap();
    assert_eq!(reply.status, 503, "{reply:?}");
    assert_eq!(
        std::fs::read_to_string(lockd_testbed::nginx::files(&server).join("orders/1")).unwrap(),
        "new"
    );
    assert_eq!(
        put(&second, &presented(&new), "new again").await.status,
        204
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_report_assumptions_and_errors() {
    let server = nginx();
    let dir = tempfile::tempdir().unwrap();
    crate::common::write_client_config(&dir.path().join("client.toml"));
    let file = config(dir.path(), "one", &server, Path::new("client.toml"));
    let (code, text) = run_gateway(&["check"], &file);
    assert_eq!(code, Some(0), "{text}");
    for part in [
        "compares no tokens",
        "you vouch that no write takes effect 1s",
        "1 guard rule\n",
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    let (code, text) = run_gateway(&["fences"], &file);
    assert!(
        code == Some(3) && text.contains("check that the gateway is running"),
        "{text}"
    );
    assert_eq!(run_gateway(&["install"], &file).0, Some(2));
    let of_nobody = std::fs::read_to_string(&file)
        .unwrap()
        .replace(&format!(":{}\"", server.port()), ":1\"");
    std::fs::write(&file, of_nobody).unwrap();
    for command in ["check", "serve"] {
        let (code, text) = run_gateway(&[command], &file);
        assert!(code == Some(3) && text.contains("cannot connect"), "{text}");
    }
    let without = std::fs::read_to_string(&file)
        .unwrap()
        .replace("control =", "#");
    std::fs::write(&file, without).unwrap();
    let (code, text) = run_gateway(&["settle"], &file);
    assert!(code == Some(2) && text.contains("http.control"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_guards_an_existing_http_server() {
    let server = nginx();
    let mut dev = Command::new(env!("CARGO_BIN_EXE_gateway"))
        .args(["dev", "--listen", "127.0.0.1:0", "--guard", "/notes=notes"])
        .args(["--http", &format!("http://127.0.0.1:{}", server.port())])
        .env("RUST_LOG", "warn")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    let mut lines = lines.map(Result::unwrap);
    let first = lines.next().unwrap();
    let mut words = first.split_whitespace();
    let config = words.find(|word| word.ends_with("client.toml")).unwrap();
    let address: SocketAddr = {
        let line = lines.next().unwrap();
        line.strip_prefix("listening on ").unwrap().parse().unwrap()
    };
    let client = client(Path::new(config)).await;
    let guard = acquire(&client, "notes").await;
    assert_eq!(
        call(address, "PUT", "/notes/1", None, "hi").await.status,
        428
    );
    let reply = call_until_ready(address, "PUT", "/notes/1", &presented(&guard), "hi").await;
    assert_eq!(reply.status, 201, "{reply:?}");
    assert_eq!(call(address, "GET", "/notes/1", None, "").await.body, "hi");
    let pid = rustix::process::Pid::from_child(&dev);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(dev.wait().unwrap().code(), Some(0));
}
