//! The check of a MariaDB or MySQL fence with many tables, late answers or a missing privilege.

use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_fixtures::Database;
use gateway_fixtures::mysql::{MysqlBed, number, run_all};
use gateway_fixtures::scenarios::slow_checks::{
    assert_times_out, forwarder_to, release, until_held, work_across_restart,
    work_beside_slow_checks,
};
use gateway_mysql::check::check;
use gateway_mysql::limits::MYSQL_CHECK_BATCH_MAX;
use mysql_async::prelude::Queryable;

use super::old_fences::{REVISION_3, run_released};

async fn administer(bed: &MysqlBed, sql: &str) {
    run_all(&mut bed.admin().await, &Vec::from_iter(sql.split(';'))).await;
}

/// Creates a tenant with a loose collation and a cascading key, which the check both reports.
async fn create_tenant(bed: &MysqlBed, name: &str) {
    let sql = format!(
        "create database `{name}`; create table `{name}`.bills (id varchar(9) primary key, p int,
           foreign key (p) references {}.free (id) on delete cascade)",
        bed.database
    );
    administer(bed, &sql).await;
}

/// Returns the findings of a check, and the number of its queries.
async fn counted_check(bed: &MysqlBed) -> (Vec<Finding>, usize) {
    let mut admin = bed.admin().await;
    let mut executed = async || {
        let sql = "show global status like 'Com_stmt_execute'";
        let row: Option<(String, usize)> = admin.query_first(sql).await.unwrap();
        row.unwrap().1
    };
    let before = executed().await;
    let findings = check(&bed.mysql()).await.unwrap();
    (findings, executed().await - before)
}

#[tokio::test]
async fn a_slow_check_finishes_and_delays_no_reload_drain_or_stop() {
    Box::pin(work_beside_slow_checks(Database::Mysql)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_on_a_restarted_server_outlast_its_discovery() {
    let probe = "g.variable_name = 'Uptime'; call";
    Box::pin(work_across_restart(Database::Mysql, probe)).await;
}

#[tokio::test]
async fn an_unanswered_query_fails_the_check() {
    let bed = MysqlBed::new().await;
    let (forwarder, mut config) = (forwarder_to(&bed.server).await, bed.mysql());
    config.port = forwarder.address.port();
    for word in ["version()", "wsrep_on", "look_at_logins", "look_at_many"] {
        assert_times_out(&forwarder, word, check(&config)).await;
    }
}

#[tokio::test]
async fn batches_check_many_tables_in_few_queries() {
    let mut bed = MysqlBed::alone().await;
    let guarded = ["t_a", "t_z'\"ü", "t_zz"];
    for name in guarded {
        create_tenant(&bed, name).await;
    }
    // A dropped table has an empty result, which must not shift the later ones.
    administer(&bed, "create table gone like free").await;
    bed.add_rule("gone", "gone/%");
    bed.add_rule("t_*.bills", "bills/{id}");
    bed.install().await;
    administer(&bed, "drop table gone; drop trigger t_zz.fence_d_bills").await;
    for number in 0..MYSQL_CHECK_BATCH_MAX {
        let sql = "create database t_new; create table t_new.bills (id int) engine = memory";
        administer(&bed, &sql.replace("t_new", &format!("t_new{number}"))).await;
    }
    let (batched, queries) = counted_check(&bed).await;
    let count = |text: &str| batched.iter().filter(|it| it.what.contains(text)).count();
    assert_eq!(count("not under guard yet"), MYSQL_CHECK_BATCH_MAX);
    assert_eq!(count("t_zz.bills is not under guard ("), 1);
    assert_eq!(count("has been dropped"), 1);
    assert_eq!(count("has the collation"), guarded.len());
    assert_eq!(count("through the foreign key"), guarded.len());
    assert!(queries < MYSQL_CHECK_BATCH_MAX / 2, "{queries} queries");

    administer(&bed, "drop procedure fence.look_at_many").await;
    let error = check(&bed.mysql()).await.unwrap_err().to_string();
    assert!(error.contains("gateway install"), "{error}");
}

#[tokio::test]
async fn a_batch_that_ends_early_fails_the_check() {
    let bed = MysqlBed::alone().await;
    let signal = "signal sqlstate '45000' set message_text = 'broken off'";
    for (end, expected) in [("do 0", "1 results for 2"), (signal, "broken off")] {
        let create = format!(
            "create procedure fence.look_at_many(a text, b text) begin select 1; {end}; end"
        );
        let grant = "grant execute on procedure fence.look_at_many to fence_gateway";
        let replace = ["drop procedure fence.look_at_many", &create, grant];
        run_all(&mut bed.admin().await, &replace).await;
        let error = check(&bed.mysql()).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_tenant_that_is_dropped_during_the_check_stops_nobody() {
    let mut bed = MysqlBed::alone().await;
    create_tenant(&bed, "t_a").await;
    bed.add_rule("t_*.bills", "bills/{id}");
    bed.install().await;
    let (forwarder, mut config) = (forwarder_to(&bed.server).await, bed.mysql());
    config.port = forwarder.address.port();
    forwarder.line.hold_requests(Some("look_at_column"));
    let (found, ()) = tokio::join!(check(&config), async {
        until_held(&forwarder, 1).await;
        administer(&bed, "drop database t_a").await;
        release(&forwarder).await;
    });
    assert_eq!(found.unwrap().iter().find(|it| it.opens), None);
}

#[tokio::test]
async fn a_definer_without_process_is_a_problem_that_stops_no_gateway() {
    let bed = MysqlBed::alone().await;
    let problems = async |rules: usize| {
        let mut config = bed.mysql();
        config.guards.truncate(rules);
        let mut found = check(&config).await.unwrap();
        found.retain(|it| it.severity == Severity::Problem);
        found
    };
    administer(&bed, "revoke process on *.* from fence_owner@localhost").await;
    let found = problems(2).await;
    assert_eq!(found, problems(0).await);
    assert!(
        matches!(&found[..], [it] if it.what.contains("PROCESS") && !it.opens),
        "{found:#?}"
    );
    drop(bed.gateway_process());
    let remedy = found[0].remedy.as_ref().unwrap();
    administer(&bed, remedy.trim_end_matches(';')).await;
    assert_eq!(problems(2).await, []);
}

#[tokio::test]
async fn a_definer_without_process_takes_no_live_holder_for_gone() {
    let bed = MysqlBed::alone().await;
    let (boot, binding) = (bed.boot().await, (3_i64 << 61) + 2);
    let registrations_and_verdict = async || {
        let (mut admin, holder) = (bed.admin().await, bed.bypass().await);
        let id = holder.id();
        let admit = format!("call fence.admit('job/{id}', '5', 1, {id}, {boot}, {binding}, 0)");
        let revoke = "revoke process on *.* from fence_owner@localhost";
        run_all(&mut admin, &[&admit, revoke, "call fence.remove_orphans()"]).await;
        let held = format!("select count(*) from fence.held where connection = {id}");
        let held = number(&mut admin, &held).await;
        let end = format!("call fence.end_abandoned({id}, {boot}, fence.here())");
        (
            held,
            admin.query_first::<String, _>(end).await.unwrap().unwrap(),
        )
    };
    assert_eq!(registrations_and_verdict().await, (1, "killed".into()));
    // The control is the revision that had both faults.
    run_released(&bed, REVISION_3).await;
    assert_eq!(registrations_and_verdict().await, (0, "gone".into()));
}
