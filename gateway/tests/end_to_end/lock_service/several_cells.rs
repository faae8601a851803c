//! A gateway whose locks belong to two cells: which tickets count, and how high tokens may be.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use gateway_core::lock_service::{Cell, LockdCell};
use gateway_fixtures::cell::{self, bind, client_of};
use gateway_fixtures::http::call;
use gateway_fixtures::store_settings;
use lockd::dev::DevCell;
use lockd_client::{ClientConfig, LockGuard};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::rights::{LockRights, Rights};
use lockd_protocol::roles::Role;
use lockd_protocol::types::LockName;
use lockd_testbed::cell::in_process;
use lockd_testbed::process::Process;

async fn acquire(config: &Path, lock: &str) -> LockGuard {
    cell::acquire(&client_of(config).await, lock).await
}

/// Changes a client configuration so that lock names that begin with `billing/` belong to the other
/// cell.
fn give(config: &Path, other: &Path) {
    let text = fs::read_to_string(config).unwrap();
    let table = format!("\n[[prefix]]\nnames = \"billing/\"\nclient_config = {other:?}\n");
    fs::write(config, text + &table).unwrap();
}

/// Writes the configuration of a gateway with an embedded store.
fn configure(dir: &Path, home: &DevCell) -> PathBuf {
    let settings = store_settings().with_cell(&home.gateway_config());
    settings.write(dir)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ticket_must_come_from_its_locks_cell() {
    let (home, billing) = (in_process(None).unwrap(), in_process(None).unwrap());
    give(&home.gateway_config(), &billing.gateway_config());
    let dir = tempfile::tempdir().unwrap();
    let gateway = bind(&configure(dir.path(), &home)).await;
    let put = async |holder: &LockGuard| {
        let path = format!("/kv/{}", holder.name().as_str());
        call(gateway.address, "PUT", &path, Some(&holder.tickets()), "hi").await
    };

    // This client knows only the first cell, so it gets a lock there that is also held in the
    // second cell.
    let stray = acquire(&home.client_config(), "billing/1").await;
    let holder = acquire(&billing.client_config(), "billing/1").await;
    let refused = put(&stray).await.body;
    assert!(refused.contains("FN003"), "{refused}");
    assert!(refused.contains("client.toml"), "{refused}");
    assert_eq!(put(&holder).await.status, 204);
    let order = acquire(&home.client_config(), "orders/1").await;
    assert_eq!(put(&order).await.status, 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drawn_token_is_above_those_of_all_cells() {
    let (home, billing) = (in_process(None).unwrap(), in_process(None).unwrap());
    give(&home.gateway_config(), &billing.gateway_config());
    let mut newest = acquire(&home.client_config(), "orders/1").await.token();
    for _ in 0..5 {
        let guard = acquire(&billing.client_config(), "billing/1").await;
        newest = newest.max(guard.token());
        guard.release().await.unwrap();
    }
    let cells = LockdCell::new(home.gateway_config());
    assert!(cells.draw().await.unwrap() > newest);
    let active = LockName::new("gateway/active").unwrap();
    assert!(cells.hold(&active).await.unwrap().token() > newest);
    let held = acquire(&billing.client_config(), "billing/1").await;
    assert!(cells.grants(held.name(), held.token()).await.unwrap());

    // The first cell's locks work without the second cell, whose tokens may be arbitrarily high.
    drop(billing);
    assert!(cells.draw().await.unwrap() > newest);
    let order = acquire(&home.client_config(), "orders/2").await;
    assert!(cells.grants(order.name(), order.token()).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limited_gateway_tells_held_ended_and_foreign_permits_apart() {
    let (home, billing) = (in_process(None).unwrap(), in_process(None).unwrap());
    let config = billing.client_config();
    let rights = Rights {
        read: LockRights::parse(&["billing/w".to_owned()]).unwrap(),
        ..Rights::default()
    };
    let (dir, id) = (
        config.ancestors().nth(2).unwrap(),
        ClientConfig::load(&config).unwrap().cell,
    );
    let limited = lockd::identities::add(dir, id, &Role::Client("limited".into()), &rights);
    give(&home.gateway_config(), &limited.unwrap());
    let cells = LockdCell::new(home.gateway_config());
    let confirm = async |lock: &str, token| {
        let lock = LockName::new(lock).unwrap();
        cells.confirm_claim(&VerifiedTicket { lock, token }).await
    };

    let workers = client_of(&config).await.semaphore("billing/w", 2);
    let permit = workers.acquire().acquire().await.unwrap();
    let token = permit.token();
    confirm("billing/w#0", token).await.unwrap();
    permit.release().await.unwrap();
    for (lock, code, is_foreign) in [
        ("billing/w#0", "FN001", false),
        ("orders/w#0", "FN001", true),
        ("billing/hidden#0", "FN004", false),
    ] {
        let refusal = confirm(lock, token).await.unwrap_err();
        let names_cell = refusal.to_string().contains("another cell");
        assert_eq!(
            (refusal.code(), names_cell),
            (code, is_foreign),
            "{refusal}"
        );
    }
}

#[test]
fn unused_gateway_warns_of_a_file_that_leads_to_a_minority() {
    let (home, billing) = (in_process(None).unwrap(), in_process(None).unwrap());
    give(&home.gateway_config(), &billing.gateway_config());
    let nodes = ClientConfig::load(billing.gateway_config()).unwrap().nodes;
    let (all, one) = (format!("{nodes:?}"), format!("{:?}", &nodes[..1]));
    let text = fs::read_to_string(billing.gateway_config()).unwrap();
    fs::write(billing.gateway_config(), text.replace(&all, &one)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut serve = Command::new(env!("CARGO_BIN_EXE_gateway"));
    serve
        .args(["serve", "--config"])
        .arg(configure(dir.path(), &home));
    serve
        .env("RUST_LOG", "warn")
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut gateway = Process::spawn_without_log("gateway", &mut serve).unwrap();
    let mut log =
        std::iter::repeat_with(|| gateway.read_error_line(Duration::from_secs(90)).unwrap());
    let warning = log.find(|line| line.contains("leads to only")).unwrap();
    assert!(warning.contains(&nodes[2]), "{warning}");
}
