//! Guards in a PostgreSQL database whose schema changes: findings, new tables and migrations.

mod findings;
mod migrations;
mod new_tables;
mod restores;

use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_fixtures::unbound::registered;
use gateway_fixtures::{Bed, Fixture, GatewayConfig, refused};
use gateway_postgres::check::check;
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::install::install;
use tokio_postgres::Client;

/// Returns a guard rule in the form of the configuration file.
pub(crate) fn rule(table: &str, lock: &str) -> String {
    format!("[[guard]]\ntable = \"{table}\"\nlock = \"{lock}\"\n")
}

/// Returns the test configuration with these guard rules in place of its own.
pub(crate) fn settings_with(bed: &Fixture, rules: &str) -> GatewayConfig {
    bed.settings().without("guard").with(rules)
}

pub(crate) fn parsed(bed: &Fixture, settings: &GatewayConfig) -> PostgresConfig {
    bed.parse(settings)
        .upstream
        .get::<PostgresConfig>()
        .unwrap()
        .clone()
}

/// Returns the section `[postgres]` with these guard rules in place of the test's own.
pub(crate) fn with_rules(bed: &Fixture, rules: &str) -> PostgresConfig {
    parsed(bed, &settings_with(bed, rules))
}

pub(crate) async fn try_install(
    bed: &Bed,
    config: &PostgresConfig,
) -> Result<Vec<Finding>, InstallError> {
    install(config, Some(&bed.admin_url())).await
}

/// Installs these rules, and returns their configuration.
pub(crate) async fn installed(bed: &Bed, rules: &str) -> PostgresConfig {
    let config = with_rules(bed, rules);
    try_install(bed, &config).await.unwrap();
    config
}

pub(crate) async fn assert_no_problem(config: &PostgresConfig) {
    let mut found = check(config).await.unwrap();
    found.retain(|finding| finding.severity == Severity::Problem);
    assert_eq!(found, []);
}

pub(crate) async fn run(client: &Client, sql: &str) {
    let done = client.batch_execute(sql).await;
    done.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
}

/// Returns the SQLSTATE with which a statement fails.
pub(crate) async fn code(client: &Client, sql: &str) -> String {
    refused(client.batch_execute(sql).await).0
}

/// A `MERGE` of each kind, beside a write of that kind that touches no row.
const MERGES: [&str; 3] = [
    "with none as (update {t} set v = null where false)
     merge into {t} t using (values (1)) w (id) on t.id = w.id
       when matched then update set v = 'late'",
    "with none as (delete from {t} where false)
     merge into {t} t using (values (1)) w (id) on t.id = w.id when matched then delete",
    "with none as (insert into {t} (id) select 0 where false)
     merge into {t} t using (values (9)) w (id) on t.id = w.id
       when not matched then insert (id) values (w.id)",
];

/// The test runs twice: with the triggers that this PostgreSQL release needs, and with only the
/// trigger that earlier releases get.
#[tokio::test]
async fn a_merge_beside_another_write_is_guarded() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let parts = "create table parts (id int, v text) partition by range (id);
        create table parts_0 partition of parts default; insert into parts values (1, 'start');
        grant all on parts, parts_0 to public";
    run(&admin, parts).await;
    let gateway = bed.gateway().await;
    // No successor ends this session, so only the triggers refuse its writes.
    let old = registered(&bed, &[("orders/1", 5), ("orders/9", 5)]).await;
    let new = bed
        .holder(gateway.address, &[("orders/1", 6), ("orders/9", 6)])
        .await;
    for as_earlier in [false, true] {
        if as_earlier {
            let hides = "create or replace function fence.hides_merged_rows() returns boolean
                language sql return true";
            run(&admin, hides).await;
        }
        for table in ["orders", "parts"] {
            bed.guard(table, "orders/{id}").await;
            for event in ["insert", "update", "delete"].iter().filter(|_| as_earlier) {
                let off = format!("alter table {table} disable trigger fence_guard_{event}");
                run(&admin, &off).await;
            }
            for merge in MERGES.map(|merge| merge.replace("{t}", table)) {
                assert_eq!(code(&old, &merge).await, "FN001", "{merge}");
                run(&new, &format!("begin; {merge}; rollback")).await;
            }
            let moved = format!("update {table} set id = 3 where id = 1");
            assert_eq!(code(&new, &moved).await, "FN002");
        }
    }
}
