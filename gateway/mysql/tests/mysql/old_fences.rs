//! Upgrading an earlier version's fence in MariaDB or MySQL in place, and uninstalling it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::mysql::{
    MysqlBed, number, refused, require_mariadb, run, run_all, start_server,
};
use gateway_fixtures::released::captured;
use gateway_fixtures::run_gateway;
use gateway_fixtures::scenarios::commands::assert_only_notes;
use gateway_mysql::check::check;
use gateway_mysql::{install, uninstall};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const VERSION_2: &str = "mysql_0.1.0";
const VERSION_3: &str = "mysql_0.2.0";
const VERSION_5: &str = "mysql_0.3.0";
const VERSION_6: &str = "mysql_0.4.0";
const VERSION_7: &str = "mysql_0.5.0";
pub(super) const VERSION_8: &str = "mysql_0.6.0";
pub(super) const REVISION_2: &str = "mysql_0.7.0";
pub(super) const REVISION_3: &str = "mysql_0.8.0";
const REVISION_4: &str = "mysql_0.10.0";
const REVISION_5: &str = "mysql_0.11.0";

/// The sequence number of a binding registration.
const BINDING: i64 = (3 << 61) + 2;

const UPGRADE: &str = "upgrade through 0.11.0, or stop all gateways, run this release's `gateway \
                       install`, and start the new programs";

const IN_MEMORY: &str = "select count(*) from information_schema.tables
    where table_schema = 'fence' and engine <> 'InnoDB'";

const ROUTINES: &str = "select routine_name from information_schema.routines
    where routine_schema = 'fence' order by routine_name";

/// Counts the remains of the fence: its schema, triggers and accounts.
const LEFT: &str = "select count(*) from (
    select schema_name from information_schema.schemata where schema_name = 'fence'
    union all select trigger_name from information_schema.triggers where trigger_name like 'fenc%'
    union all select user from mysql.user where user like 'fence%') t";

async fn uninstall(bed: &MysqlBed) {
    assert_eq!(bed.uninstall_fence().await, []);
    assert_eq!(bed.sql(LEFT).await, ["0"]);
}

/// Replaces the fence on the test's tables with that of an earlier version.
pub(super) async fn install_released(bed: &MysqlBed, release: &str) {
    uninstall(bed).await;
    run_released(bed, release).await;
}

/// Runs an earlier version's installation script.
pub(super) async fn run_released(bed: &MysqlBed, release: &str) {
    let admin = &mut bed.admin().await;
    run(admin, "set session sql_mode = ''").await.unwrap();
    let hex = |text: &str| text.bytes().map(|byte| format!("{byte:02x}")).collect();
    let (from, to): (String, String) = (hex("shop"), hex(&bed.database));
    let sql = captured(release)
        .replace("shop", &bed.database)
        .replace(&from, &to);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_5_of_version_8_is_upgraded_under_load() {
    upgrade_under_load(REVISION_5).await;
}

#[tokio::test]
async fn no_gateway_serves_on_a_fence_from_before_0_11_0() {
    let bed = MysqlBed::alone().await;
    let file = bed.settings().write(&bed.dir);
    let versions = [VERSION_2, VERSION_3, VERSION_5, VERSION_6, VERSION_7];
    let revisions = [VERSION_8, REVISION_2, REVISION_3, REVISION_4];
    for release in [&versions[..], &revisions].concat() {
        install_released(&bed, release).await;
        let mut without_rules = bed.mysql();
        without_rules.guards.clear();
        for config in [bed.mysql(), without_rules] {
            let findings = check(&config).await.unwrap();
            let stops = findings.iter().find(|it| it.opens);
            let names_way = stops.is_some_and(|it| it.what.contains(UPGRADE));
            assert!(names_way, "{release}: {findings:#?}");
        }
        let (code, said) = run_gateway(&["serve"], &file);
        assert!(
            code != Some(0) && said.contains(UPGRADE),
            "{release}: {said}"
        );
    }
}

#[tokio::test]
async fn a_fence_without_binding_registrations_admits_no_ticket_between_two_checks() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_5).await;
    bed.begin_era().await;
    let gateway = bed.gateway().await;
    let (code, text) = refused(bed.try_holder(gateway.address, &[("orders/1", 5)]).await);
    assert!(code == "FN004" && text.contains(UPGRADE), "{text}");
}

#[tokio::test]
async fn a_holder_on_the_fence_of_0_11_0_outlasts_the_upgrade_and_a_rebuild() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, REVISION_5).await;
    bed.begin_era().await;
    let findings = check(&bed.mysql()).await.unwrap();
    assert_only_notes(&findings);
    assert!(findings.iter().any(|it| it.what.ends_with("revision 5")));
    let gateway = bed.gateway_process();
    let mut app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let set = bed.present(&[("job", 5)]);
    run_all(&mut app, &["update orders set n = 1"]).await;
    run_all(&mut app, &["begin", &set, "update free set n = 1"]).await;
    bed.install().await;
    bed.maintain("optimize table fence.hw").await;
    bed.begin_era().await;
    run_all(&mut app, &["commit"]).await;
}

#[tokio::test]
async fn an_upgrade_that_is_replacing_the_revisions_procedure_stops_no_gateway() {
    let bed = MysqlBed::alone().await;
    let drop = "drop procedure fence.look_at_revision";
    run_all(&mut bed.admin().await, &[drop]).await;
    let findings = check(&bed.mysql()).await.unwrap();
    assert_only_notes(&findings);
    assert!(findings.iter().any(|it| it.what.contains("its revision")));
}

