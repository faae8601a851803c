//! Upgrading an earlier version's fence in MariaDB or MySQL in place, and uninstalling it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gateway::backend::mysql::{install, uninstall};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use super::transaction_tickets::present;
use crate::common::mysql::{
    MysqlBed, number, refused, require_mariadb, run, run_all, start_server,
};
use crate::common::until;

const VERSION_2: &str = include_str!("../released/mysql_0.1.0.sql");
const VERSION_3: &str = include_str!("../released/mysql_0.2.0.sql");
const VERSION_5: &str = include_str!("../released/mysql_0.3.0.sql");
const VERSION_6: &str = include_str!("../released/mysql_0.4.0.sql");
const VERSION_7: &str = include_str!("../released/mysql_0.5.0.sql");
pub(super) const VERSION_8: &str = include_str!("../released/mysql_0.6.0.sql");
pub(super) const REVISION_2: &str = include_str!("../released/mysql_0.7.0.sql");
pub(super) const REVISION_3: &str = include_str!("../released/mysql_0.8.0.sql");
pub(super) const REVISION_4: &str = include_str!("../released/mysql_0.10.0.sql");

const IN_MEMORY: &str = "select count(*) from information_schema.tables
    where table_schema = 'fence' and engine <> 'InnoDB'";

/// Counts the remains of the fence: its schema, triggers and accounts.
const LEFT: &str = "select count(*) from (
    select schema_name from information_schema.schemata where schema_name = 'fence'
    union all select trigger_name from information_schema.triggers where trigger_name like 'fenc%'
    union all select user from mysql.user where user like 'fence%') t";

async fn uninstall(bed: &MysqlBed) {
    let url = bed.server.url("root", "mysql");
    let left = uninstall::uninstall(&bed.mysql(), Some(&url))
        .await
        .unwrap();
    assert_eq!(left, []);
    let left: Option<i64> = bed.admin().await.query_first(LEFT).await.unwrap();
    assert_eq!(left, Some(0));
}

/// Replaces the fence on the test's tables with that of an earlier version.
pub(super) async fn install_released(bed: &MysqlBed, script: &str) {
    uninstall(bed).await;
    run_released(bed, script).await;
}

/// Runs an earlier version's installation script.
pub(super) async fn run_released(bed: &MysqlBed, script: &str) {
    let admin = &mut bed.admin().await;
    run(admin, "set session sql_mode = ''").await.unwrap();
    let hex = |text: &str| text.bytes().map(|byte| format!("{byte:02x}")).collect();
    let (from, to): (String, String) = (hex("shop"), hex(&bed.database));
    let sql = script.replace("shop", &bed.database).replace(&from, &to);
    let (_, statements) = sql.split_once("delimiter //\n").unwrap();
    for statement in statements.split("\n//\n").filter(|s| !s.trim().is_empty()) {
        run(admin, statement)
            .await
            .unwrap_or_else(|error| panic!("{statement}: {error}"));
    }
}

