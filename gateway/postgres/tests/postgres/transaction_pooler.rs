//! The connection between a gateway in transaction mode and PgBouncer.

use gateway_core::config::UpstreamTls;
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::unit;
use gateway_fixtures::{Bed, refused, ticket};

use crate::postgres::schema::{code, run};

const WRITE: &str = "update orders set v = 'x' where id = 1";

#[tokio::test]
async fn gateway_connects_to_the_pooler_over_tls() {
    let bed = Bed::new().await;
    let mut pooler = PrivatePooler::start(bed.server.port(), 3);
    pooler.tls = UpstreamTls::Require;
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&old, WRITE).await;
    bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(code(&old, WRITE).await, "FN001");
}

#[tokio::test]
#[ignore = "wants PgBouncer 1.24 or newer in PATH, which follows prepared statements"]
async fn prepared_statements_pass_a_tracking_pooler() {
    let bed = Bed::new().await;
    let pooler = PrivatePooler::start(bed.server.port(), 2);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let new = bed.app(&gateway).await;
    let sql = "update orders set v = $1 where id = 1";
    let (by_old, by_new) = (
        old.prepare(sql).await.unwrap(),
        new.prepare(sql).await.unwrap(),
    );

    for _ in 0..5 {
        old.execute(&by_old, &[&"old"]).await.unwrap();
        assert_eq!(refused(new.execute(&by_new, &[&"x"]).await).0, "FN002");
    }
    let new = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    let by_new = new.prepare(sql).await.unwrap();
    for _ in 0..5 {
        new.execute(&by_new, &[&"new"]).await.unwrap();
        assert_eq!(refused(old.execute(&by_old, &[&"x"]).await).0, "FN001");
    }
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test]
#[ignore = "wants PgBouncer 1.24 or newer in PATH, which follows prepared statements"]
async fn a_pipeline_continues_after_it_has_dropped_the_poolers_statements() {
    let bed = Bed::new().await;
    let pooler = PrivatePooler::start(bed.server.port(), 1);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let present = format!("set local fence.ticket = '{}'", ticket("orders/1", 5));
    let mut sessions = [holder, bed.raw(gateway.address).await];
    let transaction = ["begin", &present, WRITE, "commit"];
    // The gateway puts its own `BEGIN` and `COMMIT` around a routine.
    let routine = "do $$ begin end $$";
    let pipelines: [(usize, &[&str]); 6] = [
        (0, &[routine]),
        (0, &[routine, "deallocate all"]),
        (0, &["discard all", WRITE]),
        (0, &["begin", "deallocate all", "commit", WRITE]),
        (1, &["begin", &present, "deallocate all", WRITE, "commit"]),
        (1, &[&["discard all"][..], &transaction].concat()),
    ];
    let mut faults = Vec::new();
    for (session, pipeline) in pipelines {
        let raw = &mut sessions[session];
        // The pooler now has the gateway's statements on its one connection to the server.
        raw.outcome(&unit(&transaction), 1).await;
        let said = raw.outcome(&unit(pipeline), 1).await;
        if said.len() != pipeline.len() || !said.iter().all(|it| it.starts_with("done")) {
            faults.push(format!("{pipeline:?}: {said:?}"));
            raw.say(&["rollback"]).await;
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}
