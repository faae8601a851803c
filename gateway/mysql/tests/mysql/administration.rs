//! The manual's procedures for a fence in MariaDB: a copy for staging, backup and restore, and a
//! second gateway. `old_fences` covers rebuilt tables and uninstalling.

use std::fs::File;

use gateway_core::config::Upstream;
use gateway_fixtures::mysql::{MysqlBed, connect, refused, run};
use gateway_fixtures::scenarios::commands::succeed;
use gateway_mysql::{install, uninstall};

const WRITE: &str = "update orders set v = 'x'";

/// Runs `mariadb-dump` with the arguments `dump`, and feeds its output to `mariadb` with `load`.
fn dump_and_load(bed: &MysqlBed, dump: &[&str], load: &[&str]) {
    let file = bed.dir.path().join("dump.sql");
    let written = File::create(&file).unwrap();
    succeed(bed.mariadb_tool("mariadb-dump").args(dump).stdout(written));
    let dumped = File::open(&file).unwrap();
    succeed(bed.mariadb_tool("mariadb").args(load).stdin(dumped));
}

#[tokio::test]
async fn a_copy_without_triggers_can_be_written_without_tickets() {
    let bed = MysqlBed::alone().await;
    bed.sql("create database staging").await;
    bed.sql("grant all on staging.* to app@'%'").await;
    dump_and_load(&bed, &["--skip-triggers", &bed.database], &["staging"]);
    let mut app = connect(&bed.server.url("app", "staging")).await;
    run(&mut app, WRITE).await.unwrap();
}

#[tokio::test]
async fn a_restored_backup_keeps_its_guard_and_marks() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    drop((app, gateway));
    dump_and_load(&bed, &["--databases", &bed.database], &[]);
    bed.install().await;
    let write = run(&mut bed.bypass().await, WRITE).await;
    assert_eq!(refused(write).0, "FN002");
    let gateway = bed.gateway().await;
    let stale = bed.try_holder(gateway.address, &[("orders/1", 7)]).await;
    assert_eq!(refused(stale).0, "FN001");
    let mut new = bed.holder(gateway.address, &[("orders/1", 9)]).await;
    run(&mut new, WRITE).await.unwrap();
}

#[tokio::test]
async fn a_second_gateway_may_have_an_account_of_its_own() {
    let bed = MysqlBed::alone().await;
    let first = bed.gateway().await;
    let mut mysql = bed.mysql();
    mysql.user = "second_gateway".to_owned();
    let root = bed.server.url("root", "mysql");
    install::install(&mysql, Some(&root)).await.unwrap();
    let second = bed.gateway_with(|config| config.upstream = Upstream::new(mysql));
    let second = second.await;
    let mut old = bed.holder(first.address, &[("orders/1", 5)]).await;
    run(&mut old, WRITE).await.unwrap();
    let mut new = bed.holder(second.address, &[("orders/1", 6)]).await;
    run(&mut new, WRITE).await.unwrap();
    assert_eq!(refused(run(&mut old, WRITE).await).0, "FN001");
    bed.holder(first.address, &[("orders/1", 7)]).await;
}

#[tokio::test]
async fn a_users_own_database_named_fence_is_left_alone() {
    let bed = MysqlBed::alone().await;
    let (config, root) = (bed.mysql(), bed.server.url("root", "mysql"));
    bed.uninstall_fence().await;
    let mut admin = connect(&root).await;
    for sql in ["create database fence", "create table fence.posts (id int)"] {
        run(&mut admin, sql).await.unwrap();
    }
    for result in [
        install::install(&config, Some(&root)).await,
        uninstall::uninstall(&config, Some(&root)).await,
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("is not lockd's"), "{error}");
    }
    run(&mut admin, "select * from fence.posts").await.unwrap();
}