#[tokio::test]
async fn a_fence_of_0_10_0_that_hides_its_revision_is_still_too_old() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, REVISION_4).await;
    let drop = "drop procedure fence.look_at_revision";
    run_all(&mut bed.admin().await, &[drop]).await;
    let findings = check(&bed.mysql()).await.unwrap();
    let stops = findings
        .iter()
        .any(|it| it.opens && it.what.contains(UPGRADE));
    assert!(stops, "{findings:#?}");
}

#[tokio::test]
async fn a_holder_of_version_7_outlasts_the_upgrade_and_a_rebuild() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_7).await;
    bed.begin_era().await;
    let (mut admin, boot, mut app) = (bed.admin().await, bed.boot().await, bed.bypass().await);
    let id = app.id();
    let admit = format!("call fence.admit('job', '5', 1, {id}, {boot}, {BINDING}, 0)");
    run_all(&mut admin, &[&admit]).await;
    run_all(&mut app, &["begin", "update free set n = 1"]).await;
    bed.install().await;
    bed.maintain("optimize table fence.hw").await;
    bed.begin_era().await;
    run_all(&mut app, &["commit"]).await;
}

#[tokio::test]
async fn a_floor_that_0_10_0_has_stored_still_refuses_lower_tokens() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, REVISION_4).await;
    bed.begin_era().await;
    run_all(&mut bed.admin().await, &["call fence.raise_floor(10)"]).await;
    bed.install().await;
    let gateway = bed.gateway().await;
    let below = bed.try_holder(gateway.address, &[("orders/1", 9)]).await;
    assert_eq!(refused(below).0, "FN001");
    let mut holder = bed.holder(gateway.address, &[("orders/1", 10)]).await;
    run_all(&mut holder, &["update orders set n = 1"]).await;
}

#[tokio::test]
async fn registrations_of_version_6_outlast_the_upgrade() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_6).await;
    bed.begin_era().await;
    let (mut admin, boot, holder) = (bed.admin().await, bed.boot().await, bed.bypass().await);
    let id = holder.id();
    let admit = format!("call fence.admit('a\\nb', '5,5', 2, {id}, {boot}, {BINDING}, 0)");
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
    let release = format!("call fence.give_back({id}, {boot}, {BINDING}, false)");
    run_all(&mut admin, &[&release]).await;
    assert_eq!(overtaken(&mut admin).await, [None]);
    let left = "select count(*) from fence.held where lck <> ''";
    assert_eq!(number(&mut admin, left).await, 0);
}

#[tokio::test]
async fn a_table_with_the_triggers_of_version_3_stays_guarded_until_it_is_upgraded() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_3).await;
    let mut old = holder(&bed).await;

    // A table that only another configuration guards keeps its old triggers, which still need the
    // fence's MEMORY tables.
    let mut without_stock = bed.mysql();
    without_stock.guards.truncate(1);
    bed.try_install(&without_stock).await.unwrap();
    let mut admin = bed.admin().await;
    assert_eq!(number(&mut admin, IN_MEMORY).await, 2);
    let gateway = bed.gateway().await;
    let both = [("orders/1", 9), ("stock/1", 9)];
    let mut app = bed.holder(gateway.address, &both).await;
    let (orders, stock) = ("update orders set n = n + 1", "update stock set n = n + 1");
    run_all(&mut app, &[orders, stock]).await;
    assert_eq!(refused(run(&mut old, orders).await).0, "FN001");
    let mut outsider = bed.bypass().await;
    assert_eq!(refused(run(&mut outsider, stock).await).0, "FN002");
    bed.install().await;
    assert_eq!(number(&mut admin, IN_MEMORY).await, 0);
    run_all(&mut app, &[orders, stock]).await;
}

/// Upgrades an earlier release's fence under load, and checks that marks and admitted connections
/// stay and that no write is aborted.
async fn upgrade_under_load(release: &str) {
    let bed = MysqlBed::on(Arc::new(start_server(&["--default-time-zone=+03:00"]))).await;
    let of_new_fence = bed.sql(ROUTINES).await;
    install_released(&bed, release).await;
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
    assert_eq!(bed.sql(ROUTINES).await, of_new_fence);
    let findings = check(&bed.mysql()).await.unwrap();
    let problem = findings.iter().find(|it| it.severity == Severity::Problem);
    assert_eq!(problem, None);
    let gateway = bed.gateway().await;
    let stale = bed.try_holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(refused(stale).0, "FN001");
    run(&mut holder, "update orders set v = 'still'")
        .await
        .unwrap();
    let mut next = bed.holder(gateway.address, &[("orders/1", 8)]).await;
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
    let bed = MysqlBed::alone().await;
    for sql in [
        "create table orders_new like orders",
        "insert into orders_new select * from orders",
        "rename table orders to orders_old, orders_new to orders",
    ] {
        bed.sql(sql).await;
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
    let bed = MysqlBed::alone().await;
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
    assert_eq!(bed.sql(LEFT).await, ["0"]);
    // Uninstalling keeps an account that existed before the fence and has rights of its own.
    bed.sql("create user fence_gateway@'%'").await;
    bed.sql("grant select on mysql.* to fence_gateway@'%'")
        .await;
    bed.install().await;
    let left = bed.uninstall_fence().await;
    assert!(left[0].what.contains("fence_gateway"), "{left:?}");
}

#[tokio::test]
async fn install_works_with_password_and_engine_policies_mariadb_only() {
    require_mariadb("not every package of it can check passwords");
    let server = start_server(&["--enforce-storage-engine=InnoDB"]);
    let bed = MysqlBed::on(Arc::new(server)).await;
    uninstall(&bed).await;
    bed.sql("install soname 'simple_password_check'").await;
    let mut config = bed.mysql();
    config.password = Some("Gateway-4711".into());
    bed.try_install(&config).await.unwrap();
    check(&config).await.unwrap();
}
