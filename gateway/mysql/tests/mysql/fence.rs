//! The fence in MariaDB against every known way to write to a guarded table, in every isolation
//! level, through the gateway and around it.

mod eras;
mod forms;

use gateway_fixtures::mysql::{MysqlBed, code, number, refused, run, run_all};
use gateway_fixtures::{Running, tests};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Returns a holder that its successor ends, and a holder that only the triggers stop.
async fn both_holders(bed: &MysqlBed, gateway: &Running, tickets: &[(&str, u64)]) -> [Conn; 2] {
    let bound = bed.holder(gateway.address, tickets).await;
    [bound, bed.unbound_holder(tickets).await]
}

/// Returns the value in a table's first row, as this connection sees it.
async fn value(conn: &mut Conn, table: &str) -> String {
    let sql = format!("select v from {table} where id = 1");
    conn.query_first(sql).await.unwrap().unwrap()
}

#[tokio::test]
async fn stale_writes_fail_in_every_isolation_level() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    for (token, level) in (10..).step_by(2).zip(LEVELS) {
        let set = format!("set session transaction isolation level {level}");
        let mut plain = bed.app(&gateway).await;
        run_all(&mut plain, &[&set]).await;
        assert_eq!(code(&mut plain, "update orders set v = 'x'").await, "FN002");
        let mut olds = both_holders(&bed, &gateway, &[("orders/1", token)]).await;
        for old in &mut olds {
            // The stale holder cannot write even with a snapshot from before the newer holder's
            // admission.
            run_all(old, &[&set, "update orders set v = 'old'", "begin"]).await;
            assert_eq!(value(old, "free").await, "start");
        }
        let mut new = bed
            .holder(gateway.address, &[("orders/1", token + 1)])
            .await;
        run_all(&mut new, &["update orders set v = 'new'"]).await;
        for old in &mut olds {
            let late = "update orders set v = 'late'";
            let (mut state, mut message) = refused(run(old, late).await);
            if message.contains("Record has changed") {
                // From MariaDB 11.6 on, the first write fails because its snapshot is too old. Only
                // the next attempt gets the fence's refusal.
                (state, message) = refused(run(old, late).await);
            }
            assert_eq!(state, "FN001", "{level}: {message}");
            for part in ["orders/1", &token.to_string(), &(token + 1).to_string()] {
                assert!(message.contains(part), "{message}");
            }
            run(old, "rollback").await.unwrap();
            assert_eq!(code(old, "delete from orders").await, "FN001");
        }
        assert_eq!(bed.value("orders").await, "new");
    }
}

#[tokio::test]
async fn admission_awaits_short_writers_and_ends_long_ones() {
    let bed = MysqlBed::new().await;
    let gateways = [bed.gateway().await, bed.gateway().await];
    for (token, level) in (100..).step_by(10).zip(LEVELS) {
        let mut old = bed.unbound_holder(&[("orders/1", token)]).await;
        let set = format!("set session transaction isolation level {level}");
        let work = [&set, "begin", "update orders set v = 'in flight'"];
        run_all(&mut old, &work).await;
        // Admit a newer token, which waits for the write in flight. Unlike a gateway, do not
        // terminate the writer after 0.2 s.
        let mut drainer = bed.admin().await;
        let (lock, id, boot) = (bed.lock("orders/1"), drainer.id(), bed.boot().await);
        let drain = format!(
            "call fence.admit('{lock}', '{}', 1, {id}, {boot}, 0, 600)",
            token + 1
        );
        let draining = tokio::spawn(async move { run(&mut drainer, &drain).await });
        bed.until_waiting(id).await;
        run_all(&mut old, &["commit"]).await;
        draining.await.unwrap().unwrap();
        let tickets = [("orders/1", token + 1)];
        let mut new = bed.holder(gateways[1].address, &tickets).await;
        assert_eq!(value(&mut new, "orders").await, "in flight", "{level}");
        // A writer that does not finish is terminated.
        let mut slow = both_holders(&bed, &gateways[0], &tickets).await;
        for (id, slow) in (3..).zip(&mut slow) {
            let insert = format!("insert into orders (id) values ({id})");
            run_all(slow, &["begin", &insert]).await;
        }
        let mut new = bed
            .holder(gateways[1].address, &[("orders/1", token + 2)])
            .await;
        for slow in &mut slow {
            assert!(run(slow, "commit").await.is_err());
        }
        assert_eq!(number(&mut new, "select count(*) from orders").await, 2);
        // An idle connection that is not bound survives, because it blocks no admission.
        assert_eq!(value(&mut old, "orders").await, "in flight");
        assert_eq!(bed.value("orders").await, "in flight");
    }
}

