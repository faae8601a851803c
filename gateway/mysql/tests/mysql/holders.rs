//! A holder that was paused with locks in MariaDB or MySQL does not hold up the next one, and
//! neither a time zone nor a replica's restart holds up any client.

use std::time::Duration;

use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::mysql::{
    MysqlBed, connect, is_mysql, number, require_mariadb, run, run_all, start_server,
};
use gateway_fixtures::{in_time, until};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

/// Ways to lock the next holder's rows without writing them.
const HOLDS: [&[&str]; 7] = [
    &["begin", "select * from orders where id = 1 for update"],
    &[
        "begin",
        "select * from orders where id = 1 lock in share mode",
    ],
    &[
        "set session transaction isolation level serializable",
        "begin",
        "select * from orders",
    ],
    &[
        "set autocommit = 0",
        "update free set v = 'x'",
        "select * from orders for update",
    ],
    &["lock tables orders read"],
    &["set autocommit = 0", "lock tables orders read"],
    &["lock tables orders write"],
];

async fn is_connected(conn: &mut Conn) -> bool {
    run(conn, "do 1").await.is_ok()
}

#[tokio::test]
async fn paused_reader_is_ended_for_the_next_holder() {
    let bed = MysqlBed::new().await;
    let gateways = [bed.gateway().await, bed.gateway().await];
    for (round, hold) in (1..).zip(HOLDS) {
        let [older, newer] = [0, 1].map(|step| [("orders/1", 10 * round + step)]);
        let mut old = bed.holder(gateways[0].address, &older).await;
        run_all(&mut old, hold).await;
        let mut new = bed.holder(gateways[1].address, &newer).await;
        // The newer holder's write hits these timeouts unless the gateway terminates the older
        // holder's connection.
        let deadline = "set lock_wait_timeout = 60, innodb_lock_wait_timeout = 60";
        run_all(&mut new, &[deadline]).await;

        run(&mut new, "update orders set v = 'next' where id = 1")
            .await
            .unwrap_or_else(|error| panic!("{hold:?}: {error}"));
        assert!(!is_connected(&mut old).await, "{hold:?}");
        run_all(&mut new, &["update orders set v = 'start'"]).await;
    }
}

#[tokio::test]
async fn paused_transaction_with_an_unread_result_is_ended_for_the_next_holder() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let rows: Vec<_> = (3..100).map(|id| format!("({id})")).collect();
    let insert = format!("insert into free (id) values {}", rows.join(", "));
    bed.sql(&insert).await;
    let present = |token| bed.present(&[("orders/1", token)]);
    let large = "select repeat(o.v, 200000) from orders o, free f for update";
    for (round, autocommit) in (1..).zip(["set autocommit = 0", "set autocommit = 1"]) {
        let (mut old, mut new) = (bed.app(&gateway).await, bed.app(&gateway).await);
        run_all(&mut old, &[autocommit, &present(10 * round)]).await;
        let unread = old.query_iter(large).await.unwrap();
        let write = "update orders set n = n + 1";
        run_all(&mut new, &[&present(10 * round + 1), write]).await;
        assert!(unread.drop_result().await.is_err());
    }
}

#[tokio::test]
async fn a_session_is_not_ended_for_the_ticket_of_an_earlier_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let present = |lock, token| bed.present(&[(lock, token)]);
    let (mut pooled, mut new) = (bed.app(&gateway).await, bed.app(&gateway).await);
    let (unused, current) = (present("orders/1", 3), present("orders/2", 4));
    let write = "update orders set n = n + 1";
    let statements = ["set autocommit = 0", &unused, "commit", &current, write];
    run_all(&mut pooled, &statements).await;
    run_all(&mut new, &[&present("orders/1", 5)]).await;
    let waiter = new.id();
    let writing = tokio::spawn(async move { run(&mut new, write).await });
    bed.until_waiting(waiter).await;

    run_all(&mut pooled, &["commit"]).await;
    writing.await.unwrap().unwrap();
}

#[tokio::test]
async fn idle_pooled_connections_and_other_holders_are_not_ended() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut idle, earlier) = (bed.app(&gateway).await, bed.present(&[("orders/1", 3)]));
    run_all(&mut idle, &[&earlier, "update orders set v = 'old'"]).await;
    // Two locks for one table do not fence each other, so the gateway waits for the other lock's
    // holder instead of terminating it.
    let mut other = bed.holder(gateway.address, &[("orders/2", 3)]).await;
    run_all(&mut other, &["begin", "select * from orders for update"]).await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    let waiter = new.id();
    let write = "update orders set v = 'next' where id = 1";
    let writing = tokio::spawn(async move { run(&mut new, write).await });
    bed.until_waiting(waiter).await;

    run_all(&mut other, &["commit"]).await;
    writing.await.unwrap().unwrap();
    assert!(is_connected(&mut idle).await);
}

