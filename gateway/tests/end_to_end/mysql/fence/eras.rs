//! Tests of the fence after the database server restarts, and after the fence's tables are lost.

use mysql_async::prelude::Queryable;

use crate::common::granted;
use crate::common::mysql::{MysqlBed, refused, run};

#[tokio::test]
async fn a_server_restart_voids_old_registrations() {
    let mut bed = MysqlBed::on(std::sync::Arc::new(crate::common::mysql::start_server(&[]))).await;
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
    run(&mut admin, &rows).await.unwrap();
    run(
        &mut admin,
        "delete from fence.hw where lck like '%orders/2'",
    )
    .await
    .unwrap();
    drop(admin);
    let server = std::sync::Arc::get_mut(&mut bed.server).unwrap();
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
    let lock = format!("{}/orders/1", bed.database);
    bed.cell = granted(&[(&lock, 8)], 20);
    let gateway = bed.gateway().await;
    for (lock, token) in [("orders/2", 6), ("orders/1", 5)] {
        let (code, message) = refused(bed.try_holder(gateway.address, &[(lock, token)]).await);
        assert_eq!(code, "FN001", "{message}");
    }
    let mut app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    run(&mut app, "update orders set v = 'y'").await.unwrap();
    // This token was granted after the era began, so no lost mark can be higher and the gateway
    // does not ask the cell.
    bed.holder(gateway.address, &[("orders/2", 21)]).await;
    assert_eq!(
        refused(bed.try_holder(gateway.address, &[("orders/2", 20)]).await).0,
        "FN001"
    );
}

#[tokio::test]
async fn beginning_an_era_again_does_not_block_writers() {
    const WRITE: &str = "update orders set n = n + 1 where id = 1";
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let holder = || bed.holder(gateway.address, &[("orders/1", 3)]);
    let (mut first, mut second) = (holder().await, holder().await);
    run(&mut first, "begin").await.unwrap();
    run(&mut first, WRITE).await.unwrap();
    let waiter = second.id();
    let waiting = tokio::spawn(async move { run(&mut second, WRITE).await });
    bed.until_waiting(waiter).await;
    let mut admin = bed.admin().await;
    // Simulate a second gateway that notices the same database restart and also begins an era.
    let era: Option<i64> = admin.query_first("call fence.begin_era()").await.unwrap();
    let horizon = format!("call fence.set_horizon({}, 0)", era.unwrap());
    run(&mut admin, &horizon).await.unwrap();
    run(&mut first, WRITE).await.unwrap();
    // Beginning the era and writing again did not block, although the first transaction is still
    // open and another writer still waits for it.
    assert!(bed.lock_waiters().await.contains(&waiter));
    run(&mut first, "commit").await.unwrap();
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn without_the_fence_every_write_fails_closed() {
    let bed = MysqlBed::on(std::sync::Arc::new(crate::common::mysql::start_server(&[]))).await;
    let gateway = bed.gateway().await;
    let mut app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let (mut admin, mut unbound) = (
        bed.admin().await,
        bed.unbound_holder(&[("orders/1", 5)]).await,
    );
    run(&mut admin, "drop database fence").await.unwrap();
    assert!(
        run(&mut unbound, "update orders set v = 'x'")
            .await
            .is_err()
    );
    assert!(run(&mut app, "update orders set v = 'x'").await.is_err());
    let (code, message) = refused(bed.try_holder(gateway.address, &[("orders/1", 6)]).await);
    assert!(
        code == "FN004" && message.contains("gateway install"),
        "{message}"
    );
    assert_eq!(bed.value("orders").await, "start");
    let findings = gateway::backend::mysql::check::check(&bed.mysql())
        .await
        .unwrap();
    assert!(findings[0].what.contains("not installed"), "{findings:?}");
    bed.install().await;
    let mut app = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    run(&mut app, "update orders set v = 'y'").await.unwrap();
}