#[tokio::test]
async fn a_prepared_transaction_blocks_the_drain() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway_with(|_| {}).await;
    let mut admin = bed.admin().await;
    let level = |level| format!("set session transaction isolation level {level}");
    for (round, isolation) in LEVELS.iter().enumerate() {
        let token = 200 + 10 * round as u64;
        let mut old = bed.holder(gateway.address, &[("orders/1", token)]).await;
        run_all(&mut old, &[&level(isolation)]).await;
        // MySQL neither prepares an XA transaction nor keeps its locks if the transaction has
        // changed nothing.
        let statements = [
            "call xa_start()",
            "update orders set n = n + 1",
            "call xa_end()",
            "call xa_prepare()",
        ];
        run_all(&mut old, &statements).await;
        let connection = old.id();
        // The connection's row in the fence stays locked, so a newer holder's admission would have
        // to wait.
        run_all(&mut admin, &["set session innodb_lock_wait_timeout = 0"]).await;
        let drain = format!("update fence.session set stale = 1 where connection = {connection}");
        assert!(run(&mut admin, &drain).await.is_err(), "{isolation}");
        run_all(&mut old, &["call xa_commit()"]).await;
        run_all(&mut admin, &["set session innodb_lock_wait_timeout = 50"]).await;
        run_all(&mut admin, &[&drain]).await;
    }
}

tests!(Mysql => gateway_fixtures::scenarios::start_up_tickets:
    one_stale_ticket_of_several_stops_the_whole_session);

#[tokio::test]
async fn the_triggers_refuse_all_writes_if_one_of_several_tickets_is_stale() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut old = bed.unbound_holder(&[("orders/1", 5), ("stock/1", 6)]).await;
    let writes = ["update orders set v = 'a'", "update stock set v = 'a'"];
    run_all(&mut old, &writes).await;
    bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let (state, text) = refused(run(&mut old, "update stock set v = 'b'").await);
    assert!(state == "FN001" && text.contains("orders/1"), "{text}");
    assert_eq!(bed.value("stock").await, "a");
}

#[tokio::test]
async fn an_unregistered_blocker_of_admissions_is_ended() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let blocks = [
        // A refused write leaves an InnoDB gap lock where the fence inserts the rows of admitted
        // connections.
        vec![
            "set session transaction isolation level serializable",
            "begin",
            "update orders set v = 'x'",
        ],
        // `LOCK TABLES` locks the fence's table along with the guarded one.
        vec!["set autocommit = 0", "lock tables orders write"],
    ];
    for block in blocks {
        let mut stray = bed.bypass().await;
        for sql in &block {
            let _ = run(&mut stray, sql).await;
        }
        let mut app = bed.holder(gateway.address, &[("stock/1", 300)]).await;
        run_all(&mut app, &["update stock set v = 'x'"]).await;
    }
}

/// After `ANALYZE` of a tiny `fence.session`, the optimiser prefers a table scan, which would wait
/// for the rows of all sessions that are writing.
#[tokio::test]
async fn an_admission_does_not_wait_for_writers_under_other_locks() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut old = bed.unbound_holder(&[("orders/1", 1)]).await;
    let analyze = "analyze table fence.session, fence.held";
    bed.admin().await.query_drop(analyze).await.unwrap();
    let write = "update stock set v = 'other'";
    let mut other = bed.holder(gateway.address, &[("stock/1", 2)]).await;
    run_all(&mut other, &["begin", write]).await;

    let mut new = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let write = "update orders set v = 'new'";
    run_all(&mut new, &[write]).await;
    assert_eq!(code(&mut old, write).await, "FN001");
    run_all(&mut other, &["commit"]).await;
}
