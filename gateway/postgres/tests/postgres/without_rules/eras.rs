//! The work with which an era begins, when many locks were used recently.

use std::sync::Arc;

use gateway_fixtures::{Bed, start_server, until};
use serde_json::Value;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::{BEGIN_ERA, commit, count, gateway, present, unguarded};
use crate::postgres::schema::run;

/// More passes than two calls of `fence.begin_era` may delete one by one.
const MANY: i64 = 41_000;

/// Leaves a mark and a pass for each of so many locks, and restarts the server.
async fn restart_after(bed: &mut Bed, locks: i64) {
    let used = format!(
        "with marks as (insert into fence.hw select '{locks}/' || n, 5, 5, b.era
           from generate_series(1, {locks}) n, fence.boot b returning lock)
         insert into fence.epoch (lock, token, home)
           select lock, 5, 'fence.epoch'::regclass from marks"
    );
    bed.sql(&used).await;
    let server = bed.own_server();
    server.stop();
    server.run().unwrap();
}

/// Runs a query, and returns the number of pages that it has used.
async fn pages(admin: &Client, query: &str) -> u64 {
    let explain = format!("explain (analyze, buffers, format json) {query}");
    let answer = admin.simple_query(&explain).await.unwrap();
    let plan = answer.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    let plan: Value = serde_json::from_str(plan.unwrap()).unwrap();
    let blocks = |kind: &str| plan[0]["Plan"][kind].as_u64().unwrap();
    blocks("Shared Hit Blocks") + blocks("Shared Read Blocks")
}

#[tokio::test]
async fn the_first_admission_after_a_restart_does_not_depend_on_the_number_of_locks() {
    let mut bed = unguarded(Bed::on(Arc::new(start_server())).await).await;
    let mut used = Vec::new();
    for locks in [1, 10_000] {
        restart_after(&mut bed, locks).await;
        let admin = bed.admin().await;
        let admit = format!("select fence.admit('{{new}}', '{{{locks}}}', null, null, null, 0, 1)");
        used.push(pages(&admin, BEGIN_ERA).await + pages(&admin, &admit).await);
        assert_eq!(count(&admin, "fence.epoch").await, 1);
    }
    assert!(used[1] < used[0] + 50, "{used:?}");
}

#[tokio::test]
async fn an_era_that_cannot_drop_all_passes_at_once_makes_progress_in_each_call() {
    let mut bed = unguarded(Bed::on(Arc::new(start_server())).await).await;
    restart_after(&mut bed, MANY).await;
    let (admin, dump) = (bed.admin().await, bed.admin().await);
    // These statistics remain if the table was last vacuumed when it was nearly empty.
    let outdated = "update pg_class set reltuples = 1, relpages = 1000
        where oid in ('fence.epoch'::regclass, 'fence.hw'::regclass)";
    run(&admin, outdated).await;
    run(&dump, "begin; lock table fence.epoch in access share mode").await;
    run(&admin, BEGIN_ERA).await;
    let left = count(&admin, "fence.epoch").await;
    assert!((MANY / 2..MANY).contains(&left), "{left}");
    let admit = "fence.admit('{mail}', '{5}', null, null, null, 0, 1) where status = 'unseeded'";
    assert_eq!(count(&admin, admit).await, 1);

    let gateway = gateway(&bed, None).await;
    let holder = bed.app(&gateway).await;
    // On a busy machine, one admission may time out before the last call.
    until(async || holder.batch_execute(&present(5)).await.is_ok()).await;
    commit(&holder, 5, "served").await;
    assert_eq!(count(&admin, "fence.epoch").await, 1);
    run(&dump, "commit").await;
}