#[tokio::test]
async fn a_nowait_statement_of_the_next_holder_succeeds_at_once() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    run_all(&mut old, &["begin", "select * from orders for update"]).await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    let read = "select * from orders where id = 1 for update nowait";
    run_all(&mut new, &[read]).await;
    assert!(!is_connected(&mut old).await);
}

#[tokio::test]
async fn a_holder_survives_a_time_zone_change() {
    let bed = MysqlBed::alone().await;
    let first = bed.gateway().await;
    let mut holder = bed.holder(first.address, &[("orders/1", 3)]).await;
    let mut admin = bed.admin().await;
    for zone in ["+05:00", "-03:30"] {
        let set = format!("set global time_zone = '{zone}'");
        run_all(&mut admin, &[&set]).await;
        // The second gateway's connections use the new time zone.
        let second = bed.gateway().await;
        bed.holder(second.address, &[("stock/1", 3)]).await;
        run_all(&mut holder, &["update orders set v = 'x'"]).await;
    }
}

#[tokio::test]
async fn clients_are_admitted_when_the_servers_number_changes() {
    let bed = MysqlBed::alone().await;
    // This gateway keeps a single admin connection, opened before the test changes the server's
    // `server_id`.
    let first = bed.gateway_where(|it| it.admin_connections = 1).await;
    let mut holder = bed.holder(first.address, &[("orders/1", 3)]).await;
    let mut admin = bed.admin().await;
    run_all(&mut admin, &["set global server_id = 9"]).await;
    let second = bed.gateway().await;
    for (gateway, token) in [(&first, 4), (&second, 5), (&first, 6)] {
        let mut new = bed.holder(gateway.address, &[("orders/1", token)]).await;
        run_all(&mut new, &["update orders set v = 'x'"]).await;
    }
    let late = run(&mut holder, "update orders set v = 'late'").await;
    assert!(late.is_err());
}

/// Server defaults for new connections that would break the fence's procedures.
const SETTINGS: [&str; 5] = [
    "sql_safe_updates = 1",
    "completion_type = 1",
    "max_join_size = 1",
    "/*M! sql_if_exists = 1, */ group_concat_max_len = 4",
    "transaction read only",
];

#[tokio::test]
async fn global_defaults_do_not_break_admin_connections() {
    let bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    for (token, setting) in (1..).zip(SETTINGS) {
        run_all(&mut admin, &[&format!("set global {setting}")]).await;
        bed.install().await;
        let findings = bed.checked().await;
        let problem = findings.iter().find(|f| f.severity == Severity::Problem);
        assert_eq!(problem, None, "{setting}");
        let gateway = bed.gateway().await;
        bed.try_holder(gateway.address, &[("orders/1", token)])
            .await
            .unwrap_or_else(|error| panic!("{setting}: {error}"));
    }
}

#[tokio::test]
async fn table_locks_do_not_block_admission_after_restart() {
    let mut bed = MysqlBed::alone().await;
    let locks = [
        &["lock tables orders write"][..],
        &["set autocommit = 0", "lock tables orders write"],
    ];
    for lock in locks {
        let server = bed.own_server();
        server.stop();
        server.run().unwrap();
        let gateway = bed.gateway().await;
        let mut stray = bed.app(&gateway).await;
        // Connection ids repeat after a restart. Add the registration that an earlier holder with
        // the same id would have left behind.
        let id = number(&mut stray, "select connection_id()").await;
        let left =
            format!("replace into fence.held (connection, lck, token) values ({id}, 'a', 1)");
        run_all(&mut bed.admin().await, &[&left]).await;
        run_all(&mut stray, lock).await;
        let mut new = in_time(bed.try_holder(gateway.address, &[("stock/1", 3)]))
            .await
            .unwrap_or_else(|error| panic!("{lock:?}: {error}"));
        run_all(&mut new, &["update stock set v = 'x'"]).await;
    }
}

#[tokio::test]
async fn a_current_holder_keeps_its_table_locks_beside_another_admission() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut current = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    run_all(&mut current, &["lock tables orders write"]).await;
    let mut other = std::pin::pin!(bed.holder(gateway.address, &[("stock/1", 3)]));
    // In MySQL, the admission waits for the table locks, and looks for connections to end.
    let admitted = tokio::time::timeout(Duration::from_secs(3), &mut other).await;
    assert!(admitted.is_err() || !is_mysql(), "it has not waited");
    let write = "update orders set v = 'x'";
    run_all(&mut current, &[write, "unlock tables"]).await;
    if admitted.is_err() {
        in_time(other).await;
    }
}

