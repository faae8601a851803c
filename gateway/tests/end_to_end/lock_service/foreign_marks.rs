//! `gateway check` on a fence whose marks come from another cell, as in a copy for staging.

use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{Database, Fixture, start_gateway};
use lockd::dev::DevCell;

use crate::lock_service::writers::Writer;

/// A token that a new cell has not reached.
const FOREIGN: u64 = 1 << 50;

const NOTE: &str = "above the lock service's newest token";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_notes_marks_above_the_newest_token_on_each_server() {
    let cell = DevCell::start(None).unwrap();
    for bed in [
        Fixture::new(Database::Postgres).await,
        Fixture::alone(Database::Mysql).await,
        Fixture::new(Database::Redis).await,
    ] {
        let file = bed
            .settings()
            .with_cell(&cell.gateway_config())
            .write(&bed.dir);
        let gateway = bed.gateway().await;
        let mut app = Writer::connect(&bed, gateway.address).await;
        // The first check draws the cell's first token.
        for token in [1, FOREIGN] {
            app.show(&bed.tickets(&[("orders/1", token)]))
                .await
                .unwrap();
            let said = expect_gateway(&["check"], &file, 0, "");
            assert!(!said.contains("cannot compare"), "{said}");
            let is_noted = said.contains(NOTE) && said.contains("`gateway uninstall`");
            assert_eq!(is_noted, token == FOREIGN, "{said}");
            let names_setup = said.contains("repeat `gateway setup` on each machine");
            let has_setup = bed.kind != Database::Redis;
            assert_eq!(names_setup, is_noted && has_setup, "{said}");
        }
        start_gateway(&file);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_passes_without_the_lock_service() {
    let bed = Fixture::new(Database::Postgres).await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let file = bed.settings().write(&bed.dir);
    expect_gateway(&["check"], &file, 0, "cannot compare");
}
