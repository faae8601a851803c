//! `gateway install`, `check`, `serve` and `fences` as processes against MariaDB, and the check's
//! findings.

use std::fs::File;

use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_fixtures::mysql::{MysqlBed, refused, run};
use gateway_fixtures::run_gateway;
use gateway_fixtures::scenarios::commands::{assert_only_notes, expect_gateway, succeed};
use gateway_mysql::check::check;

/// Returns the problem whose text contains `says`.
fn problem<'a>(findings: &'a [Finding], says: &str) -> &'a Finding {
    findings
        .iter()
        .find(|f| f.severity == Severity::Problem && f.what.contains(says))
        .unwrap_or_else(|| panic!("no problem says {says:?}: {findings:#?}"))
}

#[tokio::test]
async fn running_every_remedy_leaves_the_administrator_its_rights() {
    let bed = MysqlBed::alone().await;
    let findings = check(&bed.mysql()).await.unwrap();
    let of_root = findings.iter().filter(|it| it.what.starts_with("'root'@"));
    let remedies: Vec<_> = of_root.filter_map(|it| it.remedy.as_ref()).collect();
    assert!(remedies.iter().any(|sql| sql.contains("revoke ")));
    let mut admin = bed.admin().await;
    for sql in remedies.iter().filter(|sql| sql.contains("revoke ")) {
        run(&mut admin, sql).await.unwrap();
    }
    bed.sql("create database other").await;
}

#[tokio::test]
async fn the_check_finds_ways_to_bypass_the_fence() {
    let mut bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    for sql in [
        "create table parent (id int primary key) engine = InnoDB",
        "create table child (id int primary key, p int, constraint to_parent foreign key (p) \
         references parent (id) on delete cascade) engine = InnoDB",
        "create table old (id int primary key) engine = MyISAM",
        "create user nosy",
        "grant select, update on fence.* to nosy",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    bed.add_rule("child", "orders/%");
    bed.add_rule("old", "orders/%");
    bed.install().await;
    let findings = check(&bed.mysql()).await.unwrap();
    problem(&findings, "to_parent");
    for says in ["MyISAM", "'nosy'@'%' can switch the fence off"] {
        let remedy = problem(&findings, says).remedy.as_ref().unwrap();
        bed.sql(remedy.trim_end_matches(';')).await;
    }
    // A cascade changes rows of the guarded table, and no trigger fires.
    for sql in [
        "insert into parent values (1)",
        "set foreign_key_checks = 1",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    // If the foreign key's parent table is guarded by the same lock, the parent's trigger blocks a
    // stale cascade.
    bed.add_rule("parent", "orders/%");
    bed.install().await;
    assert_only_notes(&check(&bed.mysql()).await.unwrap());
    let mut stray = bed.bypass().await;
    assert_eq!(
        refused(run(&mut stray, "delete from parent").await).0,
        "FN002"
    );
    // The check detects a fence trigger that was modified.
    for sql in [
        "drop trigger fence_u_old",
        "create trigger fence_u_old before update on old for each row do 1",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    let findings = check(&bed.mysql()).await.unwrap();
    problem(
        &findings,
        &format!("{}.old is not under guard", bed.database),
    );
}

#[tokio::test]
async fn the_check_says_how_to_free_an_unlisted_table() {
    let mut bed = MysqlBed::alone().await;
    bed.add_rule("free", "free/%");
    bed.install().await;
    let forgotten = |findings: Vec<Finding>| {
        let mut notes = findings.into_iter();
        notes.find(|finding| finding.what.contains("free is under guard by no rule"))
    };
    assert_eq!(forgotten(check(&bed.mysql()).await.unwrap()), None);
    bed.rules.clear();
    bed.install().await;
    let mut stray = bed.bypass().await;
    let write = "update free set v = 'x'";
    assert_eq!(refused(run(&mut stray, write).await).0, "FN002");
    let note = forgotten(check(&bed.mysql()).await.unwrap()).unwrap();
    let mut admin = bed.admin().await;
    for sql in note.remedy.unwrap().lines() {
        run(&mut admin, sql.trim_end_matches(';')).await.unwrap();
    }
    run(&mut stray, write).await.unwrap();
    assert_eq!(forgotten(check(&bed.mysql()).await.unwrap()), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_report_a_pattern_without_tables() {
    let mut bed = MysqlBed::alone().await;
    bed.add_rule("tennant_*.orders", "orders/%");
    let file = bed.settings().write(&bed.dir);
    let url = bed.server.url("root", "");
    for command in [&["install", "--admin", &url][..], &["check"]] {
        let text = expect_gateway(command, &file, 0, "note: no table matches tennant_*.orders");
        assert!(text.contains("3 guard rules"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstall_without_rights_asks_for_an_administrator() {
    let bed = MysqlBed::alone().await;
    let file = bed.settings().write(&bed.dir);
    let url = bed.server.url("app", "");
    for command in [&["uninstall", "--admin", &url][..], &["uninstall"]] {
        expect_gateway(command, &file, 1, "lacks the rights");
    }
    assert_eq!(run_gateway(&["check"], &file).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_report_a_missing_or_broken_fence() {
    let bed = MysqlBed::alone().await;
    let file = bed.settings().write(&bed.dir);
    expect_gateway(&["check"], &file, 0, "holds for 2 guard rules");
    bed.sql("drop trigger fence_d_orders").await;
    expect_gateway(
        &["check"],
        &file,
        1,
        "as its rule says\n    run `gateway install`\n",
    );
    expect_gateway(&["serve"], &file, 1, "gateway check");
    // The printed script, run by the command-line client, installs the same fence.
    let printed = expect_gateway(&["install", "--print"], &file, 0, "");
    let script = bed.dir.path().join("install.sql");
    std::fs::write(&script, printed).unwrap();
    succeed(
        bed.mariadb_tool("mariadb")
            .stdin(File::open(script).unwrap()),
    );
    assert_eq!(run_gateway(&["check"], &file).0, Some(0));
    bed.sql("drop database fence").await;
    expect_gateway(&["check"], &file, 1, "gateway install");
    assert_ne!(run_gateway(&["install"], &file).0, Some(0));
    let url = bed.server.url("root", "");
    expect_gateway(&["install", "--admin", &url], &file, 0, "2 tables");
    bed.begin_era().await;
    let process = bed.gateway_process();
    let _holder = bed.holder(process.address, &[("orders/1", 9)]).await;
    assert!(expect_gateway(&["fences"], &file, 0, "orders/1").contains('9'));
    expect_gateway(&["fences", "--json"], &file, 0, "\"token\":\"9\"");
    assert_eq!(
        run_gateway(&["fences", "--highest"], &file),
        (Some(0), "9\n".into())
    );
    let nobody = lockd_testbed::free_address().unwrap();
    bed.settings_at(nobody).write(&bed.dir);
    expect_gateway(&["serve"], &file, 3, "cannot talk");
}