/// Waits until the replica has a table, and fails on a replication error.
async fn wait_for(replica: &mut Conn, table: &str) {
    let there =
        format!("select count(*) from information_schema.tables where table_name = '{table}'");
    until(async || {
        let status: Option<Row> = replica.query_first("show slave status").await.unwrap();
        let error: Option<String> = status.unwrap().get("Last_SQL_Error");
        assert_eq!(error.as_deref(), Some(""));
        number(replica, &there).await == 1
    })
    .await;
}

#[tokio::test]
async fn replication_survives_a_new_era_after_restarts_mariadb_only() {
    require_mariadb("its statements for replication differ");
    let start = |id: &str| start_server(&[id, "--binlog-format=ROW"]);
    let (one, mut replica_server) = (start("--server-id=1"), start("--server-id=2"));
    let mut replica = connect(&replica_server.url("root", "mysql")).await;
    let mut primary = connect(&one.url("root", "mysql")).await;
    run_all(&mut primary, &["create user copier identified by 'c'"]).await;
    run_all(&mut primary, &["grant replication slave on *.* to copier"]).await;
    let follow = format!(
        "change master to master_host = '127.0.0.1', master_port = {}, master_user = 'copier', \
         master_password = 'c', master_use_gtid = slave_pos, master_ssl = 0, \
         master_connect_retry = 1",
        one.port()
    );
    let statements = ["reset master", follow.as_str(), "start slave"];
    run_all(&mut replica, &statements).await;
    let mut bed = MysqlBed::on(std::sync::Arc::new(one)).await;
    let primary = bed.own_server();
    primary.stop();
    primary.run().unwrap();
    // The fence records the restart. Its next updates refer to rows that the replica has lost.
    let mut admin = bed.admin().await;
    let statements = [
        "call fence.identify(connection_id())",
        "create table mark_one (id int)",
    ];
    run_all(&mut admin, &statements).await;
    wait_for(&mut replica, "mark_one").await;
    drop(replica);
    replica_server.stop();
    replica_server.run().unwrap();
    bed.begin_era().await;
    run_all(&mut admin, &["create table mark_two (id int)"]).await;
    let mut replica = connect(&replica_server.url("root", "mysql")).await;
    wait_for(&mut replica, "mark_two").await;
}

#[tokio::test]
async fn many_lock_waiters_do_not_delay_admission() {
    const WAITING: usize = 150;
    let server = start_server(&["--max-connections=300", "--innodb-lock-wait-timeout=600"]);
    let bed = MysqlBed::on(std::sync::Arc::new(server)).await;
    // An admission exceeds this timeout if it inspects the locks of every waiting statement.
    let timeout = Duration::from_secs(8);
    let gateway = bed.gateway_with(|config| {
        (config.admission_timeout, config.stall_timeout) = (timeout, Duration::ZERO);
    });
    let gateway = gateway.await;
    let mut admin = bed.admin().await;
    run_all(&mut admin, &["begin", "select * from orders for update"]).await;
    let mut waiting = tokio::task::JoinSet::new();
    for number in 0..WAITING {
        let lock = format!("orders/{number}");
        let mut app = bed.holder(gateway.address, &[(&lock, 3)]).await;
        waiting.spawn(async move { run(&mut app, "update orders set v = 'x'").await });
    }
    until(async || bed.lock_waiters().await.len() == WAITING).await;
    let mut old = bed.holder(gateway.address, &[("stock/1", 3)]).await;
    run_all(&mut old, &["begin", "update stock set v = 'old'"]).await;
    let mut new = bed.holder(gateway.address, &[("stock/1", 4)]).await;
    run_all(&mut new, &["update stock set v = 'new'"]).await;
    run_all(&mut admin, &["commit"]).await;
    for written in in_time(waiting.join_all()).await {
        written.unwrap();
    }
}

#[tokio::test]
async fn admission_ends_a_whole_pool_of_paused_writers() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut pool = Vec::new();
    for id in 100..116 {
        let mut old = match id % 2 {
            0 => bed.holder(gateway.address, &[("orders/1", 5)]).await,
            _ => bed.unbound_holder(&[("orders/1", 5)]).await,
        };
        let insert = format!("insert into orders (id) values ({id})");
        run_all(&mut old, &["begin", &insert]).await;
        pool.push(old);
    }
    let mut new = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    for mut old in pool {
        assert!(run(&mut old, "commit").await.is_err());
    }
    assert_eq!(number(&mut new, "select count(*) from orders").await, 2);
}
