//! Runs the examples that start their own cell. The last test detects examples that have no test.

#![allow(
    dead_code,
    unreachable_pub,
    reason = "their `main`s are for `cargo run --example`"
)]

use lockd::dev::DevCell;

#[path = "../../examples/all_of.rs"]
mod all_of;
#[path = "../../examples/any_of.rs"]
mod any_of;
#[path = "../../examples/blocking.rs"]
mod blocking;
// Only clippy compiles this example here. It needs a gateway, and a feature that the programs lack.
#[cfg(feature = "tokio-postgres")]
#[path = "../../examples/fenced_transaction.rs"]
mod fenced_transaction;
#[path = "../../examples/leader_election.rs"]
mod leader_election;
#[path = "../../examples/mutex.rs"]
mod mutex;
#[path = "../../examples/run_until_lost.rs"]
mod run_until_lost;
#[path = "../../examples/rw_lock.rs"]
mod rw_lock;
#[path = "../../examples/semaphore.rs"]
mod semaphore;

#[path = "../../examples/service_discovery.rs"]
mod service_discovery;

#[tokio::test]
async fn every_async_example_does_what_it_says() {
    let cell = DevCell::start(None).expect("a cell");
    let config = || cell.client_config();
    mutex::run(config()).await.expect("mutex");
    rw_lock::run(config()).await.expect("rw_lock");
    semaphore::run(config()).await.expect("semaphore");
    all_of::run(config()).await.expect("all_of");
    any_of::run(config()).await.expect("any_of");
    run_until_lost::run(config(), cell.operator_config())
        .await
        .expect("run_until_lost");
}

#[test]
fn the_blocking_example_does_what_it_says() {
    let cell = DevCell::start(None).expect("a cell");
    blocking::run(cell.client_config()).expect("blocking");
}

#[test]
fn leaders_are_elected() {
    leader_election::main().expect("it ends well");
}

#[test]
fn services_are_discovered() {
    service_discovery::main().expect("it ends well");
}

#[test]
fn every_example_is_tested_and_documented() {
    let this = concat!(include_str!("examples.rs"), include_str!("manual.rs"));
    let guide = include_str!("../../README.md");
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/examples");
    for entry in std::fs::read_dir(dir).expect("readable") {
        let name = entry.expect("readable").file_name();
        let name = name.to_str().expect("text");
        assert!(this.contains(&format!("../examples/{name}")), "{name}");
        assert!(
            guide.contains(&format!("examples/{name}")),
            "{name} in lockd/client/README.md"
        );
    }
}
