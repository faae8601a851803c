//! Partitions, tenants and rebuilt tables are guarded without another `gateway install`.

use std::sync::Arc;

use gateway_fixtures::scenarios::commands::{postgres_tool, succeed};
use gateway_fixtures::{Bed, connect, start_gateway, start_server};
use gateway_postgres::check::check;
use gateway_postgres::install::install;

use super::{assert_no_problem, code, installed, parsed, rule, run, settings_with};

const TABLES: &str = "
    create table events (day int, id int) partition by list (day);
    create table events_1 partition of events for values in (1);
    create table notes (day int, id int);
    create schema tenant_1 create table orders (day int, id int)";

/// Test cases, each with statements that add a table, and that table's name. Each table accepts the
/// row `(2, 7)` unless it is full.
const ADDED: [(&str, &str); 7] = [
    (
        "create table events_2 partition of events for values in (2) partition by list (id);
         create table events_2_7 partition of events_2 for values in (7)",
        "events_2_7",
    ),
    // Create a table and then attach it as a partition, as pg_partman does.
    (
        "drop table events_2; create table events_b (like events including all);
         alter table events attach partition events_b for values in (2)",
        "events_b",
    ),
    ("create table notes_2 () inherits (notes)", "notes_2"),
    (
        "create schema tenant_2; create table tenant_2.orders (day int, id int)",
        "tenant_2.orders",
    ),
    (
        "create schema tenant_3 create table orders (day int, id int)",
        "tenant_3.orders",
    ),
    (
        "create schema draft; create table draft.orders as table notes;
         alter schema draft rename to tenant_4",
        "tenant_4.orders",
    ),
    (
        "create table tenant_1.rebuilt (day int, id int); drop table tenant_1.orders;
         alter table tenant_1.rebuilt rename to orders",
        "tenant_1.orders",
    ),
];

fn rules() -> String {
    let rules = [
        rule("events", "things/{id}"),
        rule("notes", "things/%"),
        rule("tenant_*.orders", "things/{id}"),
    ];
    rules.concat()
}

/// Lets `app` create tables, as the job that adds partitions does.
async fn create_tables(bed: &Bed) {
    let grant = format!("grant create on database {} to app", bed.database);
    bed.sql(&grant).await;
    run(&bed.bypass().await, TABLES).await;
}

#[tokio::test]
async fn the_event_trigger_guards_new_tables_at_once() {
    let bed = Bed::new().await;
    create_tables(&bed).await;
    let config = installed(&bed, &rules()).await;
    let gateway = bed.gateway().await;
    let job = bed.bypass().await;
    let holder = bed.holder(gateway.address, &[("things/7", 5)]).await;
    for (add, table) in ADDED {
        let write = format!("insert into {table} values (2, 7)");
        assert_eq!(code(&job, &format!("{add}; {write}")).await, "FN002");
        run(&job, add).await;
        assert_eq!(code(&job, &write).await, "FN002", "{table}");
        run(&holder, &write).await;
    }
    let swap = "alter table notes rename to notes_old; create table notes (day int, id int)";
    run(&job, swap).await;
    assert_eq!(code(&job, "delete from notes").await, "FN002");
    run(&job, "drop schema tenant_2 cascade").await;
    assert_no_problem(&config).await;

    bed.sql("select fence.unguard('tenant_*.orders')").await;
    let free = "create schema tenant_5 create table orders (id int);
        insert into tenant_5.orders values (1); insert into tenant_1.orders values (1, 1);
        create schema tenants create table orders (id int); insert into tenants.orders values (1)";
    run(&job, free).await;
}

#[tokio::test]
async fn a_function_guards_new_tables_on_hosted_servers() {
    let bed = Bed::on(Arc::new(start_server())).await;
    bed.uninstall_fence().await;
    create_tables(&bed).await;
    let boss = format!(
        "create role boss login createrole in role app;
         grant create on database {} to boss;
         grant pg_signal_backend, pg_read_all_stats to boss with admin option",
        bed.database
    );
    bed.sql(&boss).await;
    let settings = settings_with(&bed, &rules());
    let (config, boss) = (
        parsed(&bed, &settings),
        bed.server.url("boss", &bed.database),
    );
    let notes = install(&config, Some(&boss)).await.unwrap();
    let remedy = notes
        .iter()
        .find(|note| note.what.starts_with("no event trigger"));
    let guard = remedy.unwrap().remedy.as_deref().unwrap();
    let grant = "grant usage on schema fence to app;
        grant execute on function fence.guard_new_tables to app";
    run(&connect(&boss).await, grant).await;
    let job = bed.bypass().await;
    for (add, table) in ADDED {
        run(&job, &format!("{add}; {guard}")).await;
        let write = format!("insert into {table} values (2, 7)");
        assert_eq!(code(&job, &write).await, "FN002", "{table}");
    }
    assert_no_problem(&config).await;

    // If the job that adds partitions does not guard them itself, `check` reports the new tables,
    // and a gateway guards them.
    let forgotten = "create table events_3 partition of events for values in (3);
        create schema tenant_5 create table orders (id int)";
    run(&job, forgotten).await;
    let found = check(&config).await.unwrap();
    for (index, table) in ["tenant_5.orders", "public.events_3"].iter().enumerate() {
        let beginning = format!("{table} is not under guard");
        assert!(found[index].what.starts_with(&beginning), "{found:?}");
    }
    let _gateway = start_gateway(&settings.write(&bed.dir));
    assert_no_problem(&config).await;
    assert_eq!(
        code(&job, "insert into events_3 values (3, 7)").await,
        "FN002"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_of_guarded_tables_can_be_restored() {
    let bed = Bed::new().await;
    create_tables(&bed).await;
    let job = bed.bypass().await;
    let rows = "insert into events values (1, 7); insert into tenant_1.orders values (1, 7)";
    run(&job, rows).await;
    let config = installed(&bed, &rules()).await;
    let (url, file) = (bed.admin_url(), bed.dir.path().join("dump.sql"));
    let mut dump = postgres_tool("pg_dump");
    dump.args(["--table=events*", "--table=tenant_1.orders", &url, "--file"]);
    succeed(dump.arg(&file));
    run(&job, "drop table events, tenant_1.orders").await;
    let mut restore = postgres_tool("psql");
    restore.args(["-X", "--set=ON_ERROR_STOP=1", &url, "--file"]);
    succeed(restore.arg(&file));
    assert_no_problem(&config).await;
    let both = "select from events, tenant_1.orders";
    assert_eq!(job.query(both, &[]).await.unwrap().len(), 1);
}
