//! The fences of the releases, before `gateway install` has migrated them.

use std::process::{Command, Stdio};

use gateway::backend::postgres::uninstall::uninstall;
use lockd_testbed::process::Process;

use super::installing::bare_bed;
use crate::common::{Bed, PATIENCE, attempt, connect, refused, start_gateway, under};
use crate::postgres::schema::{rule, run, text_with, write_config};

/// The install script of 0.10.0, whose fence is the oldest that a gateway serves on.
pub(super) const OLDEST_SERVED: &str = include_str!("../released/postgres_0.10.0.sql");

/// The install scripts of the releases, oldest first.
pub(super) const RELEASED: [&str; 8] = [
    include_str!("../released/postgres_0.1.0.sql"),
    include_str!("../released/postgres_0.2.0.sql"),
    include_str!("../released/postgres_0.2.0_late.sql"),
    include_str!("../released/postgres_0.3.0.sql"),
    include_str!("../released/postgres_0.4.0.sql"),
    include_str!("../released/postgres_0.5.0.sql"),
    include_str!("../released/postgres_0.6.0.sql"),
    OLDEST_SERVED,
];

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// Installs a released fence. Returns a configuration with the rules that its script has.
async fn install_released(bed: &Bed, script: &str) -> String {
    let admin = bed.admin().await;
    run(&admin, &script.replace("{database}", &bed.database)).await;
    run(&admin, "select fence.set_horizon(fence.begin_era(), 0)").await;
    text_with(
        bed,
        &(rule("orders", "orders/%") + &rule("stock", "stock/{id}")),
    )
}

#[tokio::test]
async fn no_gateway_serves_on_a_fence_before_0_10_0_and_the_error_names_the_way() {
    let bed = bare_bed().await;
    let url = bed.server.url("postgres", &bed.database);
    for (number, script) in RELEASED[..RELEASED.len() - 1].iter().enumerate() {
        let with_rules = install_released(&bed, script).await;
        let mut serve = Command::new(env!("CARGO_BIN_EXE_gateway"));
        serve
            .args(["serve", "--config"])
            .arg(write_config(&bed, &with_rules));
        serve
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let serving = Process::spawn_without_log("the gateway", &mut serve).unwrap();
        let output = serving.output(PATIENCE).unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "release {number}: {said}");
        assert!(
            said.contains("0.10.0") && said.contains("gateway install"),
            "{said}"
        );

        // Without rules the gateway starts for the sake of other clients, and refuses all tickets.
        let gateway = start_gateway(&write_config(&bed, &text_with(&bed, "")));
        let app = connect(&bed.url("app", gateway.address)).await;
        run(&app, "delete from free").await;
        let tickets = [("orders/1", 5)];
        for (code, text) in [
            refused(app.batch_execute(&under(&tickets, WRITE)).await),
            refused(bed.try_holder(gateway.address, &tickets).await),
        ] {
            let is_explained = code == "FN004" && text.contains("gateway install");
            assert!(is_explained, "release {number}: {code} {text}");
        }
        assert_eq!(bed.value("orders").await, "start");
        drop(gateway);
        uninstall(&bed.postgres(), Some(&url)).await.unwrap();
    }
}

#[tokio::test]
async fn a_gateway_serves_on_the_fence_of_0_10_0() {
    let bed = bare_bed().await;
    let text = install_released(&bed, OLDEST_SERVED).await;
    let gateway = start_gateway(&write_config(&bed, &text));
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&old, WRITE).await;
    let new = connect(&bed.url("app", gateway.address)).await;
    run(
        &new,
        &under(&[("orders/1", 6)], "update orders set v = 'new'"),
    )
    .await;
    assert_eq!(attempt(&old, WRITE).await, "ended");
    assert_eq!(
        attempt(&new, &under(&[("orders/1", 5)], WRITE)).await,
        "FN001"
    );
    assert_eq!(bed.value("orders").await, "new");
}
