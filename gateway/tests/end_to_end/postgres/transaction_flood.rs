//! The stress test with stale writers in transaction mode: straight to the server, behind
//! PgBouncer, and with a gateway of each mode in front of one server. With one rule of the fence
//! taken out, it has to find stale writes.

use std::net::SocketAddr;

use crate::common::Bed;
use crate::common::flood::{BROKEN_ROUNDS, Tickets, Writers, flood, flooded_bed, mutate, rounds};
use crate::common::pgbouncer::PrivatePooler;
use crate::postgres::unbound::Unbound;

/// A pool size that lets every writer of a round have a transaction open at once.
const POOL: u32 = 20;

const UNPINNED: Tickets = Tickets::Unbound(Unbound::Passes);

async fn expect_none_stale(name: &str, bed: &Bed, way: Tickets, gateways: [SocketAddr; 2]) {
    let tally = flood(bed, gateways, Writers::All, way, rounds(), false).await;
    eprintln!(
        "{name}, {} rounds: {} stale of {} writes; sessions of old writers kept {}, ended {}; \
         slowest admission {:?}",
        tally.rounds, tally.stale, tally.written, tally.kept, tally.ended, tally.slowest
    );
    assert_eq!(tally.stale, 0, "{name}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    let bed = flooded_bed().await;
    let one = bed.transaction_gateway(None).await;
    let two = bed.transaction_gateway(None).await;
    expect_none_stale("direct", &bed, Tickets::Startup, [one.address, two.address]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_behind_a_pooler() {
    let bed = flooded_bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), POOL);
    let one = bed.transaction_gateway(Some(&pooler)).await;
    let two = bed.transaction_gateway(Some(&pooler)).await;
    expect_none_stale("pooled", &bed, Tickets::Startup, [one.address, two.address]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_with_both_modes() {
    let bed = flooded_bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), POOL);
    let by_pass = bed.transaction_gateway(Some(&pooler)).await;
    let rows = bed.gateway().await;
    expect_none_stale(
        "told first",
        &bed,
        Tickets::Startup,
        [by_pass.address, rows.address],
    )
    .await;
    let bed = flooded_bed().await;
    let by_pass = bed.transaction_gateway(None).await;
    let rows = bed.gateway().await;
    expect_none_stale(
        "rows first",
        &bed,
        Tickets::Startup,
        [rows.address, by_pass.address],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_under_passes_without_a_pin() {
    let bed = flooded_bed().await;
    let (by_pass, rows) = (bed.transaction_gateway(None).await, bed.gateway().await);
    expect_none_stale("unpinned", &bed, UNPINNED, [by_pass.address, rows.address]).await;
}

/// Asserts that the stress test finds stale writes once a rule is removed from the fence.
async fn expect_found(
    bed: &Bed,
    pooler: Option<&PrivatePooler>,
    writers: Writers,
    way: Tickets,
    rule: &str,
) {
    let one = bed.transaction_gateway(pooler).await;
    let two = bed.transaction_gateway(pooler).await;
    let tally = flood(
        bed,
        [one.address, two.address],
        writers,
        way,
        BROKEN_ROUNDS,
        true,
    )
    .await;
    eprintln!(
        "without {rule}: {} stale in {} rounds",
        tally.stale, tally.rounds
    );
    assert!(tally.stale > 0, "without {rule}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_finds_stale_writes_without_the_epoch_lock() {
    let bed = flooded_bed().await;
    mutate(&bed, "carried", "for key share of o", "").await;
    expect_found(&bed, None, Writers::WithSeveral, UNPINNED, "the lock").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_missing_drain_behind_a_pooler() {
    let bed = flooded_bed().await;
    for older in [
        "from fence.epoch o where",
        "select from fence.epoch e where",
    ] {
        mutate(&bed, "admit", older, &format!("{older} false and")).await;
    }
    let pooler = PrivatePooler::start(bed.server.port(), POOL);
    expect_found(
        &bed,
        Some(&pooler),
        Writers::WithSeveral,
        Tickets::Startup,
        "the drain",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_missing_lock_on_a_single_pass() {
    let bed = flooded_bed().await;
    mutate(&bed, "guard", "for key share of p", "").await;
    expect_found(&bed, None, Writers::WithOne, UNPINNED, "the trigger's lock").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_batch_that_leaves_older_passes() {
    let bed = flooded_bed().await;
    let delete = "delete from fence.epoch\n       where";
    mutate(&bed, "admit_many", delete, &format!("{delete} false and")).await;
    expect_found(
        &bed,
        None,
        Writers::WithOne,
        Tickets::Startup,
        "the batch's drain",
    )
    .await;
}
