//! Gateways that are restarted, or reload their configuration, while clients are active.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use gateway_fixtures::raw::query;
use gateway_fixtures::redis::{ROOT, RedisBed};
use gateway_fixtures::{
    Bed, Database, Fixture, Watched, http, in_time, mysql, present, refused, run_gateway,
    start_with, store_settings, ticket, try_connect, until,
};
use lockd_runtime::status_socket::{self, Answer};
use mysql_async::prelude::Queryable;
use rustix::process::Signal;

const WRITE: &str = "update orders set v = 'old' where id = 1";

#[tokio::test]
async fn a_reload_applies_only_to_new_sessions() {
    let bed = Bed::new().await;
    let gateway = Watched::start(bed.settings()).await;
    let mut before = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let said = before
        .outcome(&[query("begin"), query(WRITE)].concat(), 2)
        .await;
    assert_eq!(said, ["done BEGIN", "done UPDATE 1"]);
    let superuser = bed.url("postgres", gateway.address);
    assert_eq!(refused(try_connect(&superuser).await).0, "28000");

    let changed = bed.settings().with_server("allow_superusers = true");
    // A rule for a missing table is refused, and the configuration stays unchanged.
    gateway.reload(changed.clone().with_guard("public.nothing", "orders/%"));
    assert_eq!(refused(try_connect(&superuser).await).0, "28000");
    gateway.reload(changed);
    until(async || try_connect(&superuser).await.is_ok()).await;
    let said = before.outcome(&query("commit"), 1).await;
    assert_eq!(said, ["done COMMIT"]);
    assert_eq!(bed.value("orders").await, "old");
    // A session from before the reload is still shut out when a newer token is admitted.
    let _after = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    before
        .try_send(&query("update orders set v = 'late' where id = 1"))
        .await;
    assert_eq!(before.until(1).await.last().unwrap(), "closed");
    assert_eq!(bed.value("orders").await, "old");
}

#[tokio::test]
async fn sessions_end_when_a_reload_changes_the_database() {
    let (bed, other) = (Bed::new().await, Bed::new().await);
    let gateway = Watched::start(bed.settings()).await;
    let mut oldest = bed.raw(gateway.address).await;
    // The open session survives the first change of the configuration, but not the second.
    gateway.reload(bed.settings().with_server("allow_superusers = true"));
    until(async || bed.log_in("postgres", gateway.address).await.is_ok()).await;
    let said = oldest.outcome(&query("select 1"), 1).await;
    assert_eq!(said, ["done SELECT 1"]);
    gateway.reload(other.settings().with_server("allow_superusers = true"));
    let said = oldest.until(1).await;
    assert!(said[0].starts_with("error 57P01"), "{said:?}");
}

#[tokio::test]
async fn a_store_reload_names_settings_needing_a_restart() {
    let settings = |data: &str, lock: &str| {
        let settings = store_settings().with("log_format = 'json'\nconnections = 1");
        let rule = format!("guard = [{{ key = 'k', lock = '{lock}' }}]");
        settings.set("store.data", data).with(&rule)
    };
    let gateway = Watched::start(settings("data", "old")).await;
    let put = async |lock, token| {
        let ticket = ticket(lock, token);
        let reply = http::try_call(gateway.address, "PUT", "/kv/k", Some(&ticket), "x");
        reply.await.map_or(0, |reply| reply.status)
    };
    let is_logged = async |words: &str| {
        let has = |line: &str| {
            let line = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
            line["message"]
                .as_str()
                .is_some_and(|it| it.contains(words))
        };
        until(async || gateway.log().lines().any(has)).await;
    };
    assert_eq!(put("old", 5).await, 204);

    gateway.reload(settings("elsewhere", "new"));
    is_logged("`store.data` has changed, so").await;
    assert_eq!(put("old", 5).await, 204);

    // A changed guard rule needs a restart, because a write under the old rule may still be in
    // flight.
    gateway.reload(settings("data", "new"));
    is_logged("`[[guard]]` has changed, so").await;
    assert_eq!(put("new", 7).await, 428);

    gateway.reload(settings("data", "old").with("connections = 2\nthreads = 2"));
    is_logged("threads has changed: restart").await;
    until(async || put("old", 7).await == 204).await;
    // Keep an idle connection open. Under the old limit of one connection, the next request would
    // not be served.
    let _idle = http::Raw::connect(gateway.address).await;
    assert_eq!(put("old", 6).await, 412);

    // The drain request is logged although the log level is `warn`.
    run_gateway(&["drain", "--timeout", "0s"], &gateway.file());
    is_logged("asked the gateway to accept no new clients").await;
}

#[tokio::test]
async fn other_ticket_keys_count_for_open_sessions_too() {
    let bed = Bed::new().await;
    let gateway = bed.gateway_process();
    let mut session = bed.raw(gateway.address).await;
    let file = bed.dir.path().join("client.toml");
    let keys = std::fs::read_to_string(&file).unwrap();
    let (other, _) = keys.split_once("ticket_keys").unwrap();
    let other = format!("{other}ticket_keys = [\"{}\"]\n", "0f".repeat(32));
    for (keys, wanted) in [(other, "FN003"), (keys, "done SET")] {
        std::fs::write(&file, keys).unwrap();
        gateway.signal(Signal::HUP);
        let transaction = ["begin", &present(&[("orders/1", 5)]), "rollback"]
            .map(query)
            .concat();
        until(async || session.outcome(&transaction, 3).await[1].starts_with(wanted)).await;
    }
}

