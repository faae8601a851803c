//! The fences of the releases, before `gateway install` has migrated them.

use std::process::{Command, Stdio};

use gateway_fixtures::released::captured;
use gateway_fixtures::{
    Fixture, GatewayConfig, PATIENCE, attempt, connect, refused, start_gateway, under,
};
use lockd_testbed::process::Process;

use super::installing::bare_bed;
use crate::postgres::schema::{installed, run};

/// The install script of 0.11.0, whose fence is the oldest that a gateway serves on.
pub(super) const OLDEST_SERVED: &str = "postgres_0.11.0";

/// The install script of 0.10.0.
pub(super) const REVISION_9: &str = "postgres_0.10.0";

/// The install scripts of the releases, oldest first.
pub(super) const RELEASED: [&str; 9] = [
    "postgres_0.1.0",
    "postgres_0.2.0",
    "postgres_0.2.0_late",
    "postgres_0.3.0",
    "postgres_0.4.0",
    "postgres_0.5.0",
    "postgres_0.6.0",
    REVISION_9,
    OLDEST_SERVED,
];

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// Installs a released fence. Returns a configuration with the rules that its script has.
pub(super) async fn install_released(bed: &Fixture, script: &str) -> GatewayConfig {
    bed.sql(&script.replace("{database}", &bed.database)).await;
    bed.sql("select fence.set_horizon(fence.begin_era(), 0)")
        .await;
    let settings = bed.settings().without("guard");
    settings
        .with_guard("orders", "orders/%")
        .with_guard("stock", "stock/{id}")
}

#[tokio::test]
async fn no_gateway_serves_on_a_fence_before_0_11_0_and_the_error_names_the_way() {
    let bed = bare_bed().await;
    for (number, script) in RELEASED[..RELEASED.len() - 1].iter().enumerate() {
        let with_rules = install_released(&bed, captured(script)).await;
        let mut serve = Command::new(env!("CARGO_BIN_EXE_gateway"));
        serve
            .args(["serve", "--config"])
            .arg(with_rules.write(&bed.dir));
        serve
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let serving = Process::spawn_without_log("the gateway", &mut serve).unwrap();
        let output = serving.output(PATIENCE).unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "release {number}: {said}");
        assert!(
            said.contains("0.11.0") && said.contains("gateway install"),
            "{said}"
        );

        // Without rules the gateway starts for the sake of other clients, and refuses all tickets.
        let gateway = start_gateway(&with_rules.without("guard").write(&bed.dir));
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
        bed.uninstall_fence().await;
    }
}

#[tokio::test]
async fn a_gateway_serves_on_the_fence_of_0_11_0() {
    let bed = bare_bed().await;
    let settings = install_released(&bed, captured(OLDEST_SERVED)).await;
    let gateway = start_gateway(&settings.write(&bed.dir));
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&old, WRITE).await;
    let new = connect(&bed.url("app", gateway.address)).await;
    let write = under(&[("orders/1", 6)], "update orders set v = 'new'");
    run(&new, &write).await;
    assert_eq!(attempt(&old, WRITE).await, "ended");
    assert_eq!(
        attempt(&new, &under(&[("orders/1", 5)], WRITE)).await,
        "FN001"
    );
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test]
async fn an_upgrade_drops_the_functions_that_a_new_fence_lacks() {
    // The query leaves out the trigger functions of guard rules.
    let functions = "select oid::regproc::text from pg_proc
        where pronamespace in ('fence'::regnamespace, 'fence_api'::regnamespace)
          and proname !~ '^rows_[0-9a-f]{32}$' order by 1";
    let bed = bare_bed().await;
    installed(&bed, "").await;
    let of_new_fence = bed.sql(functions).await;
    bed.uninstall_fence().await;
    // An upgrade to 0.11.0 leaves functions that a first installation of that release lacks.
    bed.sql(captured(REVISION_9)).await;
    bed.sql(captured(OLDEST_SERVED)).await;
    bed.sql("select fence.unguard('public.orders'), fence.unguard('public.stock')")
        .await;
    installed(&bed, "").await;
    assert_eq!(bed.sql(functions).await, of_new_fence);
}
