//! `gateway install`, `check`, `serve` and `fences` as processes against MariaDB, and the check's
//! findings.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::Arc;

use gateway::backend::mysql::check::check;
use gateway::telemetry::findings::{Finding, Severity};

use crate::common::mysql::{MysqlBed, refused, run, start_server};
use crate::common::run_gateway;

fn gateway(bed: &MysqlBed, arguments: &[&str]) -> (Option<i32>, String) {
    run_gateway(arguments, &bed.dir.path().join("gateway.toml"))
}

fn write_config(bed: &MysqlBed, text: &str) {
    std::fs::write(bed.dir.path().join("gateway.toml"), text).unwrap();
}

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
    run(&mut bed.admin().await, "create database other")
        .await
        .unwrap();
}

#[tokio::test]
async fn the_check_finds_ways_to_bypass_the_fence() {
    let mut bed = MysqlBed::on(Arc::new(start_server(&[]))).await;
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
    let database = bed.database.clone();
    let rule =
        |table: &str| format!("[[guard]]\ntable = \"{table}\"\nlock = \"{database}/orders/%\"\n");
    bed.rules = rule("child") + &rule("old");
    bed.install().await;
    let findings = check(&bed.mysql()).await.unwrap();
    problem(&findings, "to_parent");
    let remedy = problem(&findings, "MyISAM").remedy.clone().unwrap();
    run(&mut admin, remedy.trim_end_matches(';')).await.unwrap();
    let remedy = problem(&findings, "'nosy'@'%' can switch the fence off")
        .remedy
        .clone()
        .unwrap();
    run(&mut admin, remedy.trim_end_matches(';')).await.unwrap();
    // A cascade changes rows of the guarded table, and no trigger fires.
    for sql in [
        "insert into parent values (1)",
        "set foreign_key_checks = 1",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    // If the foreign key's parent table is guarded by the same lock, the parent's trigger blocks a
    // stale cascade.
    bed.rules += &rule("parent");
    bed.install().await;
    let findings = check(&bed.mysql()).await.unwrap();
    assert!(
        findings.iter().all(|f| f.severity == Severity::Note),
        "{findings:#?}"
    );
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
    problem(&findings, &format!("{database}.old is not under guard"));
}

#[tokio::test]
async fn the_check_says_how_to_free_an_unlisted_table() {
    let mut bed = MysqlBed::on(Arc::new(start_server(&[]))).await;
    let rule = "[[guard]]\ntable = \"free\"\nlock = \"free/%\"\n";
    bed.rules = rule.to_owned();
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
    write_config(&bed, &bed.config_text());
    let url = bed.server.url("root", "");
    for command in [&["install", "--admin", &url][..], &["check"]] {
        let (code, text) = gateway(&bed, command);
        let has_note = text.contains("note: no table matches tennant_*.orders");
        assert!(
            code == Some(0) && has_note && text.contains("3 guard rules"),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstall_without_rights_asks_for_an_administrator() {
    let bed = MysqlBed::alone().await;
    write_config(&bed, &bed.config_text());
    let url = bed.server.url("app", "");
    for command in [&["uninstall", "--admin", &url][..], &["uninstall"]] {
        let (code, text) = gateway(&bed, command);
        assert!(
            code == Some(1) && text.contains("lacks the rights"),
            "{text}"
        );
    }
    assert_eq!(gateway(&bed, &["check"]).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_report_a_missing_or_broken_fence() {
    let bed = MysqlBed::on(Arc::new(start_server(&[]))).await;
    write_config(&bed, &bed.config_text());
    let (code, text) = gateway(&bed, &["check"]);
    assert!(
        code == Some(0) && text.contains("holds for 2 guard rules"),
        "{text}"
    );
    let mut admin = bed.admin().await;
    run(&mut admin, "drop trigger fence_d_orders")
        .await
        .unwrap();
    let (code, text) = gateway(&bed, &["check"]);
    assert!(
        code == Some(1) && text.contains("as its rule says\n    run `gateway install`\n"),
        "{text}"
    );
    let (code, text) = gateway(&bed, &["serve"]);
    assert!(code == Some(1) && text.contains("gateway check"), "{text}");
    // The printed script, run by the command-line client, installs the same fence.
    let (code, printed) = gateway(&bed, &["install", "--print"]);
    assert_eq!(code, Some(0));
    let mut client = Command::new("mariadb")
        .args(["--no-defaults", "-h", "127.0.0.1", "-u", "root"])
        .args(["-P", &bed.server.port().to_string()])
        .stdin(Stdio::piped())
        .spawn()
        .expect("the client is needed: run `apt-get install mariadb-client`");
    client
        .stdin
        .take()
        .unwrap()
        .write_all(printed.as_bytes())
        .unwrap();
    assert!(client.wait().unwrap().success());
    assert_eq!(gateway(&bed, &["check"]).0, Some(0));
    run(&mut admin, "drop database fence").await.unwrap();
    let (code, text) = gateway(&bed, &["check"]);
    assert!(
        code == Some(1) && text.contains("gateway install"),
        "{text}"
    );
    assert_ne!(gateway(&bed, &["install"]).0, Some(0));
    let url = bed.server.url("root", "");
    let (code, text) = gateway(&bed, &["install", "--admin", &url]);
    assert!(code == Some(0) && text.contains("2 tables"), "{text}");
    bed.begin_era().await;
    let process = bed.gateway_process();
    let _holder = bed.holder(process.address, &[("orders/1", 9)]).await;
    let (code, text) = gateway(&bed, &["fences"]);
    assert!(
        code == Some(0) && text.contains("9") && text.contains("orders/1"),
        "{text}"
    );
    let (code, text) = gateway(&bed, &["fences", "--json"]);
    assert!(
        code == Some(0) && text.contains("\"token\":\"9\""),
        "{text}"
    );
    assert_eq!(
        gateway(&bed, &["fences", "--highest"]),
        (Some(0), "9\n".into())
    );
    let elsewhere = bed
        .config_text()
        .replace(&format!(":{}/", bed.server.port()), ":1/");
    write_config(&bed, &elsewhere);
    let (code, text) = gateway(&bed, &["serve"]);
    assert!(code == Some(3) && text.contains("cannot talk"), "{text}");
}
