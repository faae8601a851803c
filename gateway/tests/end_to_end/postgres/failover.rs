//! Servers that are promoted or restored, and fences that are lost on the way: the gateway asks the
//! lock service about marks that a server may have forgotten. No client is let in for lack of a
//! mark.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use lockd_testbed::mariadb::replication;
use mysql_async::prelude::Queryable;

use crate::common::mysql::{self, MysqlBed, run};
use crate::common::pgbouncer::PrivatePooler;
use crate::common::redis::RedisBed;
use crate::common::{Bed, Running, granted, refused, until};
use crate::postgres::unbound::registered;

/// Checks that a server which may have lost marks admits only tokens that the cell grants. The cell
/// grants `orders/1` to token 8, and the server's own mark may still be 5.
async fn only_what_the_cell_grants(bed: &Bed, gateway: &Running) {
    for (lock, token) in [("orders/1", 5), ("orders/1", 7), ("orders/2", 6)] {
        let (code, message) = refused(bed.try_holder(gateway.address, &[(lock, token)]).await);
        let by_the_cell = message.contains("does not grant");
        assert!(code == "FN001" && by_the_cell, "{lock} {token}: {message}");
    }
    let app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let write = "update orders set v = 'after' where id = 1";
    app.batch_execute(write).await.unwrap();
    // This token is above the horizon, so no lost mark can be higher.
    bed.holder(gateway.address, &[("orders/2", 21)]).await;
    assert_eq!(bed.value("orders").await, "after");
}

#[tokio::test]
async fn a_promoted_postgresql_replica_asks_the_cell() {
    let mut bed = Bed::on(Arc::new(crate::common::start_server())).await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let replica = Arc::new(lockd_testbed::postgres::replica(&bed.server).unwrap());
    let there = crate::common::connect(&replica.url("postgres", &bed.database)).await;
    let mark = "select count(*) from fence.hw where token = 5";
    until(async || there.query_one(mark, &[]).await.unwrap().get::<_, i64>(0) == 1).await;
    // Cut off the replica while the primary continues.
    for cut in [
        "alter system set primary_conninfo = ''",
        "select pg_reload_conf()",
    ] {
        there.batch_execute(cut).await.unwrap();
    }
    let receivers = "select count(*) from pg_stat_wal_receiver";
    until(async || {
        there
            .query_one(receivers, &[])
            .await
            .unwrap()
            .get::<_, i64>(0)
            == 0
    })
    .await;
    let new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let write = "update orders set v = 'lost' where id = 1";
    new.batch_execute(write).await.unwrap();
    drop(gateway);
    let primary = std::mem::replace(&mut bed.server, replica);
    Arc::into_inner(primary).unwrap().crash();

    there.batch_execute("select pg_promote()").await.unwrap();
    assert_eq!(bed.value("orders").await, "start");
    bed.cell = granted(&[("orders/1", 8)], 20);
    let gateway = bed.gateway().await;
    only_what_the_cell_grants(&bed, &gateway).await;
}

#[tokio::test]
async fn a_restored_postgresql_dump_asks_the_cell() {
    let mut bed = Bed::on(Arc::new(crate::common::start_server())).await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    let gateway = bed.gateway().await;
    // No successor ends this session, so its registration in the dump names a live backend.
    let old = registered(&bed, &[("orders/1", 5)]).await;
    let programs = lockd_testbed::postgres::programs().unwrap();
    let (url, file) = (
        bed.server.url("postgres", &bed.database),
        bed.dir.path().join("dump"),
    );
    // The server and its connections stay up while the database is dumped and restored.
    let dump = ["--clean", "--if-exists", "--file"];
    succeeds(
        Command::new(programs.join("pg_dump"))
            .arg(&url)
            .args(dump)
            .arg(&file),
    );
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let stale = refused(old.batch_execute("update orders set v = 'late'").await);
    assert_eq!(stale.0, "FN001");
    let restore = [
        "--quiet",
        "--set=ON_ERROR_STOP=1",
        "--single-transaction",
        "--file",
    ];
    succeeds(
        Command::new(programs.join("psql"))
            .arg(&url)
            .args(restore)
            .arg(&file),
    );
    // The restored dump says that token 5 is admitted for a connection that is still open. Its
    // write must be refused anyway.
    let (code, message) = refused(old.batch_execute("update orders set v = 'late'").await);
    assert_eq!(code, "FN002", "{message}");
    only_what_the_cell_grants(&bed, &gateway).await;
}

/// Terminates all connections to a database, and waits until their backends have exited so that the
/// clients can notice.
async fn disconnect(server: &tokio_postgres::Client, database: &str) {
    let end = "select pid, pg_terminate_backend(pid) from pg_stat_activity where datname = $1";
    for row in server.query(end, &[&database]).await.unwrap() {
        let process = format!("/proc/{}", row.get::<_, i32>(0));
        until(async || !Path::new(&process).exists()).await;
    }
}

