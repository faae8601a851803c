//! The stress test with stale writers in transaction mode: straight to the server, behind
//! PgBouncer, and with a gateway of each mode in front of one server. With one rule of the fence
//! taken out, it has to find stale writes.

use gateway_fixtures::flood::{
    Tickets, Writers, expect_none_stale, expect_stale, flooded_bed, mutate,
};
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::unbound::Unbound;
use gateway_fixtures::{Bed, Running};

/// A pool size that lets every writer of a round have a transaction open at once.
const POOL: u32 = 20;

const UNPINNED: Tickets = Tickets::Unbound(Unbound::Passes);

async fn gateways(bed: &Bed, pooler: Option<&PrivatePooler>) -> [Running; 2] {
    let first = bed.transaction_gateway(pooler).await;
    [first, bed.transaction_gateway(pooler).await]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    let bed = flooded_bed().await;
    expect_none_stale(&bed, gateways(&bed, None).await, Tickets::Startup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_behind_a_pooler() {
    let bed = flooded_bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), POOL);
    expect_none_stale(&bed, gateways(&bed, Some(&pooler)).await, Tickets::Startup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_with_both_modes() {
    let bed = flooded_bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), POOL);
    let by_pass = bed.transaction_gateway(Some(&pooler)).await;
    expect_none_stale(&bed, [by_pass, bed.gateway().await], Tickets::Startup).await;
    let bed = flooded_bed().await;
    let by_pass = bed.transaction_gateway(None).await;
    expect_none_stale(&bed, [bed.gateway().await, by_pass], Tickets::Startup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_under_passes_without_a_pin() {
    let bed = flooded_bed().await;
    let (by_pass, rows) = (bed.transaction_gateway(None).await, bed.gateway().await);
    expect_none_stale(&bed, [by_pass, rows], UNPINNED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_finds_stale_writes_without_the_epoch_lock() {
    let bed = flooded_bed().await;
    mutate(&bed, "carried", "for key share of o", "").await;
    let gateways = gateways(&bed, None).await;
    expect_stale(&bed, gateways, Writers::WithSeveral, UNPINNED).await;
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
    let gateways = gateways(&bed, Some(&pooler)).await;
    expect_stale(&bed, gateways, Writers::WithSeveral, Tickets::Startup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_missing_lock_on_a_single_pass() {
    let bed = flooded_bed().await;
    mutate(&bed, "guard", "for key share of p", "").await;
    let gateways = gateways(&bed, None).await;
    expect_stale(&bed, gateways, Writers::WithOne, UNPINNED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_batch_that_leaves_older_passes() {
    let bed = flooded_bed().await;
    let delete = "delete from fence.epoch\n       where";
    mutate(&bed, "admit_many", delete, &format!("{delete} false and")).await;
    let gateways = gateways(&bed, None).await;
    expect_stale(&bed, gateways, Writers::WithOne, Tickets::Startup).await;
}
