//! A holder's statement that is still running when its server becomes the primary again.

use std::sync::Arc;

use lockd::dev::DevCell;
use lockd_testbed::{mariadb, postgres};
use mysql_async::prelude::Queryable;

use super::{Mariadb, Pair, Postgres, serve, ticket};
use crate::common::mysql::{self, MysqlBed};
use crate::common::{self, Bed, in_time, until};

/// Switches over and back while a holder runs `endless`, and lets a successor write on both
/// servers. `is_running` looks for that statement, and `rejoin` runs before the switch back.
async fn switch_twice<P: Pair>(
    pair: &mut P,
    endless: &str,
    is_running: impl AsyncFn(&P) -> bool,
    rejoin: impl AsyncFn(&P),
) {
    let (cell, dir) = (DevCell::start(None).unwrap(), tempfile::tempdir().unwrap());
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let (primary, replica) = pair.servers();
    let (primary, replica) = (primary.address(), replica.address());
    let text = pair
        .config_text()
        .replace("client.toml", &cell.gateway_config().display().to_string())
        .replace(&primary, &format!("{primary},{replica}"));
    let gateway = serve(dir.path(), "gateway.toml", &text);
    let first = locks.lock(pair.lock(1)).acquire().await.unwrap();
    pair.write(&gateway, &ticket(&first)).await.unwrap();
    let mut old = pair.holder(&gateway, &ticket(&first)).await.unwrap();
    let (closed, ()) = tokio::join!(in_time(P::run(&mut old, endless)), async {
        until(async || is_running(pair).await).await;
        pair.set_read_only(true).await;
        pair.promote();
    });
    assert!(closed.is_err());
    first.release().await.unwrap();
    let second = locks.lock(pair.lock(1)).acquire().await.unwrap();
    pair.write(&gateway, &ticket(&second)).await.unwrap();
    rejoin(pair).await;
    pair.servers().1.crash();
    assert!(is_running(pair).await);
    pair.set_read_only(false).await;
    pair.write(&gateway, &ticket(&second)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_postgresql_statement_ends_before_its_successor_writes_on_the_returned_server() {
    let bed = Bed::on(Arc::new(common::start_server())).await;
    let admin = bed.admin().await;
    // By default, the server itself ends a holder's statement soon after its connection.
    let let_finish = "alter role app set client_connection_check_interval = 0";
    admin.batch_execute(let_finish).await.unwrap();
    let standby = postgres::replica(&bed.server).unwrap();
    let sql = "select from pg_stat_activity where usename = 'app' and wait_event = 'PgSleep'";
    let is_running = async |_: &Postgres| admin.execute(sql, &[]).await.unwrap() > 0;
    let (mut pair, endless) = (Postgres(bed, standby), "select pg_sleep(600)");
    Box::pin(switch_twice(&mut pair, endless, &is_running, async |_| {})).await;
    assert!(!is_running(&pair).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_procedure_ends_before_its_successor_writes_on_the_returned_server_mariadb_only() {
    mysql::require_mariadb("its statements for replication differ");
    let start = |id: &str| mysql::start_server(&[id, "--log-slave-updates", "--gtid-strict-mode"]);
    let (primary, replica) = (start("--server-id=1"), start("--server-id=2"));
    mariadb::replication::follow(&replica, &primary).unwrap();
    let mut pair = Mariadb(MysqlBed::on(Arc::new(primary)).await, replica);
    let create = "create procedure endless() \
                  begin do get_lock('endless', 0); loop do sleep(0.1); end loop; end";
    mysql::run_all(&mut pair.0.admin().await, &[create]).await;
    let sql = "select is_free_lock('endless')";
    let is_running = async |it: &Mariadb| mysql::number(&mut it.0.admin().await, sql).await == 0;
    let rejoin = async |Mariadb(bed, interim): &Mariadb| {
        let mut old = bed.admin().await;
        mysql::run_all(&mut old, &["set global gtid_slave_pos = @@gtid_binlog_pos"]).await;
        mariadb::replication::follow(&bed.server, interim).unwrap();
        mariadb::replication::catch_up(&bed.server, interim).unwrap();
        mysql::run_all(&mut old, &["stop slave", "reset slave all"]).await;
    };
    Box::pin(switch_twice(
        &mut pair,
        "call endless()",
        &is_running,
        rejoin,
    ))
    .await;
    assert!(!is_running(&pair).await);
}

#[tokio::test]
async fn only_a_connection_of_the_same_server_and_run_is_killed_in_mysql_and_mariadb() {
    let mut bed = MysqlBed::alone().await;
    let earlier = bed.boot().await;
    let server = Arc::get_mut(&mut bed.server).unwrap();
    server.stop();
    server.run().unwrap();
    let (mut admin, mut other) = (bed.admin().await, bed.bypass().await);
    mysql::run_all(&mut admin, &["call fence.identify(connection_id())"]).await;
    let current = bed.boot().await;
    for (boot, server, expected) in [
        (earlier, "fence.here()", "gone"),
        (1, "fence.here()", "unknown"),
        (current, "'another:3306/2'", "elsewhere"),
        (current, "fence.here()", "killed"),
    ] {
        let call = format!("call fence.end_abandoned({}, {boot}, {server})", other.id());
        let answer: Option<String> = admin.query_first(call).await.unwrap();
        assert_eq!(answer.unwrap(), expected);
        assert_eq!(other.ping().await.is_err(), expected == "killed");
    }
}
