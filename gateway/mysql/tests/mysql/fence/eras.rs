//! Tests of the fence after the database server restarts, and after the fence's tables are lost.

use gateway_fixtures::mysql::{MysqlBed, refused, run, run_all};
use gateway_fixtures::scenarios::lost_marks::assert_only_granted_tokens_are_admitted;
use mysql_async::prelude::Queryable;

#[tokio::test]
async fn a_server_restart_voids_old_registrations() {
    let mut bed = MysqlBed::alone().await;
    let old_number = {
        let gateway = bed.gateway().await;
        // After crash recovery, the database server assigns the first connection IDs to its own
        // threads.
        for _ in 0..10 {
            bed.bypass().await.disconnect().await.unwrap();
        }
        bed.holder(gateway.address, &[("orders/1", 5), ("orders/2", 6)])
            .await
            .id()
    };
    let mut admin = bed.admin().await;
    // The row that records a connection's admitted ticket survives a crash of the database server.
    let rows = format!(
        "insert ignore into fence.session select {old_number}, nonce, 0, '\\n{}/orders/1\\n', 1, \
         null, null, null from fence.boot where one = fence.latest()",
        bed.database
    );
    let lose_mark = "delete from fence.hw where lck like '%orders/2'";
    run_all(&mut admin, &[&rows, lose_mark]).await;
    drop(admin);
    let server = bed.own_server();
    server.crash();
    server.run().unwrap();
    // A connection that bypasses the gateway reuses the old connection ID.
    let mut reused = bed.bypass().await;
    for _ in reused.id()..old_number {
        if reused.id() < old_number {
            reused.disconnect().await.unwrap();
            reused = bed.bypass().await;
        }
    }
    assert_eq!(reused.id(), old_number);
    let (code, _) = refused(run(&mut reused, "update orders set v = 'x'").await);
    assert_eq!(code, "FN002");
    assert_only_granted_tokens_are_admitted(&mut bed).await;
}

#[tokio::test]
async fn beginning_an_era_again_does_not_block_writers() {
    const WRITE: &str = "update orders set n = n + 1 where id = 1";
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let holder = || bed.holder(gateway.address, &[("orders/1", 3)]);
    let (mut first, mut second) = (holder().await, holder().await);
    run_all(&mut first, &["begin", WRITE]).await;
    let waiter = second.id();
    let waiting = tokio::spawn(async move { run(&mut second, WRITE).await });
    bed.until_waiting(waiter).await;
    let mut admin = bed.admin().await;
    // Simulate a second gateway that notices the same database restart and also begins an era.
    let era: Option<i64> = admin.query_first("call fence.begin_era()").await.unwrap();
    let horizon = format!("call fence.set_horizon({}, 0)", era.unwrap());
    run_all(&mut admin, &[&horizon]).await;
    run_all(&mut first, &[WRITE]).await;
    // Beginning the era and writing again did not block, although the first transaction is still
    // open and another writer still waits for it.
    assert!(bed.lock_waiters().await.contains(&waiter));
    run_all(&mut first, &["commit"]).await;
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn without_the_fence_every_write_fails_closed() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let mut unbound = bed.unbound_holder(&[("orders/1", 5)]).await;
    bed.sql("drop database fence").await;
    for conn in [&mut unbound, &mut app] {
        assert!(run(conn, "update orders set v = 'x'").await.is_err());
    }
    let (code, message) = refused(bed.try_holder(gateway.address, &[("orders/1", 6)]).await);
    assert!(
        code == "FN004" && message.contains("gateway install"),
        "{message}"
    );
    assert_eq!(bed.value("orders").await, "start");
    let findings = bed.checked().await;
    assert!(findings[0].what.contains("not installed"), "{findings:?}");
    bed.install().await;
    let mut app = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    run_all(&mut app, &["update orders set v = 'y'"]).await;
}