/// Returns a connection that is admitted with token 7, as an earlier version's gateway admits it.
async fn holder(bed: &MysqlBed) -> Conn {
    let (mut admin, holder) = (bed.admin().await, bed.bypass().await);
    let identify = format!("call fence.identify({})", holder.id());
    let row: mysql_async::Row = admin.query_first(identify).await.unwrap().unwrap();
    let boot: i64 = row.get(2).unwrap();
    let era = number(&mut admin, "call fence.begin_era()").await;
    let horizon = format!("call fence.set_horizon({era}, 0)");
    let (database, id) = (&bed.database, holder.id());
    let admit = format!("call fence.admit('{database}/orders/1', '7', 1, {id}, {boot}, 1, 0)");
    run_all(&mut admin, &[&horizon, &admit]).await;
    holder
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_2_is_upgraded_under_load() {
    upgrade_under_load(VERSION_2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_3_is_upgraded_under_load() {
    upgrade_under_load(VERSION_3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_5_is_upgraded_under_load() {
    upgrade_under_load(VERSION_5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_6_is_upgraded_under_load() {
    upgrade_under_load(VERSION_6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_7_is_upgraded_under_load() {
    upgrade_under_load(VERSION_7).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_1_of_version_8_is_upgraded_under_load() {
    upgrade_under_load(VERSION_8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_2_of_version_8_is_upgraded_under_load() {
    upgrade_under_load(REVISION_2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_3_of_version_8_is_upgraded_under_load() {
    upgrade_under_load(REVISION_3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_4_of_version_8_is_upgraded_under_load() {
    upgrade_under_load(REVISION_4).await;
}

#[tokio::test]
async fn a_holder_of_version_7_outlasts_the_upgrade_and_a_rebuild() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_7).await;
    bed.begin_era().await;
    let gateway = bed.gateway().await;
    let (mut app, set) = (bed.app(&gateway).await, present(&bed, &[("job", 5)]));
    run_all(&mut app, &["begin", &set, "update free set n = 1"]).await;
    bed.install().await;
    bed.maintain("optimize table fence.hw").await;
    bed.begin_era().await;
    run_all(&mut app, &["commit"]).await;
}

#[tokio::test]
async fn version_6_serves_without_rules_and_its_registrations_outlast_the_upgrade() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_6).await;
    bed.begin_era().await;
    let mut config = bed.mysql();
    config.guards.clear();
    let findings = gateway::backend::mysql::check::check(&config).await;
    let findings = findings.unwrap();
    assert!(findings[0].what.contains("version 6"), "{findings:#?}");
    assert!(findings.iter().all(|it| !it.opens), "{findings:#?}");

    let (mut admin, boot, holder) = (bed.admin().await, bed.boot().await, bed.bypass().await);
    let (id, binding) = (holder.id(), (3_i64 << 61) + 2);
    let admit = format!("call fence.admit('a\\nb', '5,5', 2, {id}, {boot}, {binding}, 0)");
    run_all(&mut admin, &[&admit]).await;
    bed.install().await;
    let poll = format!("call fence.overtaken('[[{id},{boot}]]')");
    let overtaken = async |admin: &mut Conn| {
        let lock = |row: mysql_async::Row| row.get::<Option<String>, _>(1).unwrap();
        admin.query_map(&poll, lock).await.unwrap()
    };
    assert_eq!(overtaken(&mut admin).await, []);
    let successor = format!("call fence.admit('b', '6', 1, 0, {boot}, 0, 0)");
    run_all(&mut admin, &[&successor]).await;
    assert_eq!(overtaken(&mut admin).await, [Some("b".to_owned())]);
    let release = format!("call fence.give_back({id}, {boot}, {binding}, false)");
    run_all(&mut admin, &[&release]).await;
    assert_eq!(overtaken(&mut admin).await, [None]);
    let left = "select count(*) from fence.held where lck <> ''";
    assert_eq!(number(&mut admin, left).await, 0);
}

#[tokio::test]
async fn an_open_connection_fences_whole_transactions_after_the_upgrade() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_5).await;
    bed.begin_era().await;
    let gateway = bed.gateway().await;
    let (mut app, set) = (bed.app(&gateway).await, present(&bed, &[("orders/1", 5)]));
    let mut is_whole = async || {
        run_all(&mut app, &["begin", &set, "update orders set n = n + 1"]).await;
        let is_whole = number(&mut app, "select @fence_scope is not null").await == 1;
        run_all(&mut app, &["commit"]).await;
        is_whole
    };
    assert!(!is_whole().await);
    bed.install().await;
    until(is_whole).await;
}

#[tokio::test]
async fn version_3_serves_until_it_is_upgraded() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_3).await;
    let mut old = holder(&bed).await;
    let findings = gateway::backend::mysql::check::check(&bed.mysql())
        .await
        .unwrap();
    assert!(findings[0].what.contains("version 3"), "{findings:#?}");
    assert!(
        findings.iter().all(|finding| !finding.opens),
        "{findings:#?}"
    );
    let gateway = bed.gateway().await;
    let write = "update orders set v = 'x'";
    run_all(
        &mut bed.app(&gateway).await,
        &[&bed.show(&[("orders/1", 8)]), write],
    )
    .await;
    assert_eq!(refused(run(&mut old, write).await).0, "FN001");

    // A table that only another configuration guards keeps its old triggers, which still need the
    // fence's MEMORY tables.
    let mut without_stock = bed.mysql();
    without_stock.guards.truncate(1);
    bed.try_install(&without_stock).await.unwrap();
    let mut admin = bed.admin().await;
    assert_eq!(number(&mut admin, IN_MEMORY).await, 2);
    let both = bed.show(&[("orders/1", 9), ("stock/1", 9)]);
    let mut app = bed.app(&gateway).await;
    run_all(&mut app, &[&both, write, "update stock set v = 'x'"]).await;
    bed.install().await;
    assert_eq!(number(&mut admin, IN_MEMORY).await, 0);
    run_all(&mut app, &[write, "update stock set v = 'y'"]).await;
}

/// Upgrades an earlier release's fence under load, and checks that marks and admitted connections
/// stay and that no write is aborted.
async fn upgrade_under_load(script: &str) {
    let bed = MysqlBed::on(Arc::new(start_server(&["--default-time-zone=+03:00"]))).await;
    install_released(&bed, script).await;
    let is_done = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for id in 1..=2 {
        let (mut writer, is_done) = (holder(&bed).await, Arc::clone(&is_done));
        writers.push(tokio::spawn(async move {
            let write = format!("update orders set n = n + 1 where id = {id}");
            while !is_done.load(Ordering::Relaxed) {
                run_all(&mut writer, &["begin", &write, "commit"]).await;
                tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            }
            run_all(&mut writer, &[&write]).await;
        }));
    }
    let mut holder = holder(&bed).await;
    bed.install().await;
    is_done.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    assert_eq!(number(&mut bed.admin().await, IN_MEMORY).await, 0);
    let findings = gateway::backend::mysql::check::check(&bed.mysql())
        .await
        .unwrap();
    let problem = findings
        .iter()
        .find(|f| f.severity == gateway::telemetry::findings::Severity::Problem);
    assert_eq!(problem, None);
    let gateway = bed.gateway().await;
    let mut next = bed.app(&gateway).await;
    let stale = run(&mut next, &bed.show(&[("orders/1", 6)])).await;
    assert_eq!(refused(stale).0, "FN001");
    run(&mut holder, "update orders set v = 'still'")
        .await
        .unwrap();
    run(&mut next, &bed.show(&[("orders/1", 8)])).await.unwrap();
    let late = run(&mut holder, "update orders set v = 'late'").await;
    assert_eq!(refused(late).0, "FN001");
    // A second install changes nothing.
    bed.install().await;
    run(&mut next, "update orders set v = 'next'")
        .await
        .unwrap();

    // A sweep of old marks keeps admitted connections valid, and an older gateway's procedure calls
    // respect the horizon that the sweep sets.
    let (mut admin, boot) = (bed.admin().await, bed.boot().await);
    let (lock, id) = (bed.lock("orders/2"), holder.id());
    let admit = |token| format!("call fence.admit('{lock}', '{token}', 1, {id}, {boot}, 2, 0)");
    let release = format!("call fence.give_back({id}, {boot}, 2, false)");
    run_all(
        &mut admin,
        &[&admit(20), &release, "call fence.raise_horizon(20)"],
    )
    .await;
    let remove = format!("call fence.remove_marks('{:020}{lock}\\n')", 20);
    assert_eq!(number(&mut admin, &remove).await, 1);
    for (token, expected) in [(19, "unknown"), (21, "ok")] {
        let row: mysql_async::Row = admin.query_first(admit(token)).await.unwrap().unwrap();
        assert_eq!(row.get::<String, _>(0).unwrap(), expected);
    }
    run_all(&mut next, &["update orders set v = 'swept'"]).await;
}

#[tokio::test]
async fn rebuilt_table_inherits_the_old_tables_guard() {
    let bed = MysqlBed::on(Arc::new(start_server(&[]))).await;
    let mut admin = bed.admin().await;
    for sql in [
        "create table orders_new like orders",
        "insert into orders_new select * from orders",
        "rename table orders to orders_old, orders_new to orders",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    let root = bed.server.url("root", "mysql");
    let notes = install::install(&bed.mysql(), Some(&root)).await.unwrap();
    assert!(
        notes.len() == 2
            && notes[0].what.contains("orders_old")
            && notes[1].what.contains("LAST_INSERT_ID"),
        "{notes:?}"
    );
    let mut app = bed.bypass().await;
    let write = run(&mut app, "update orders set v = 'x'").await;
    assert_eq!(refused(write).0, "FN002");
    run(&mut app, "update orders_old set v = 'x'")
        .await
        .unwrap();
    // A second install prints no notes for the operator.
    let notes = install::install(&bed.mysql(), Some(&root)).await.unwrap();
    assert_eq!(notes, []);
}

#[tokio::test]
async fn uninstall_is_complete_and_reversible() {
    let bed = MysqlBed::on(Arc::new(start_server(&[]))).await;
    let mut app = bed.bypass().await;
    let write = "update orders set v = 'x'";
    assert_eq!(refused(run(&mut app, write).await).0, "FN002");
    uninstall(&bed).await;
    run(&mut app, write).await.unwrap();
    uninstall(&bed).await;
    bed.install().await;
    assert_eq!(refused(run(&mut app, write).await).0, "FN002");
    // The printed script uninstalls the fence too.
    let mut admin = bed.admin().await;
    for statement in uninstall::sql(&bed.mysql()).lines() {
        run(&mut admin, statement).await.unwrap();
    }
    let left: Option<i64> = admin.query_first(LEFT).await.unwrap();
    assert_eq!(left, Some(0));
    // Uninstalling keeps an account that existed before the fence and has rights of its own.
    for sql in [
        "create user fence_gateway@'%'",
        "grant select on mysql.* to fence_gateway@'%'",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    bed.install().await;
    let url = bed.server.url("root", "mysql");
    let left = uninstall::uninstall(&bed.mysql(), Some(&url))
        .await
        .unwrap();
    assert!(left[0].what.contains("fence_gateway"), "{left:?}");
}

#[tokio::test]
async fn install_works_with_password_and_engine_policies_mariadb_only() {
    require_mariadb("not every package of it can check passwords");
    let server = start_server(&["--enforce-storage-engine=InnoDB"]);
    let bed = MysqlBed::on(Arc::new(server)).await;
    uninstall(&bed).await;
    let mut admin = bed.admin().await;
    run(&mut admin, "install soname 'simple_password_check'")
        .await
        .unwrap();
    let mut config = bed.mysql();
    config.password = Some("Gateway-4711".into());
    bed.try_install(&config).await.unwrap();
    gateway::backend::mysql::check::check(&config)
        .await
        .unwrap();
}
