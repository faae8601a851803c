//! The fence in MariaDB against every known way to write to a guarded table, in every isolation
//! level, through the gateway and around it.

mod eras;
mod forms;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use crate::common::mysql::{MysqlBed, refused, run, run_all};

const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Returns the value in a table's first row, as this connection sees it.
async fn value(conn: &mut Conn, table: &str) -> String {
    let sql = format!("select v from {table} where id = 1");
    conn.query_first(sql).await.unwrap().unwrap()
}

#[tokio::test]
async fn stale_writes_fail_in_every_isolation_level() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut old, mut new) = (bed.app(&gateway).await, bed.app(&gateway).await);
    for (round, level) in LEVELS.iter().enumerate() {
        let token = 10 + 2 * round as u64;
        let set = format!("set session transaction isolation level {level}");
        run(&mut old, &set).await.unwrap();
        assert_eq!(
            refused(run(&mut new, "update orders set v = 'x'").await).0,
            if round == 0 { "FN002" } else { "FN001" }
        );
        run(&mut old, &bed.show(&[("orders/1", token)]))
            .await
            .unwrap();
        run(&mut old, "update orders set v = 'old'").await.unwrap();
        // The stale holder cannot write even with a snapshot from before the newer holder's
        // admission.
        run(&mut old, "begin").await.unwrap();
        assert_eq!(value(&mut old, "free").await, "start");
        run(&mut new, &bed.show(&[("orders/1", token + 1)]))
            .await
            .unwrap();
        run(&mut new, "update orders set v = 'new'").await.unwrap();
        let late = "update orders set v = 'late'";
        let (mut code, mut message) = refused(run(&mut old, late).await);
        if message.contains("Record has changed") {
            // From MariaDB 11.6 on, the first write fails because its snapshot is too old. Only the
            // next attempt gets the fence's refusal.
            (code, message) = refused(run(&mut old, late).await);
        }
        assert_eq!(code, "FN001", "{level}: {message}");
        for part in ["orders/1", &token.to_string(), &(token + 1).to_string()] {
            assert!(message.contains(part), "{message}");
        }
        run(&mut old, "rollback").await.unwrap();
        assert_eq!(
            refused(run(&mut old, "delete from orders").await).0,
            "FN001"
        );
        assert_eq!(bed.value("orders").await, "new");
        // The sessions swap roles for the next round.
        std::mem::swap(&mut old, &mut new);
    }
}

#[tokio::test]
async fn admission_awaits_short_writers_and_ends_long_ones() {
    let bed = MysqlBed::new().await;
    let gateways = [bed.gateway().await, bed.gateway().await];
    for level in LEVELS {
        let mut old = bed.app(&gateways[0]).await;
        let mut new = bed.app(&gateways[1]).await;
        let token: u64 = 100 + LEVELS.iter().position(|l| *l == level).unwrap() as u64 * 10;
        run(
            &mut old,
            &format!("set session transaction isolation level {level}"),
        )
        .await
        .unwrap();
        run(&mut old, &bed.show(&[("orders/1", token)]))
            .await
            .unwrap();
        run(&mut old, "begin").await.unwrap();
        run(&mut old, "update orders set v = 'in flight'")
            .await
            .unwrap();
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
        run(&mut old, "commit").await.unwrap();
        draining.await.unwrap().unwrap();
        run_all(&mut new, &[&bed.show(&[("orders/1", token + 1)])]).await;
        assert_eq!(value(&mut new, "orders").await, "in flight", "{level}");
        // A writer that does not finish is terminated.
        let mut new = bed.app(&gateways[1]).await;
        let mut slow = bed.app(&gateways[0]).await;
        run(&mut slow, &bed.show(&[("orders/1", token + 1)]))
            .await
            .unwrap();
        run(&mut slow, "begin").await.unwrap();
        run(&mut slow, "update orders set v = 'never'")
            .await
            .unwrap();
        run(&mut new, &bed.show(&[("orders/1", token + 2)]))
            .await
            .unwrap();
        assert_eq!(value(&mut new, "orders").await, "in flight");
        assert!(run(&mut slow, "commit").await.is_err());
        // The idle session is still connected: an admission terminates only writers that block it.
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
        let mut old = bed.app(&gateway).await;
        run(&mut old, &level(isolation)).await.unwrap();
        run(&mut old, &bed.show(&[("orders/1", token)]))
            .await
            .unwrap();
        // MySQL neither prepares an XA transaction nor keeps its locks if the transaction has
        // changed nothing.
        for sql in [
            "call xa_start()",
            "update orders set n = n + 1",
            "call xa_end()",
            "call xa_prepare()",
        ] {
            run(&mut old, sql).await.unwrap();
        }
        let connection = old.id();
        // The connection's row in the fence stays locked, so a newer holder's admission would have
        // to wait.
        run(&mut admin, "set session innodb_lock_wait_timeout = 0")
            .await
            .unwrap();
        let drain = format!("update fence.session set stale = 1 where connection = {connection}");
        assert!(run(&mut admin, &drain).await.is_err(), "{isolation}");
        run(&mut old, "call xa_commit()").await.unwrap();
        run(&mut admin, "set session innodb_lock_wait_timeout = 50")
            .await
            .unwrap();
        run(&mut admin, &drain).await.unwrap();
    }
}

