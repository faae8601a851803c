//! Stress test: writers under an old token pipeline statements in every isolation level, with
//! savepoints, COPY and a procedure that commits inside, while a newer token is admitted through
//! another gateway. None of their writes may take effect once the new holder has been admitted.
//! Against a fence with one rule taken out, the same test has to find such writes, or it would
//! prove nothing.

use crate::common::flood::{
    BROKEN_ROUNDS, Tally, Tickets, Writers, flood, flooded_bed, mutate, rounds,
};
use crate::postgres::unbound::Unbound;

const REGISTERED: Tickets = Tickets::Unbound(Unbound::Registration);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    expect_none_stale(Tickets::Startup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_under_a_registration_that_does_not_bind() {
    expect_none_stale(REGISTERED).await;
}

async fn expect_none_stale(way: Tickets) {
    let bed = flooded_bed().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    let two_gateways = [one.address, two.address];
    let Tally {
        stale,
        kept,
        ended,
        written,
        slowest,
        rounds,
    } = flood(&bed, two_gateways, Writers::All, way, rounds(), false).await;
    eprintln!(
        "{rounds} rounds: {stale} stale of {written} writes; sessions of old writers kept {kept}, \
         ended {ended}; slowest admission {slowest:?}"
    );
    assert_eq!(stale, 0);
}

/// Asserts that the stress test finds stale writes once a row lock is removed from the fence.
async fn finds_without(function: &str, lock: &str, writers: Writers) {
    let bed = flooded_bed().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    mutate(&bed, function, lock, "").await;
    let tally = flood(
        &bed,
        [one.address, two.address],
        writers,
        REGISTERED,
        BROKEN_ROUNDS,
        true,
    )
    .await;
    eprintln!(
        "without the row lock of {function}: {} stale in {} rounds",
        tally.stale, tally.rounds
    );
    assert!(tally.stale > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_missing_trigger_row_lock() {
    finds_without("guard", "for key share of m", Writers::WithOne).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_missing_multi_ticket_locks() {
    finds_without("carried", "for key share of s", Writers::WithSeveral).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_drain_the_flood_finds_stale_writes() {
    let bed = flooded_bed().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    let two_gateways = [one.address, two.address];
    mutate(&bed, "admit", "o.pid is distinct from session_pid", "false").await;
    let tally = flood(
        &bed,
        two_gateways,
        Writers::All,
        REGISTERED,
        BROKEN_ROUNDS,
        true,
    )
    .await;
    eprintln!(
        "without the drain: {} stale in {} rounds",
        tally.stale, tally.rounds
    );
    assert!(tally.stale > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_a_batch_that_does_not_drain() {
    let bed = flooded_bed().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    mutate(&bed, "admit_many", "if has_older then", "if false then").await;
    let gateways = [one.address, two.address];
    let tally = flood(
        &bed,
        gateways,
        Writers::WithOne,
        REGISTERED,
        BROKEN_ROUNDS,
        true,
    )
    .await;
    assert!(tally.stale > 0);
}

/// Start-up tickets have two defences, so this removes both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flood_detects_connections_that_are_neither_ended_nor_drained() {
    let bed = flooded_bed().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    mutate(&bed, "covers_connection", ">=", "<").await;
    mutate(&bed, "guard", "for key share of m", "").await;
    let (gateways, way) = ([one.address, two.address], Tickets::Startup);
    let tally = flood(&bed, gateways, Writers::WithOne, way, BROKEN_ROUNDS, true).await;
    assert!(tally.stale > 0);
}
