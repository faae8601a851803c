//! HTTP gateways as processes, with a real lock service and a real nginx. One gateway is active;
//! when it dies, another one takes over and still refuses stale tokens.

use std::path::PathBuf;

use gateway_fixtures::cell::{Dev, acquire, start_cell};
use gateway_fixtures::http::{Reply, call, call_until_ready, files_settings, try_call};
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{GatewayProcess, run_gateway, start_gateway, until};
use lockd::dev::DevCell;
use lockd_client::{Client, LockGuard};
use lockd_testbed::{Server, nginx};
use rustix::process::Signal;
use tempfile::TempDir;

/// A cell and nginx, and a directory for the gateways between them.
struct Files {
    client: Client,
    cell: DevCell,
    server: Server,
    dir: TempDir,
}

impl Files {
    async fn start() -> Files {
        let (cell, client) = start_cell().await;
        let (server, dir) = (nginx::start().unwrap(), tempfile::tempdir().unwrap());
        Files {
            client,
            cell,
            server,
            dir,
        }
    }

    /// Writes the configuration of the gateway with this name, with further settings.
    fn config(&self, name: &str, more: &str) -> PathBuf {
        let settings = files_settings(&self.server, name, "1s").with(more);
        let text = settings.with_cell(&self.cell.gateway_config()).to_string();
        let file = self.dir.path().join(format!("{name}.toml"));
        std::fs::write(&file, text).unwrap();
        file
    }

    async fn acquire(&self) -> LockGuard {
        acquire(&self.client, "orders/1").await
    }

    fn stored(&self) -> String {
        std::fs::read_to_string(nginx::files(&self.server).join("orders/1")).unwrap()
    }
}

async fn put(gateway: &GatewayProcess, ticket: &str, body: &str) -> Reply {
    call_until_ready(gateway.address, "PUT", "/orders/1", ticket, body).await
}

fn is_done(reply: &Reply) -> bool {
    (200..300).contains(&reply.status)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_takes_over_and_refuses_stale_tokens() {
    let files = Files::start().await;
    let holder = files.acquire().await;
    let before = holder.tickets();
    let file = files.config("first", "");
    let first = start_gateway(&file);
    // The lock was granted before the gateway became active, so the cell must confirm it.
    let reply = put(&first, &before, "before").await;
    assert!(is_done(&reply), "{reply:?}");
    holder.release().await.unwrap();
    let second = files.acquire().await;
    assert!(is_done(&put(&first, &second.tickets(), "second").await));
    assert_eq!(put(&first, &before, "late").await.status, 412);

    let other_file = files.config("second", "");
    let other = start_gateway(&other_file);
    let reply = call(
        other.address,
        "PUT",
        "/orders/1",
        Some(&second.tickets()),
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
    expect_gateway(&["fences"], &other_file, 3, "not the active one");
    let (code, text) = run_gateway(&["fences", "--json"], &file);
    assert!(
        code == Some(0) && text.contains(r#""lock":"orders/1""#),
        "{text}"
    );
    expect_gateway(
        &["settle", "--lock", "orders/1"],
        &file,
        0,
        "settled 0 writes",
    );

    // The first gateway admits a newer holder, whom the second gateway has never seen.
    second.release().await.unwrap();
    let third = files.acquire().await;
    assert!(is_done(&put(&first, &third.tickets(), "third").await));
    first.signal(Signal::KILL);
    let reply = put(&other, &before, "late").await;
    assert!(
        reply.status == 412 && reply.body.contains("does not grant any more"),
        "{reply:?}"
    );
    let reply = put(&other, &third.tickets(), "third again").await;
    assert!(is_done(&reply), "{reply:?}");
    assert_eq!(files.stored(), "third again");
    third.release().await.unwrap();
    let fourth = files.acquire().await;
    assert!(is_done(&put(&other, &fourth.tickets(), "fourth").await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_gateway_leaves_the_writes_to_the_next_one() {
    let files = Files::start().await;
    let holder = files.acquire().await;
    let ticket = holder.tickets();
    let file = files.config("first", "metrics = 'unix:metrics'");
    let mut first = start_gateway(&file);
    assert!(is_done(&put(&first, &ticket, "first").await));
    let other = files.config("second", "");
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
    let files = Files::start().await;
    let file = files.config("first", "");
    let gateway = start_gateway(&file);
    let old = files.acquire().await;
    let late = old.tickets();
    assert!(is_done(&put(&gateway, &late, "old").await));
    old.release().await.unwrap();
    let holder = files.acquire().await;
    assert!(is_done(&put(&gateway, &holder.tickets(), "new").await));
    let current = holder.tickets();
    let write = async |ticket| call(gateway.address, "PUT", "/orders/1", Some(ticket), "x").await;

    for (more, is_taken) in [("http.preconditions = 'required'", false), ("", true)] {
        files.config("first", more);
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
    let files = Files::start().await;
    let old = files.acquire().await;
    let first = start_gateway(&files.config("first", ""));
    assert!(is_done(&put(&first, &old.tickets(), "old").await));
    let second = start_gateway(&files.config("second", ""));
    first.signal(Signal::STOP);
    // This request reaches the first gateway only when it resumes.
    let (address, ticket) = (first.address, old.tickets());
    let late =
        tokio::spawn(async move { call(address, "PUT", "/orders/1", Some(&ticket), "late").await });
    old.release().await.unwrap();
    let new = files.acquire().await;
    assert!(is_done(&put(&second, &new.tickets(), "new").await));
    first.signal(Signal::CONT);
    let reply = late.await.unwrap();
    assert_eq!(reply.status, 503, "{reply:?}");
    assert_eq!(files.stored(), "new");
    assert_eq!(put(&second, &new.tickets(), "new again").await.status, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_report_assumptions_and_errors() {
    let server = nginx::start().unwrap();
    let dir = tempfile::tempdir().unwrap();
    gateway_fixtures::write_client_config(&dir.path().join("client.toml"));
    let settings = files_settings(&server, "one", "1s");
    let file = settings.write(&dir);
    let text = expect_gateway(&["check"], &file, 0, "");
    for part in [
        "compares no tokens",
        "you vouch that no write takes effect 1s",
        "1 guard rule\n",
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    expect_gateway(&["fences"], &file, 3, "check that the gateway is running");
    assert_eq!(run_gateway(&["install"], &file).0, Some(2));
    let nobody = lockd_testbed::free_address().unwrap();
    let settings = settings.set("http.url", format!("http://{nobody}"));
    settings.write(&dir);
    for command in ["check", "serve"] {
        expect_gateway(&[command], &file, 3, "cannot connect");
    }
    settings.without("http.control").write(&dir);
    expect_gateway(&["settle"], &file, 2, "http.control");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_guards_an_existing_http_server() {
    let server = nginx::start().unwrap();
    let url = format!("http://{}", server.address());
    let (dev, client) = Dev::start(&["--guard", "/notes=notes", "--http", &url]).await;
    let address = dev.address;
    let guard = acquire(&client, "notes").await;
    assert_eq!(
        call(address, "PUT", "/notes/1", None, "hi").await.status,
        428
    );
    let reply = call_until_ready(address, "PUT", "/notes/1", &guard.tickets(), "hi").await;
    assert_eq!(reply.status, 201, "{reply:?}");
    assert_eq!(call(address, "GET", "/notes/1", None, "").await.body, "hi");
    assert_eq!(dev.stop(), Some(0));
}
