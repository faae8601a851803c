//! A holder's statement that is still running when its server becomes the primary again.

use gateway_fixtures::mysql::{self, MysqlBed};
use gateway_fixtures::{Database, Fixture, in_time, until};
use lockd_testbed::mariadb::replication;
use mysql_async::prelude::Queryable;

use super::Pair;

/// Switches over and back while a holder runs `endless`, and lets a successor write on both
/// servers. The query `running` counts that statement, and `rejoin` runs before the switch back.
async fn switch_twice(mut pair: Pair, endless: &str, running: &str, rejoin: impl AsyncFn(&Pair)) {
    let mut admin = pair.primary.admin().await;
    let mut is_running = async || admin.number(running).await > 0;
    let (gateway, lock) = (pair.serve_both().await, pair.primary.lock("orders/1"));
    let first = pair.cell.acquire(&lock).await;
    pair.write(&gateway, &first.tickets()).await.unwrap();
    let mut old = pair.holder(&gateway, &first.tickets()).await.unwrap();
    let (closed, ()) = tokio::join!(in_time(old.try_run(endless)), async {
        until(&mut is_running).await;
        pair.switch_over().await;
    });
    assert!(closed.is_err());
    first.release().await.unwrap();
    let second = pair.cell.acquire(&lock).await;
    pair.write(&gateway, &second.tickets()).await.unwrap();
    rejoin(&pair).await;
    pair.replica.crash();
    assert!(is_running().await);
    pair.set_read_only(false).await;
    pair.write(&gateway, &second.tickets()).await.unwrap();
    assert!(!is_running().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_postgresql_statement_ends_before_its_successor_writes_on_the_returned_server() {
    let primary = Fixture::alone(Database::Postgres).await;
    // By default, the server itself ends a holder's statement soon after its connection.
    let let_finish = "alter role app set client_connection_check_interval = 0";
    primary.sql(let_finish).await;
    let running = primary.connection_count_query("app") + " and wait_event = 'PgSleep'";
    let (pair, endless) = (Pair::postgres(primary).await, "select pg_sleep(600)");
    Box::pin(switch_twice(pair, endless, &running, async |_| {})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_procedure_ends_before_its_successor_writes_on_the_returned_server_mariadb_only() {
    let pair = Pair::mariadb().await;
    let create = "create procedure endless() \
                  begin do get_lock('endless', 0); loop do sleep(0.1); end loop; end";
    pair.primary.sql(create).await;
    let rejoin = async |pair: &Pair| {
        let mut old = pair.primary.admin().await;
        old.run("set global gtid_slave_pos = @@gtid_binlog_pos")
            .await;
        replication::follow(&pair.primary.server, &pair.replica).unwrap();
        replication::catch_up(&pair.primary.server, &pair.replica).unwrap();
        old.run_all(&["stop slave", "reset slave all"]).await;
    };
    let running = "select not is_free_lock('endless')";
    Box::pin(switch_twice(pair, "call endless()", running, rejoin)).await;
}

#[tokio::test]
async fn only_a_connection_of_the_same_server_and_run_is_killed_in_mysql_and_mariadb() {
    let mut bed = MysqlBed::alone().await;
    let earlier = bed.boot().await;
    let server = bed.own_server();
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
