//! `gateway check` on a fence whose marks come from another cell, as in a copy for staging.

use std::path::Path;

use lockd::dev::DevCell;

use crate::common::mysql::MysqlBed;
use crate::common::redis::RedisBed;
use crate::common::{Bed, run_gateway, start_gateway};

/// A token that a new cell has not reached.
const FOREIGN: u64 = 1 << 50;

const NOTE: &str = "above the lock service's newest token";

/// Runs `gateway check` with this cell in place of the configured one, and returns its output.
fn check(file: &Path, text: &str, cell: &DevCell) -> String {
    let own = cell.gateway_config().display().to_string();
    std::fs::write(file, text.replace("client.toml", &own)).unwrap();
    let (code, said) = run_gateway(&["check"], file);
    assert_eq!(code, Some(0), "{said}");
    said
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_notes_marks_above_the_newest_token_on_each_server() {
    let cell = DevCell::start(None).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("gateway.toml");
    let expect = |text: &str, token: u64| {
        let said = check(&file, text, &cell);
        assert!(!said.contains("cannot compare"), "{said}");
        let is_noted = said.contains(NOTE) && said.contains("`gateway uninstall`");
        assert_eq!(is_noted, token == FOREIGN, "{said}");
        let names_setup = said.contains("repeat `gateway setup` on each machine");
        assert_eq!(names_setup, is_noted && !text.contains("[redis]"), "{said}");
    };
    let (postgres, sql, redis) = (
        Bed::new().await,
        MysqlBed::alone().await,
        RedisBed::new().await,
    );
    let gateways = (
        postgres.gateway().await,
        sql.gateway().await,
        redis.gateway().await,
    );
    // The first check draws the cell's first token.
    for token in [1, FOREIGN] {
        let tickets = [("orders/1", token)];
        postgres.holder(gateways.0.address, &tickets).await;
        expect(&postgres.config_text(), token);
        sql.holder(gateways.1.address, &tickets).await;
        expect(&sql.config_text(), token);
        redis.holder(gateways.2.address, &tickets).await;
        expect(&redis.config_text(), token);
    }
    check(&file, &postgres.config_text(), &cell);
    start_gateway(&file);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_passes_without_the_lock_service() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let file = bed.dir.path().join("gateway.toml");
    std::fs::write(&file, bed.config_text()).unwrap();
    let (code, said) = run_gateway(&["check"], &file);
    assert!(code == Some(0) && said.contains("cannot compare"), "{said}");
}
