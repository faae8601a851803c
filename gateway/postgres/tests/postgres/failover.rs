//! Servers that are promoted or restored, and fences that are lost on the way: the gateway asks the
//! lock service about marks that a server may have forgotten. No client is let in for lack of a
//! mark.

use std::fs::File;
use std::path::Path;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::scenarios::commands::{postgres_tool, succeed};
use gateway_fixtures::unbound::registered;
use gateway_fixtures::{
    Bed, Database, Failure, Fixture, Running, granted, mysql, refused, tests, until,
};
use lockd_testbed::mariadb::replication;
use lockd_testbed::{Server, postgres};

tests!(Postgres, Mysql:
    a_fence_that_lost_its_marks_asks_the_cell,
    a_paused_writer_blocks_no_new_era,
);

async fn refusal(bed: &Fixture, gateway: &Running, grant: (&str, u64)) -> Failure {
    let holder = bed.try_holder(gateway.address, &[grant]).await;
    holder.err().expect("it was not refused")
}

/// Checks that a server which may have lost marks admits only tokens that the cell grants. The cell
/// grants `orders/1` to token 8, and the server's own mark may still be 5.
async fn only_what_the_cell_grants(bed: &Fixture, gateway: &Running) {
    for grant in [("orders/1", 5), ("orders/1", 7), ("orders/2", 6)] {
        let Failure { code, message, .. } = refusal(bed, gateway, grant).await;
        let by_the_cell = message.contains("does not grant");
        assert!(code == "FN001" && by_the_cell, "{grant:?}: {message}");
    }
    let mut app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    app.run("update orders set v = 'after' where id = 1").await;
    // This token is above the horizon, so no lost mark can be higher.
    bed.holder(gateway.address, &[("orders/2", 21)]).await;
    assert_eq!(bed.value("orders").await, "after");
}

/// Checks that a broken fence admits nobody and names the remedy, and installs the fence again.
async fn reinstall_as_advised(bed: &Fixture, gateway: &Running) {
    let Failure { code, message, .. } = refusal(bed, gateway, ("orders/1", 9)).await;
    let is_explained = code == "FN004" && message.contains("gateway install");
    assert!(is_explained, "{code} {message}");
    bed.install_fence().await;
}

/// Creates a database on a server of its own, whose cell grants `orders/1` to token 8.
async fn granting(kind: Database) -> Fixture {
    let mut bed = Fixture::alone(kind).await;
    bed.cell = granted(&[(&bed.lock("orders/1"), 8)], 20);
    bed
}

/// Kills the primary, and promotes a replica that has missed the holder of token 8.
async fn fail_over(mut bed: Fixture, replica: Server) {
    std::mem::replace(bed.own_server(), replica).crash();
    let promote = bed
        .kind
        .choose::<fn(&Server) -> _>(postgres::replication::promote, replication::promote);
    promote(&bed.server).unwrap();
    assert_eq!(bed.value("orders").await, "start");
    bed.cell = granted(&[(&bed.lock("orders/1"), 8)], 20);
    only_what_the_cell_grants(&bed, &bed.gateway().await).await;
}

async fn a_fence_that_lost_its_marks_asks_the_cell(kind: Database) {
    let bed = granting(kind).await;
    let drop_fence = kind.choose("drop schema fence cascade", "drop schema fence");
    for lose in ["truncate fence.hw", "drop table fence.hw", drop_fence] {
        let gateway = bed.gateway().await;
        let _holder = bed.holder(gateway.address, &[("orders/1", 8)]).await;
        bed.sql(lose).await;
        // Without its tables the fence is unavailable. Without its marks it asks the cell.
        if lose.starts_with("drop") {
            reinstall_as_advised(&bed, &gateway).await;
        } else {
            assert_eq!(refusal(&bed, &gateway, ("orders/1", 9)).await.code, "FN001");
        }
        only_what_the_cell_grants(&bed, &gateway).await;
    }
}

async fn a_paused_writer_blocks_no_new_era(kind: Database) {
    let bed = Fixture::alone(kind).await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    old.run_all(&["begin", "update orders set v = 'old'"]).await;
    let rebuild = kind.choose("vacuum full fence.hw", "truncate fence.hw");
    bed.sql(rebuild).await;

    let mut new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    old.refusal("commit").await;
    assert_eq!(bed.value("orders").await, "start");
    new.run("update orders set v = 'new'").await;
}