#[tokio::test]
async fn a_restored_postgresql_template_asks_the_cell() {
    let mut bed = Bed::on(Arc::new(crate::common::start_server())).await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    // Behind a pooler, sessions outlive the connections to the database.
    let pooler = PrivatePooler::start(bed.server.port(), 5);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let server = crate::common::connect(&bed.server.url("postgres", "postgres")).await;
    let database = &bed.database;
    let copy = format!("create database before template {database}");
    until(async || {
        disconnect(&server, database).await;
        server.batch_execute(&copy).await.is_ok()
    })
    .await;
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let write = "update orders set v = 'late' where id = 1";
    assert_eq!(refused(old.batch_execute(write).await).0, "FN001");
    // The client receives an error before the server is ready for the next query, so run one more
    // statement to wait for that.
    old.batch_execute("").await.unwrap();
    disconnect(&server, database).await;
    for swap in [
        format!("drop database {database} with (force)"),
        format!("alter database before rename to {database}"),
    ] {
        server.batch_execute(&swap).await.unwrap();
    }
    // Connect another client, so that the pooler notices that its connections to the database have
    // ended.
    bed.app(&gateway).await;
    // The copy of the database still says that token 5 is admitted, but that token's write must be
    // refused.
    let (code, message) = refused(old.batch_execute(write).await);
    assert_eq!(code, "FN004", "{message}");
    only_what_the_cell_grants(&bed, &gateway).await;
}

#[tokio::test]
async fn a_postgresql_fence_that_lost_its_marks_asks_the_cell() {
    let mut bed = Bed::on(Arc::new(crate::common::start_server())).await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    let admin = bed.admin().await;
    for lose in [
        "truncate fence.hw",
        "drop table fence.hw",
        "drop schema fence cascade",
    ] {
        let gateway = bed.gateway().await;
        let _holder = bed.holder(gateway.address, &[("orders/1", 8)]).await;
        admin.batch_execute(lose).await.unwrap();
        if lose.starts_with("drop") {
            let (code, message) =
                refused(bed.try_holder(gateway.address, &[("orders/1", 9)]).await);
            let is_explained = code == "FN004" && message.contains("gateway install");
            assert!(is_explained, "{lose}: {code} {message}");
            bed.install().await;
        }
        only_what_the_cell_grants(&bed, &gateway).await;
    }
}

#[tokio::test]
async fn a_paused_writer_blocks_no_new_era_in_postgresql() {
    let bed = Bed::on(Arc::new(crate::common::start_server())).await;
    let gateway = bed.gateway().await;
    let old = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let write = "begin; update orders set v = 'old' where id = 1";
    old.batch_execute(write).await.unwrap();
    let admin = bed.admin().await;
    admin.batch_execute("vacuum full fence.hw").await.unwrap();

    let new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    assert!(old.batch_execute("commit").await.is_err());
    assert_eq!(bed.value("orders").await, "start");
    let write = "update orders set v = 'new' where id = 1";
    new.batch_execute(write).await.unwrap();
}

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {said}");
}

/// Checks that MariaDB admits only tokens that the cell grants. Its locks begin with the name of
/// the database.
async fn only_what_the_cell_grants_in_mariadb(bed: &MysqlBed, gateway: &Running) {
    for (lock, token) in [("orders/1", 5), ("orders/1", 7), ("orders/2", 6)] {
        let (code, message) =
            mysql::refused(bed.try_holder(gateway.address, &[(lock, token)]).await);
        let by_the_cell = message.contains("does not grant");
        assert!(code == "FN001" && by_the_cell, "{lock} {token}: {message}");
    }
    let mut app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let write = "update orders set v = 'after' where id = 1";
    run(&mut app, write).await.unwrap();
    bed.holder(gateway.address, &[("orders/2", 21)]).await;
    assert_eq!(bed.value("orders").await, "after");
}

#[tokio::test]
async fn a_promoted_mariadb_replica_asks_the_cell() {
    let (primary, replica) = (
        mysql::start_server(&["--server-id=1"]),
        mysql::start_server(&["--server-id=2"]),
    );
    replication::follow(&replica, &primary).unwrap();
    let mut there = mysql::connect(&replica.url("root", "mysql")).await;
    let mut bed = MysqlBed::on(Arc::new(primary)).await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    replication::catch_up(&replica, &bed.server).unwrap();
    run(&mut there, "stop slave").await.unwrap();
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    drop(gateway);
    let primary = std::mem::replace(&mut bed.server, Arc::new(replica));
    Arc::into_inner(primary).unwrap().crash();

    replication::promote(&bed.server).unwrap();
    assert_eq!(bed.value("orders").await, "start");
    let lock = format!("{}/orders/1", bed.database);
    bed.cell = granted(&[(&lock, 8)], 20);
    let gateway = bed.gateway().await;
    only_what_the_cell_grants_in_mariadb(&bed, &gateway).await;
}

