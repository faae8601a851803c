//! Stress test: writers under an old token pipeline statements in every isolation level, with
//! savepoints, COPY and a procedure that commits inside, while a newer token is admitted through
//! another gateway. None of their writes may take effect once the new holder has been admitted.
//! Against a fence with one rule taken out, the same test has to find such writes, or it would
//! prove nothing.

use gateway_fixtures::flood::{
    Tickets, Writers, expect_none_stale, expect_stale, flooded_bed, mutate,
};
use gateway_fixtures::unbound::Unbound;
use gateway_fixtures::{Bed, Running};

const REGISTERED: Tickets = Tickets::Unbound(Unbound::Registration);

pub(super) async fn gateways(bed: &Bed) -> [Running; 2] {
    [bed.gateway().await, bed.gateway().await]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    let bed = flooded_bed().await;
    expect_none_stale(&bed, gateways(&bed).await, Tickets::Startup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_under_a_registration_that_does_not_bind() {
    let bed = flooded_bed().await;
    expect_none_stale(&bed, gateways(&bed).await, REGISTERED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_missing_trigger_row_lock() {
    let bed = flooded_bed().await;
    mutate(&bed, "guard", "for key share of m", "").await;
    expect_stale(&bed, gateways(&bed).await, Writers::WithOne, REGISTERED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_missing_multi_ticket_locks() {
    let bed = flooded_bed().await;
    mutate(&bed, "carried", "for key share of s", "").await;
    expect_stale(&bed, gateways(&bed).await, Writers::WithSeveral, REGISTERED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_drain_the_flood_finds_stale_writes() {
    let bed = flooded_bed().await;
    mutate(&bed, "admit", "o.pid is distinct from session_pid", "false").await;
    expect_stale(&bed, gateways(&bed).await, Writers::All, REGISTERED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_batch_that_does_not_drain() {
    let bed = flooded_bed().await;
    mutate(&bed, "admit_many", "if has_older then", "if false then").await;
    expect_stale(&bed, gateways(&bed).await, Writers::WithOne, REGISTERED).await;
}

/// Start-up tickets have two defences, so this removes both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_connections_that_are_neither_ended_nor_drained() {
    let bed = flooded_bed().await;
    mutate(&bed, "covers_connection", ">=", "<").await;
    mutate(&bed, "guard", "for key share of m", "").await;
    let gateways = gateways(&bed).await;
    expect_stale(&bed, gateways, Writers::WithOne, Tickets::Startup).await;
}