#[tokio::test]
async fn a_promoted_postgresql_replica_asks_the_cell() {
    let bed = Fixture::alone(Database::Postgres).await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let replica = postgres::replica(&bed.server).unwrap();
    let mut there = bed.log_in("postgres", replica.address()).await.unwrap();
    let mark = "select count(*) from fence.hw where token = 5";
    until(async || there.number(mark).await == 1).await;
    // Cut off the replica while the primary continues.
    there.run("alter system set primary_conninfo = ''").await;
    there.run("select pg_reload_conf()").await;
    let receivers = "select count(*) from pg_stat_wal_receiver";
    until(async || there.number(receivers).await == 0).await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    new.run("update orders set v = 'lost' where id = 1").await;
    drop(gateway);
    fail_over(bed, replica).await;
}

#[tokio::test]
async fn a_restored_postgresql_dump_asks_the_cell() {
    let bed = Bed(granting(Database::Postgres).await);
    let gateway = bed.gateway().await;
    // No successor ends this session, so its registration in the dump names a live backend.
    let old = registered(&bed, &[("orders/1", 5)]).await;
    let (url, file) = (bed.admin_url(), bed.dir.path().join("dump"));
    // The server and its connections stay up while the database is dumped and restored.
    let dump = [&url, "--clean", "--if-exists", "--file"];
    succeed(postgres_tool("pg_dump").args(dump).arg(&file));
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    let stale = refused(old.batch_execute("update orders set v = 'late'").await);
    assert_eq!(stale.0, "FN001");
    let restore = [&url, "-q", "--set=ON_ERROR_STOP=1", "-1", "--file"];
    succeed(postgres_tool("psql").args(restore).arg(&file));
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
    let bed = Bed(granting(Database::Postgres).await);
    // Behind a pooler, sessions outlive the connections to the database.
    let pooler = PrivatePooler::start(bed.server.port(), 5);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let server = gateway_fixtures::connect(&bed.server.url("postgres", "postgres")).await;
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
async fn a_promoted_mariadb_replica_asks_the_cell() {
    let [primary, replica] =
        ["--server-id=1", "--server-id=2"].map(|id| mysql::start_server(&[id]));
    replication::follow(&replica, &primary).unwrap();
    let bed = Fixture::on(Database::Mysql, primary).await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    replication::catch_up(&replica, &bed.server).unwrap();
    let mut there = bed.log_in("root", replica.address()).await.unwrap();
    there.run("stop slave").await;
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    drop(gateway);
    fail_over(bed, replica).await;
}

#[tokio::test]
async fn a_mariadb_fence_brought_back_by_a_dump_asks_the_cell() {
    let bed = granting(Database::Mysql).await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let file = bed.dir.path().join("dump");
    let mut dump = bed.mariadb_tool("mariadb-dump");
    dump.args(["--routines", "--triggers", "--databases", "fence"]);
    succeed(dump.arg(&bed.database).stdout(File::create(&file).unwrap()));
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    // A table's creation time has a resolution of one second.
    let mut admin = bed.admin().await;
    until(async || admin.number("select now() > fence.made()").await == 1).await;
    succeed(bed.mariadb_tool("mariadb").stdin(File::open(file).unwrap()));
    // A dump contains no privileges, so admissions fail after the restore until the fence is
    // installed again.
    reinstall_as_advised(&bed, &gateway).await;
    only_what_the_cell_grants(&bed, &gateway).await;
    old.refusal("update orders set v = 'late'").await;
    assert_eq!(bed.value("orders").await, "after");
}

#[tokio::test]
async fn losing_mariadbs_holder_list_voids_registrations() {
    let bed = Fixture::alone(Database::Mysql).await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    bed.sql("truncate fence.held").await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    old.refusal("update orders set v = 'late'").await;
    assert_eq!(bed.value("orders").await, "start");
    new.run("update orders set v = 'new'").await;
}

#[tokio::test]
async fn a_hard_link_to_mariadbs_marks_changes_nothing_mariadb_only() {
    mysql::require_mariadb("its tables have no such files");
    let bed = Fixture::alone(Database::Mysql).await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let mut admin = bed.admin().await;
    let made = "select fence.made()";
    let before = admin.run(made).await;
    let directory = bed.server.directory();
    let (table, link) = (directory.join("data/fence/hw.frm"), directory.join("link"));
    // A table's creation time has a resolution of one second.
    until(async || {
        std::fs::hard_link(&table, &link).unwrap();
        std::fs::remove_file(&link).unwrap();
        admin.run("flush tables").await;
        admin.run(made).await != before
    })
    .await;

    bed.holder(gateway.address, &[("orders/2", 3)]).await;
    let write = "update orders set v = 'x'";
    holder.run(write).await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    holder.run(write).await;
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
        gateway_fixtures::redis::Client::connect(([127, 0, 0, 1], replica.port()).into()).await;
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
    *bed.own_server() = replica;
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
    bed.crash_and_run();
    bed.make_users().await;
    let mut root = bed.root().await;
    let mark = root.ask(&["HGET", "lockd:fence", "m:orders/1"]).await;
    assert!(mark.starts_with("$5"), "{mark}");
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