#[tokio::test]
async fn a_systemd_restart_loses_no_client_or_transaction() {
    let bed = Bed::new().await;
    let settings = bed.settings().with("metrics = 'unix:metrics'");
    let file = settings.write(&bed.dir);
    // Bind a dual-stack socket, as systemd does for `ListenStream=6543`. Fall back to IPv4, because
    // not every machine has IPv6.
    let socket = TcpListener::bind("[::]:0").or_else(|_| TcpListener::bind("127.0.0.1:0"));
    let socket = socket.unwrap();
    let start = || {
        // Pass the socket as systemd does: descriptor 3, for this process only.
        let script = "exec 3<&0 </dev/null; LISTEN_FDS=1 LISTEN_PID=$$ exec \"$@\"";
        let mut command = Command::new("sh");
        command.args(["-c", script, "sh", env!("CARGO_BIN_EXE_gateway"), "serve"]);
        command.arg("--config").arg(&file);
        command.stdin(Stdio::from(OwnedFd::from(socket.try_clone().unwrap())));
        start_with(command)
    };
    let mut first = start();
    assert_eq!(first.address, socket.local_addr().unwrap());
    let url = bed.url("app", first.address);
    let mut idle = bed.raw(first.address).await;
    let mut busy = bed.raw_holder(first.address, &[("orders/1", 5)]).await;
    busy.outcome(&[query("begin"), query(WRITE)].concat(), 2)
        .await;
    first.signal(Signal::TERM);
    let said = idle.until(1).await;
    assert!(said[0].starts_with("error 57P01"), "{said:?}");
    // This client waits at the socket until a gateway serves again.
    let (database, address) = (bed.database.clone(), first.address);
    let waiting = tokio::spawn(async move {
        let parameters = [("user", "app"), ("database", database.as_str())];
        gateway_fixtures::raw::Raw::connect(address, &parameters).await
    });
    let said = busy.outcome(&query("commit"), 1).await;
    assert_eq!(said, ["done COMMIT"]);
    assert_eq!(first.wait(), Some(0));
    let _second = start();
    let mut session = waiting.await.unwrap();
    let said = session.outcome(&query("select 1"), 1).await;
    assert_eq!(said, ["done SELECT 1"]);
    assert_eq!(bed.value("orders").await, "old");

    // A drained gateway refuses clients, although systemd keeps the socket open.
    assert_eq!(run_gateway(&["drain", "--timeout", "0s"], &file).0, Some(1));
    until(async || try_connect(&url).await.is_err()).await;
    if cfg!(target_os = "linux") {
        let is_draining = |it| matches!(it, Answer::Status(it) if it.reason == "it is draining");
        until(async || status_socket::ask(address).await.is_some_and(is_draining)).await;
    }
    let said = session.outcome(&query("select 1"), 1).await;
    assert_eq!(said, ["done SELECT 1"]);
}

#[tokio::test]
async fn mysql_transactions_end_before_their_gateway_does() {
    let bed = Fixture::new(Database::Mysql).await;
    let mut gateway = bed.gateway_process();
    let mut idle = mysql::connect(&bed.url("app", gateway.address)).await;
    let mut busy = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    busy.run_all(&["begin", WRITE]).await;
    gateway.signal(Signal::TERM);
    // This session pings continuously, so it is never idle for long. The stopping gateway must end
    // it anyway.
    in_time(async { while idle.ping().await.is_ok() {} }).await;
    busy.run("commit").await;
    assert_eq!(gateway.wait(), Some(0));
    assert_eq!(bed.value("orders").await, "old");
}

#[tokio::test]
async fn redis_transactions_end_before_their_gateway_does() {
    let bed = RedisBed::new().await;
    let mut gateway = Watched::start(bed.settings()).await;
    let mut idle = bed.app(gateway.address).await;
    let mut busy = bed.app(gateway.address).await;
    assert_eq!(busy.ask(&["MULTI"]).await, "+OK");
    assert_eq!(busy.ask(&["GET", "orders:1"]).await, "+QUEUED");
    gateway.signal(Signal::TERM);
    while idle.receive().await {}
    assert_eq!(busy.ask(&["EXEC"]).await, "[nil]");
    assert_eq!(gateway.wait(), Some(0));
}

#[tokio::test]
async fn redis_holders_are_served_after_a_rule_reload() {
    let bed = RedisBed::new().await;
    // Make the first admission through an in-process gateway: it needs a fresh token, and the
    // gateway process has no lock service to get one from.
    let other = bed.gateway().await;
    bed.holder(other.address, &[("stock/1", 1)]).await;
    let gateway = Watched::start(bed.settings()).await;
    let settings = bed.settings_with_invoices();
    let (code, said) = run_gateway(
        &["install", "--admin", ROOT.unwrap()],
        &settings.write(&bed.dir),
    );
    assert_eq!(code, Some(0), "{said}");
    let mut app = bed.app(gateway.address).await;
    let said = app.show(&[("invoices/1", 5)]).await;
    assert!(said.starts_with("-FENCED FN004 "), "{said}");
    gateway.reload(settings);
    while app.receive().await {}
    let mut app = bed.holder(gateway.address, &[("invoices/1", 5)]).await;
    assert_eq!(app.ask(&["SET", "invoice:1", "x"]).await, "+OK");
}
