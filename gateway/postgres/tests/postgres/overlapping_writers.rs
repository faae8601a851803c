//! In transaction mode, all sessions of a holder lock the same row. If their transactions overlap,
//! the row is never free, and the fence must still admit the next holder.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gateway_fixtures::Bed;
use gateway_fixtures::raw::query;
use gateway_fixtures::unbound::Unbound;
use tokio::task::JoinSet;

use crate::postgres::schema::run;

const WRITERS: usize = 8;

/// Starts writers under token 100, whose transactions each take at least `seconds`. Then runs `sql`
/// as the administrator, and asserts that a holder of `next` is admitted.
async fn admit_amid_writers(seconds: f64, sql: &str, next: (&str, u64)) {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let create = "create table journal (n int); grant all on journal to public";
    run(&admin, create).await;
    bed.guard("journal", "orders/%").await;
    let gateway = bed.transaction_gateway(None).await;
    let (stop, mut writers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for _ in 0..WRITERS {
        let mut raw = bed.raw_holder(gateway.address, &[("orders/1", 100)]).await;
        let write = query(&format!(
            "insert into journal values (1); select pg_sleep({seconds} * (1 + random()))"
        ));
        assert_eq!(raw.outcome(&write, 1).await[0], "done INSERT 0 1");
        let stop = Arc::clone(&stop);
        writers.spawn(async move {
            while !stop.load(Ordering::Relaxed) && raw.try_send(&write).await {
                if raw.until(1).await.last().is_some_and(|it| it == "closed") {
                    return;
                }
            }
        });
    }
    run(&admin, sql).await;
    let mut next = bed.raw_holder(gateway.address, &[next]).await;
    let write = query("insert into journal values (2)");
    assert_eq!(next.outcome(&write, 1).await, ["done INSERT 0 1"]);
    stop.store(true, Ordering::Relaxed);
    writers.join_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_stale_transactions_do_not_starve_the_next_holder() {
    admit_amid_writers(0.05, "", ("orders/1", 101)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn very_short_stale_transactions_do_not_starve_the_next_holder() {
    admit_amid_writers(0.001, "", ("orders/1", 101)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_transactions_do_not_starve_a_new_era() {
    admit_amid_writers(0.05, "truncate fence.hw", ("orders/2", 1 << 40)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_era_ends_an_open_transaction_in_both_modes() {
    let write = query("begin; update orders set v = 'old' where id = 1");
    // Both modes share the database: without a bed in between, the server would be created twice.
    let bed = Bed::new().await;
    for (is_session_mode, token) in [(true, 100), (false, 1 << 40)] {
        let gateway = match is_session_mode {
            true => bed.gateway().await,
            false => bed.transaction_gateway(None).await,
        };
        let (admin, tickets) = (bed.admin().await, [("orders/1", token)]);
        // A binding registration outlasts such an era, because its successor would have ended it.
        let mut old = match is_session_mode {
            true => Unbound::Registration.connect(&bed, &admin, &tickets).await,
            false => bed.raw_holder(gateway.address, &tickets).await,
        };
        assert_eq!(old.outcome(&write, 1).await[1], "done UPDATE 1");
        run(&admin, "truncate fence.hw").await;
        bed.raw_holder(gateway.address, &[("orders/2", 1 << 40)])
            .await;
        assert_eq!(old.until(1).await.last().unwrap(), "closed");
        assert_eq!(bed.value("orders").await, "start");
    }
}