#[tokio::test]
async fn with_several_tickets_one_that_is_stale_ends_them_all() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut old, mut new) = (bed.app(&gateway).await, bed.app(&gateway).await);
    run(&mut old, &bed.show(&[("orders/1", 5), ("stock/1", 6)]))
        .await
        .unwrap();
    run(&mut old, "update orders set v = 'a'").await.unwrap();
    run(&mut old, "update stock set v = 'a'").await.unwrap();
    run(&mut new, &bed.show(&[("orders/1", 7)])).await.unwrap();
    let (code, message) = refused(run(&mut old, "update stock set v = 'b'").await);
    assert!(code == "FN001" && message.contains("orders/1"), "{message}");
    // A session with one stale ticket can write again after it presents only the ticket that is
    // still current.
    run(&mut old, &bed.show(&[("stock/1", 6)])).await.unwrap();
    run(&mut old, "update stock set v = 'c'").await.unwrap();
    assert_eq!(
        refused(run(&mut old, "update orders set v = 'c'").await).0,
        "FN002"
    );
    // Tokens above 2^53 are told apart.
    let high = (1 << 62) + 1;
    run(&mut old, &bed.show(&[("orders/9", high)]))
        .await
        .unwrap();
    let stale = refused(run(&mut new, &bed.show(&[("orders/9", high - 1)])).await);
    assert_eq!(stale.0, "FN001");
    assert!(stale.1.contains(&high.to_string()), "{}", stale.1);
}

#[tokio::test]
async fn an_unregistered_blocker_of_admissions_is_ended() {
    let bed = MysqlBed::on(std::sync::Arc::new(crate::common::mysql::start_server(&[]))).await;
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
        let mut app = bed.app(&gateway).await;
        run(&mut app, &bed.show(&[("stock/1", 300)])).await.unwrap();
        run(&mut app, "update stock set v = 'x'").await.unwrap();
    }
}

/// After `ANALYZE` of a tiny `fence.session`, the optimiser prefers a table scan, which would wait
/// for the rows of all sessions that are writing.
#[tokio::test]
async fn an_admission_does_not_wait_for_writers_under_other_locks() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let (mut old, mut other) = (bed.app(&gateway).await, bed.app(&gateway).await);
    run_all(&mut old, &[&bed.show(&[("orders/1", 1)])]).await;
    let analyze = "analyze table fence.session, fence.held";
    bed.admin().await.query_drop(analyze).await.unwrap();
    let write = "update stock set v = 'other'";
    run_all(&mut other, &[&bed.show(&[("stock/1", 2)]), "begin", write]).await;

    let mut new = bed.app(&gateway).await;
    let write = "update orders set v = 'new'";
    run_all(&mut new, &[&bed.show(&[("orders/1", 3)]), write]).await;
    assert_eq!(refused(run(&mut old, write).await).0, "FN001");
    run_all(&mut other, &["commit"]).await;
}
