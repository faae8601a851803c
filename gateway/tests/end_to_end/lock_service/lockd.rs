//! The gateway with a real lockd cell: tickets of real grants, and the queries that are needed
//! after a server has lost its marks.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use gateway::config::{Config, LockService, Upstream};
use gateway::process;
use lockd_client::{Client, LockGuard, Wait};
use lockd_testbed::cell::in_process;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::presenting::connect_to_postgres;
use crate::common::{Bed, login, refused, try_connect};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cell_confirms_tickets_after_marks_are_lost() {
    let cell = in_process(None).unwrap();
    let bed = Bed::new().await;
    let mut config: Config = bed.config();
    config.locks = LockService::Lockd(cell.gateway_config());
    assert!(matches!(config.upstream, Upstream::Postgres(_)));
    let (address, serving) = process::bind(&config).await.unwrap();
    let serving = tokio::spawn(serving);
    let client = client(&cell.client_config()).await;
    let url = bed.url("app", address);
    let holder = async |ticket: &str| connect_to_postgres(&url, ticket).await;

    let first = acquire(&client, "orders/1").await;
    let old = first.tickets();
    let app = holder(&old).await.unwrap();
    app.batch_execute("update orders set v = 'first'")
        .await
        .unwrap();
    drop(app);
    first.release().await.unwrap();
    let second = acquire(&client, "orders/1").await;
    let app = holder(&second.tickets()).await.unwrap();
    assert_eq!(refused(holder(&old).await).0, "FN001");

    // Delete all state that a crash could lose, and the marks as well.
    let forget = "truncate fence.boot, fence.session; delete from fence.hw";
    bed.admin().await.batch_execute(forget).await.unwrap();
    assert_eq!(
        refused(app.batch_execute("update orders set v = 'x'").await).0,
        "FN002"
    );
    assert_eq!(refused(holder(&old).await).0, "FN001");
    let app = holder(&second.tickets()).await.unwrap();
    app.batch_execute("update orders set v = 'second'")
        .await
        .unwrap();
    let third = acquire(&client, "orders/2").await;
    let app = holder(&third.tickets()).await.unwrap();

    // While the cell is down, every admission that needs its confirmation is refused.
    bed.admin().await.batch_execute(forget).await.unwrap();
    let current = second.tickets();
    drop(cell);
    assert_eq!(refused(holder(&current).await).0, "FN004");
    assert_eq!(
        refused(app.batch_execute("update orders set v = 'y'").await).0,
        "FN002"
    );
    serving.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cell_confirms_only_the_logins_whose_tickets_it_would_sign() {
    let cell = in_process(None).unwrap();
    let bed = Bed::new().await;
    let mut config: Config = bed.config();
    config.locks = LockService::Lockd(cell.gateway_config());
    if let Upstream::Postgres(postgres) = &mut config.upstream {
        postgres.fenced_users = vec!["app".into()];
    }
    let (address, serving) = process::bind(&config).await.unwrap();
    let serving = tokio::spawn(serving);
    let client = client(&cell.client_config()).await;
    let log_in = async |lock: &str, guard: &LockGuard| {
        try_connect(&bed.url(&login(&[(lock, guard.token().0)], "app"), &address)).await
    };

    let workers = client.semaphore("orders/w", 2);
    let first = workers.acquire().acquire().await.unwrap();
    let second = workers.acquire().acquire().await.unwrap();
    let holder = log_in("orders/w#0", &first).await.unwrap();
    // The second permit's token is higher, and would shut the first one out under its name.
    for guess in ["orders/w#0", "orders/w#01", "orders/w#2", "orders/w"] {
        assert_eq!(refused(log_in(guess, &second).await).0, "FN001", "{guess}");
    }
    log_in("orders/w#1", &second).await.unwrap();
    let write = "update orders set v = 'valid'";
    holder.batch_execute(write).await.unwrap();

    let shared = client.lock("orders/s").shared().acquire().await.unwrap();
    let (code, text) = refused(log_in("orders/s", &shared).await);
    assert!(code == "FN003" && text.contains("exclusively"), "{text}");

    let held = acquire(&client, "orders/1").await;
    assert_eq!(refused(log_in("orders/1#0", &held).await).0, "FN001");
    let ended = login(&[("orders/1", held.token().0)], "app");
    log_in("orders/1", &held).await.unwrap();
    held.release().await.unwrap();
    let too_late = try_connect(&bed.url(&ended, &address)).await;
    assert_eq!(refused(too_late).0, "FN001");

    drop(cell);
    assert_eq!(refused(log_in("orders/w#0", &first).await).0, "FN004");
    holder.batch_execute(write).await.unwrap();
    serving.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_serves_without_external_services() {
    let mut dev = Command::new(env!("CARGO_BIN_EXE_gateway"))
        .args(["dev", "--listen", "127.0.0.1:0"])
        .env("RUST_LOG", "warn")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let first = lines.next().unwrap();
    let config = first
        .split_whitespace()
        .find(|word| word.ends_with("client.toml"))
        .unwrap();
    let address = lines.next().unwrap();
    let address = address.strip_prefix("listening on ").unwrap().to_owned();
    let client = client(Path::new(config)).await;
    let guard = acquire(&client, "notes").await;
    let request = format!(
        "PUT /kv/notes/1 HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 2\r\n\
         Fencing-Token: {}\r\n\r\nhi",
        guard.ticket().unwrap()
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
    let pid = rustix::process::Pid::from_child(&dev);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(dev.wait().unwrap().code(), Some(0));
}