#[tokio::test]
async fn a_mariadb_fence_brought_back_by_a_dump_asks_the_cell() {
    let mut bed = MysqlBed::on(Arc::new(mysql::start_server(&[]))).await;
    let lock = format!("{}/orders/1", bed.database);
    bed.cell = granted(&[(&lock, 8)], 20);
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let port = bed.server.port().to_string();
    let to_server = [
        "--no-defaults",
        "-h",
        "127.0.0.1",
        "-P",
        &port,
        "-u",
        "root",
    ];
    let file = bed.dir.path().join("dump");
    let mut dump = Command::new("mariadb-dump");
    dump.args(to_server)
        .args(["--routines", "--triggers", "--databases", "fence"]);
    succeeds(dump.arg(&bed.database).stdout(create(&file)));
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    // A table's creation time has a resolution of one second.
    let mut admin = bed.admin().await;
    let later = "select now() > fence.made()";
    until(async || admin.query_first(later).await.unwrap() == Some(true)).await;
    let dumped = std::fs::File::open(&file).unwrap();
    succeeds(Command::new("mariadb").args(to_server).stdin(dumped));
    // A dump contains no privileges, so admissions fail after the restore until the fence is
    // installed again.
    let refusal = bed.try_holder(gateway.address, &[("orders/1", 9)]).await;
    let (code, message) = mysql::refused(refusal);
    let is_explained = code == "FN004" && message.contains("gateway install");
    assert!(is_explained, "{code} {message}");
    bed.install().await;
    only_what_the_cell_grants_in_mariadb(&bed, &gateway).await;
    assert!(run(&mut old, "update orders set v = 'late'").await.is_err());
    assert_eq!(bed.value("orders").await, "after");
}

#[tokio::test]
async fn a_mariadb_fence_that_lost_its_marks_asks_the_cell() {
    let mut bed = MysqlBed::on(Arc::new(mysql::start_server(&[]))).await;
    let lock = format!("{}/orders/1", bed.database);
    bed.cell = granted(&[(&lock, 8)], 20);
    let mut admin = bed.admin().await;
    for lose in [
        "truncate fence.hw",
        "drop table fence.hw",
        "drop schema fence",
    ] {
        let gateway = bed.gateway().await;
        let _holder = bed.holder(gateway.address, &[("orders/1", 8)]).await;
        run(&mut admin, lose).await.unwrap();
        let newer = bed.try_holder(gateway.address, &[("orders/1", 9)]).await;
        // Without its tables the fence is unavailable. Without its marks it asks the cell.
        let expected = if lose.starts_with("drop") {
            "FN004"
        } else {
            "FN001"
        };
        assert_eq!(mysql::refused(newer).0, expected, "{lose}");
        if lose.starts_with("drop") {
            bed.install().await;
        }
        only_what_the_cell_grants_in_mariadb(&bed, &gateway).await;
    }
}

#[tokio::test]
async fn losing_mariadbs_holder_list_voids_registrations() {
    let bed = MysqlBed::on(Arc::new(mysql::start_server(&[]))).await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let mut admin = bed.admin().await;
    run(&mut admin, "truncate fence.held").await.unwrap();
    let mut new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    assert!(run(&mut old, "update orders set v = 'late'").await.is_err());
    assert_eq!(bed.value("orders").await, "start");
    run(&mut new, "update orders set v = 'new'").await.unwrap();
}

#[tokio::test]
async fn a_paused_writer_blocks_no_new_era_in_mariadb() {
    let bed = MysqlBed::on(Arc::new(mysql::start_server(&[]))).await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    for sql in ["begin", "update orders set v = 'old'"] {
        run(&mut old, sql).await.unwrap();
    }
    let mut admin = bed.admin().await;
    run(&mut admin, "truncate fence.hw").await.unwrap();

    let mut new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    assert!(run(&mut old, "commit").await.is_err());
    assert_eq!(bed.value("orders").await, "start");
    run(&mut new, "update orders set v = 'new'").await.unwrap();
}

