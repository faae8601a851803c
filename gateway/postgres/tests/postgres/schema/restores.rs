//! Tenants that are made or restored from a dump, while the gateway serves others.

use gateway_fixtures::raw::{Raw, msg, query};
use gateway_fixtures::scenarios::commands::{postgres_tool, succeed};
use gateway_fixtures::unbound::admit;
use gateway_fixtures::{Bed, present};
use gateway_postgres::check::{check, recheck};
use gateway_postgres::config::PostgresConfig;

use super::{assert_no_problem, code, installed, rule, run};

const DUMP_SETTINGS: &str = "set check_function_bodies = false; set row_security = off";
const CREATE: &str = "create schema tenant_1 create table orders (id int)";
const COPY: &str = "COPY tenant_1.orders (id) FROM stdin";
const INSERT: &str = "insert into tenant_1.orders values (7)";

async fn tenants(lock: &str) -> (Bed, PostgresConfig) {
    let bed = Bed::new().await;
    let grant = format!("grant create on database {} to app", bed.database);
    bed.sql(&grant).await;
    let config = installed(&bed, &rule("tenant_*.orders", lock)).await;
    (bed, config)
}

/// Copies one row into the tenant, and returns the tag or the error.
async fn copy(raw: &mut Raw) -> String {
    let sent = [query(COPY), msg(b'd', b"7\n"), msg(b'c', b"")].concat();
    raw.outcome(&sent, 1).await.remove(0)
}

#[tokio::test]
async fn a_tenant_from_a_dump_accepts_only_the_dumps_rows() {
    for lock in ["things/%", "things/{id}"] {
        let (bed, config) = tenants(lock).await;
        let (gateway, other) = (bed.gateway().await, bed.bypass().await);
        let mut restorer = bed.raw(gateway.address).await;
        restorer.ask(DUMP_SETTINGS).await;
        restorer.ask(CREATE).await;
        assert_no_problem(&config).await;
        assert_eq!(code(&other, INSERT).await, "FN002");
        assert!(restorer.ask(INSERT).await[0].starts_with("FN002"));
        assert_eq!(copy(&mut restorer).await, "done COPY 1");

        // The trigger takes no stale holder for a dump.
        let admin = bed.admin().await;
        admit(&admin, Some(restorer.pid), &[("things/7", 5)]).await;
        run(&bed.app(&gateway).await, &present(&[("things/7", 6)])).await;
        assert!(copy(&mut restorer).await.starts_with("FN001"));
        run(&admin, "delete from fence.session").await;
        restorer.ask("create index on tenant_1.orders (id)").await;
        assert!(copy(&mut restorer).await.starts_with("FN002"));
    }
}

#[tokio::test]
async fn the_settings_of_a_dump_open_no_existing_table() {
    let (bed, _) = tenants("things/%").await;
    let mut owner = bed.raw(bed.server.address()).await;
    for sql in [
        CREATE,
        DUMP_SETTINGS,
        "alter table tenant_1.orders add note text",
    ] {
        owner.ask(sql).await;
    }
    assert!(copy(&mut owner).await.starts_with("FN002"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_restored_in_steps_and_is_guarded_after_each() {
    let (bed, config) = tenants("things/{id}").await;
    let (admin, app) = (bed.admin().await, bed.bypass().await);
    let create = "create schema tenant_1;
        create table tenant_1.orders (id int) partition by list (id);
        create table tenant_1.\"Part 7\" partition of tenant_1.orders default";
    run(&app, create).await;
    let gateway = bed.gateway().await;
    run(
        &bed.holder(gateway.address, &[("things/7", 5)]).await,
        INSERT,
    )
    .await;
    let url = bed.admin_url();
    let file = bed.dir.path().join("tenant.dump");
    let tool = |program: &str, arguments: &[&str]| {
        let mut command = postgres_tool(program);
        succeed(command.args(["--dbname", &url]).args(arguments).arg(&file));
    };
    let in_steps = [
        "--section=pre-data",
        "--section=data",
        "--section=post-data",
    ];
    for (rows, steps) in [("--inserts", &in_steps[..]), ("--no-sync", &["--jobs=2"])] {
        tool(
            "pg_dump",
            &["--schema=tenant_1", "--format=custom", rows, "--file"],
        );
        run(&admin, "drop schema tenant_1 cascade").await;
        for step in steps {
            tool("pg_restore", &["--exit-on-error", step]);
            assert_no_problem(&config).await;
            let insert = "insert into tenant_1.orders values (8)";
            assert_eq!(code(&app, insert).await, "FN002", "{step}");
        }
        assert_eq!(
            app.query("table tenant_1.orders", &[]).await.unwrap().len(),
            1
        );
    }
    tool("pg_restore", &["--exit-on-error", "--clean"]);
    assert_no_problem(&config).await;
    run(&admin, DUMP_SETTINGS).await;
    assert_eq!(code(&admin, "delete from tenant_1.orders").await, "FN002");
}

#[tokio::test]
async fn without_event_triggers_a_restore_stops_no_gateway_and_loses_no_rows() {
    let (bed, config) = tenants("things/%").await;
    bed.sql("drop event trigger fence_guard_new_tables").await;
    let mut restorer = bed.raw(bed.server.address()).await;
    for sql in [DUMP_SETTINGS, CREATE, "begin"] {
        restorer.ask(sql).await;
    }
    assert_eq!(copy(&mut restorer).await, "done COPY 1");
    let found = recheck(&config).await.unwrap();
    assert!(
        found[0].what.contains("not under guard yet") && !found[0].opens,
        "{found:?}"
    );
    restorer.ask("commit").await;
    assert!(check(&config).await.unwrap()[0].opens);
    assert!(!recheck(&config).await.unwrap()[0].opens);
    assert_eq!(code(&bed.bypass().await, INSERT).await, "FN002");
    assert_eq!(copy(&mut restorer).await, "done COPY 1");
}
