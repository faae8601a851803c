//! Tests of a client configured with several cells, each responsible for its own lock names.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd::init::{CellLayout, InitOptions, init};
use lockd_client::{
    AcquireError, Cells, Client, ClientConfig, LockBuilder, LostReason, Wait, WatchError,
};
use lockd_testbed::cell::in_process;
use tempfile::TempDir;

use crate::cli_support::{Process, Said, wait_until, with_config};

/// A session TTL that is long enough for a busy machine, and short enough to wait for its expiry.
const TTL: Duration = Duration::from_secs(5);

/// Adds a table to a `client.toml` that gives these names to the other cell.
fn give(config: &Path, names: &str, other: &Path) {
    let text = fs::read_to_string(config).expect("readable");
    let table = format!("\n[[prefix]]\nnames = {names:?}\nclient_config = {other:?}\n");
    fs::write(config, text + &table).expect("writable");
}

async fn connect(config: &Path) -> Client {
    let client = Client::builder().config_file(config).expect("good");
    let client = client.ttl(TTL).connect_timeout(TTL).connect().await;
    client.expect("connected")
}

async fn refused(lock: LockBuilder) -> String {
    match lock.wait(Wait::Try).acquire().await {
        Err(error @ AcquireError::Invalid { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

fn assert_names_both(text: &str) {
    let both = text.contains("\"billing/\"") && text.contains("all other names");
    assert!(both, "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_one_cell_spares_locks_in_the_other() {
    let home = in_process(None).expect("a cell");
    let mut billing = in_process(None).expect("a cell");
    give(&home.client_config(), "billing/", &billing.client_config());
    let client = connect(&home.client_config()).await;
    let first = client.lock("orders/1").acquire().await.expect("free");
    let invoice = client.lock("billing/1").acquire().await.expect("free");

    let there = connect(&billing.client_config()).await;
    let locks = there.locks("").await.expect("answered");
    let names: Vec<&str> = locks.iter().map(|lock| lock.lock.as_str()).collect();
    assert_eq!(names, ["billing/1"]);
    // Take a lock in the wrong cell, with a client that does not know which name prefixes belong to
    // which cell.
    let stray = there.lock("orders/2").acquire().await.expect("free");
    let locks = client.locks("").await.expect("answered");
    let names: Vec<&str> = locks.iter().map(|lock| lock.lock.as_str()).collect();
    assert_eq!(names, ["billing/1", "orders/1"]);
    let holders = client.who("billing/1").await.expect("answered");
    let session = holders.expect("it is held").holders[0].session;
    assert_eq!(session, invoice.session());

    assert_names_both(&refused(client.all_of(["orders/3", "billing/3"])).await);
    assert_names_both(&refused(client.any_of(["orders/3", "billing/3"])).await);
    let two = client.all_of(["billing/3", "billing/4"]).acquire().await;
    two.expect("of one cell").release().await.expect("held");
    let owned = client.lock("orders/3").owner("worker").acquire().await;
    let owned = owned.expect("free");
    assert_names_both(&refused(client.lock("billing/3").owner("worker")).await);
    owned.release().await.expect("held");
    let owned = client.lock("billing/3").owner("worker").acquire().await;
    owned.expect("free").release().await.expect("held");
    let error = client.watch_prefix("").next().await.expect_err("two cells");
    assert!(matches!(error, WatchError::SeveralCells { .. }), "{error}");
    client.watch_prefix("billing/").next().await.expect("one");

    let read = || Cells::load(home.client_config()).expect("good");
    client.reload_cells(read()).expect("as it was");
    give(&home.client_config(), "more/", &billing.client_config());
    let moved = client.reload_cells(read()).expect_err("names are moved");
    assert!(moved.to_string().contains("started again"), "{moved}");

    drop(stray);
    (0..billing.len()).for_each(|node| billing.stop_node(node));
    assert_eq!(invoice.lost().await, LostReason::LeaseRanOut);
    first.check().expect("its cell goes on");
    // The client's default cell also works for a client that connects only now.
    let late = connect(&home.client_config()).await;
    let order = late.lock("orders/2").acquire().await.expect("free");
    let error = late.lock("billing/2").acquire().await;
    let error = error.expect_err("its cell is down");
    assert!(
        matches!(error, AcquireError::Unavailable { .. }),
        "{error:?}"
    );
    let trouble = late.trouble().expect("it was tried");
    assert!(trouble.contains("the cell of \"billing/\""), "{trouble}");
    order.release().await.expect("still held");
    client.close().await;
    assert_eq!(first.check(), Err(LostReason::Closed));
}

#[test]
fn the_command_line_finds_the_cell_of_each_lock() {
    let home = in_process(None).expect("a cell");
    let billing = in_process(None).expect("a cell");
    let config = home.client_config();
    give(&config, "billing/", &billing.client_config());
    let run = |arguments: &[&str]| Said::of(Process::start(with_config(&config, arguments)).wait());
    let there = Client::builder().config_file(billing.client_config());
    let there = there.expect("good").connect_blocking().expect("connected");
    let _held = there.lock("billing/1").acquire().expect("free");
    assert_eq!(run(&["lock", "--try", "billing/1", "--", "true"]).code, 120);
    assert_eq!(run(&["lock", "--try", "orders/1", "--", "true"]).code, 0);
    assert!(run(&["ls"]).out.contains("billing/1"));
    // Retry, because with `--stale` the node that answers may not have applied the grant yet.
    let stale = ["who", "billing/1", "--stale"];
    wait_until("a node of the right cell answers", || run(&stale).code == 0);
    let file = config.to_str().expect("text");
    let explained = run(&["check-config", file]).out;
    let there = Cells::load(&config)
        .expect("good")
        .map()
        .cell_of("billing/1");
    assert!(explained.contains(&there.to_string()), "{explained}");
    let refused = run(&["lock", "orders/1", "billing/1", "--", "true"]);
    assert_names_both(refused.one_line(2));
    let refused = run(&["ls", "--stale"]);
    assert!(refused.one_line(2).contains("--config"));
}

/// The configuration files of two cells whose nodes are not started.
struct Files {
    home: PathBuf,
    billing: PathBuf,
    _dir: TempDir,
}

impl Files {
    fn new() -> Files {
        let dir = tempfile::tempdir().expect("a directory");
        let made = |name: &str| -> CellLayout {
            init(&dir.path().join(name), &InitOptions::default()).expect("a cell")
        };
        let client = |layout: CellLayout| layout.clients[0].clone();
        Files {
            home: client(made("home")),
            billing: client(made("billing")),
            _dir: dir,
        }
    }

    fn problem(&self) -> String {
        let cells = Cells::load(&self.home);
        cells.expect_err("not good").to_string()
    }
}

#[test]
fn prefix_error_names_file_line_and_field() {
    for (names, said) in [
        ([""].as_slice(), "is empty"),
        (&["billing/", "billing/"], "is there twice"),
        (&["workers#"], "`#`"),
    ] {
        let files = Files::new();
        for names in names {
            give(&files.home, names, &files.billing);
        }
        let text = fs::read_to_string(&files.home).expect("readable");
        let line = text.lines().count() - 1;
        let problem = files.problem();
        for part in ["`names`", "client.toml", &format!("line {line},"), said] {
            assert!(problem.contains(part), "{part} in {problem}");
        }
    }
}

#[test]
fn there_are_64_prefixes_at_most() {
    let files = Files::new();
    for number in 0..64 {
        give(&files.home, &format!("{number}/"), &files.billing);
    }
    let cells = Cells::load(&files.home).expect("as many as are allowed");
    assert_eq!(cells.configs().len(), 2, "they share a cell");
    give(&files.home, "one more", &files.billing);
    assert!(files.problem().contains("at most 64"));
}

#[test]
fn single_cell_loader_refuses_prefixes() {
    let files = Files::new();
    give(&files.billing, "invoices/", &files.home);
    let problem = ClientConfig::load(&files.billing).expect_err("two cells");
    let problem = problem.to_string();
    assert!(problem.contains("`prefix`"), "{problem}");
    // The invalid configuration file is also refused when another file's prefix table names it.
    give(&files.home, "billing/", &files.billing);
    assert_eq!(files.problem(), problem);
    Cells::load_own(&files.home).expect("good by itself");
}