#[tokio::test]
async fn a_hard_link_to_mariadbs_marks_changes_nothing_mariadb_only() {
    mysql::require_mariadb("its tables have no such files");
    let bed = MysqlBed::on(Arc::new(mysql::start_server(&[]))).await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let mut admin = bed.admin().await;
    let made = "select fence.made()";
    let before: Option<String> = admin.query_first(made).await.unwrap();
    let directory = bed.server.directory();
    let (table, link) = (directory.join("data/fence/hw.frm"), directory.join("link"));
    // A table's creation time has a resolution of one second.
    until(async || {
        std::fs::hard_link(&table, &link).unwrap();
        std::fs::remove_file(&link).unwrap();
        run(&mut admin, "flush tables").await.unwrap();
        admin.query_first::<String, _>(made).await.unwrap() != before
    })
    .await;

    bed.holder(gateway.address, &[("orders/2", 3)]).await;
    let write = "update orders set v = 'x'";
    run(&mut holder, write).await.unwrap();
    let mut holder = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    run(&mut holder, write).await.unwrap();
}

fn create(file: &Path) -> Stdio {
    std::fs::File::create(file).unwrap().into()
}

/// Checks that Redis admits only tokens that the cell grants. The cell grants `orders/1` to token
/// 8, and the server may remember 5.
async fn only_what_the_cell_grants_in_redis(bed: &RedisBed, gateway: &Running) {
    let mut app = bed.app(gateway.address).await;
    for (lock, token) in [("orders/1", 5), ("orders/1", 7), ("orders/2", 6)] {
        let said = app.show(&[(lock, token)]).await;
        let by_the_cell = said.contains("does not grant");
        assert!(said.starts_with("-FENCED FN001") && by_the_cell, "{said}");
    }
    assert_eq!(app.show(&[("orders/1", 8)]).await, "+OK");
    assert_eq!(app.ask(&["SET", "orders:1", "after"]).await, "+OK");
    assert_eq!(app.show(&[("orders/2", 21)]).await, "+OK");
}

#[tokio::test]
async fn a_promoted_redis_replica_asks_the_cell() {
    let mut bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    assert_eq!(old.ask(&["SET", "orders:1", "old"]).await, "+OK");
    let replica = lockd_testbed::redis::start(&[]).unwrap();
    let mut there =
        crate::common::redis::Client::connect(([127, 0, 0, 1], replica.port()).into()).await;
    for follow in [
        &["CONFIG", "SET", "masteruser", "root"][..],
        &["CONFIG", "SET", "masterauth", "root"],
        &["REPLICAOF", "127.0.0.1", &bed.server.port().to_string()],
    ] {
        assert_eq!(there.ask(follow).await, "+OK", "{follow:?}");
    }
    until(async || there.ask(&["GET", "orders:1"]).await == "$old").await;
    // Promote the replica while the old primary continues, unaware.
    assert_eq!(there.ask(&["REPLICAOF", "NO", "ONE"]).await, "+OK");
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    drop(gateway);
    bed.server = replica;
    bed.make_users().await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    let gateway = bed.gateway().await;
    only_what_the_cell_grants_in_redis(&bed, &gateway).await;
}

#[tokio::test]
async fn tickets_are_revalidated_after_a_redis_restore() {
    let mut bed = RedisBed::new().await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let mut root = bed.root().await;
    assert_eq!(
        root.ask(&["HSET", "lockd:fence", "m:orders/1", "5 1"])
            .await,
        ":0"
    );
    assert_eq!(root.ask(&["SAVE"]).await, "+OK");
    bed.server.crash();
    bed.server.run().unwrap();
    bed.make_users().await;
    assert!(
        bed.root()
            .await
            .ask(&["HGET", "lockd:fence", "m:orders/1"])
            .await
            .starts_with("$5")
    );
    only_what_the_cell_grants_in_redis(&bed, &gateway).await;
}

#[tokio::test]
async fn evicting_the_redis_fence_fails_closed() {
    let mut bed = RedisBed::new().await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let mut root = bed.root().await;
    let set = |name, value| ["CONFIG", "SET", name, value];
    assert_eq!(
        root.ask(&set("maxmemory-policy", "allkeys-random")).await,
        "+OK"
    );
    assert_eq!(root.ask(&set("maxmemory", "1")).await, "+OK");
    until(async || {
        root.ask(&["SET", "free:1", "v"]).await;
        root.ask(&["EXISTS", "lockd:fence"]).await == ":0"
    })
    .await;
    // Redis is out of memory and has nothing left to evict. Admissions are refused, so the fence
    // fails closed.
    let mut other = bed.app(gateway.address).await;
    let said = other.show(&[("orders/1", 9)]).await;
    assert!(said.starts_with("-FENCED FN004"), "{said}");
    assert_eq!(root.ask(&set("maxmemory", "0")).await, "+OK");
    only_what_the_cell_grants_in_redis(&bed, &gateway).await;
    assert_eq!(holder.ask(&["SET", "orders:1", "late"]).await, "closed");
}
