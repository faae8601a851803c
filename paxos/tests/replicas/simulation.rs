//! Runs the seeded simulation in the ordinary test run: many seeds, their coverage, and their
//! repeatability.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use paxos::Planted;
use paxos::sim::{Branch, Check, Failure, Options, Report, run, run_quietly};

/// The number of simulator seeds in an ordinary test run. The long run is `cargo xtask seeds
/// --count N`.
const SEEDS: u64 = 600;

/// One in this many seeds is run twice, to check that the simulation is deterministic.
const TWICE_EVERY: u64 = 50;

#[test]
fn seeds_keep_all_invariants_with_full_coverage() {
    let next = AtomicU64::new(0);
    let result: Mutex<(Report, Option<Box<Failure<Options>>>)> = Mutex::default();
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= SEEDS || result.lock().unwrap().1.is_some() {
                break;
            }
            match run(Options::seed(seed)) {
                Ok(report) => result.lock().unwrap().0.add(&report),
                Err(failure) => result.lock().unwrap().1 = Some(failure),
            }
        }
    };
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    let (total, failure) = result.into_inner().unwrap();
    if let Some(failure) = failure {
        panic!("\n{failure}");
    }
    println!("{total}");
    let missing = total.coverage.missing();
    assert!(missing.is_empty(), "never in {SEEDS} seeds: {missing:?}");
}

#[test]
fn cells_of_one_and_two_nodes_grow_and_recover() {
    for (seed, nodes) in (0..100).flat_map(|seed| [(seed, Some(1)), (seed, Some(2))]) {
        let options = Options::seed(seed);
        if let Err(failure) = run(Options { nodes, ..options }) {
            panic!("\n{failure}");
        }
    }
}

/// A whole window is decided at once, and all nodes restart before two followers have stored that.
/// With a round trip of 2 s, fetching the window again would leave the cell idle for 28 s.
#[test]
fn slow_cell_recovers_from_a_restart_with_a_full_window() {
    let report = run(Options::seed(8_301_922)).unwrap_or_else(|failure| panic!("\n{failure}"));
    assert!(report.coverage.taken(Branch::WindowFull) > 0);
    assert!(report.coverage.checked(Check::SlowCell) > 0);
}

/// The leader's quorum needs a follower that lacks a snapshot, and whose promise comes too late for
/// the election.
#[test]
fn slow_cell_sends_a_snapshot_to_a_late_voter_in_time() {
    let report = run(Options::seed(51_803_576_297_893));
    let report = report.unwrap_or_else(|failure| panic!("\n{failure}"));
    assert!(report.coverage.checked(Check::SlowCell) > 0);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let hash = |seed| run_quietly(Options::seed(seed)).unwrap().trace_hash;
    let mut hashes = BTreeSet::new();
    let seeds = (0..SEEDS).filter(|seed| seed % TWICE_EVERY == 0);
    for seed in seeds {
        let first = hash(seed);
        assert_eq!(first, hash(seed), "seed {seed} is not repeatable");
        assert!(hashes.insert(first), "seed {seed} repeats another one");
    }
}

#[test]
fn a_failure_tells_a_story_and_how_to_replay_it() {
    let planted = Some(Planted::AckNotSynced);
    let failure = (0..SEEDS)
        .find_map(|seed| {
            let options = Options::seed(seed);
            run(Options { planted, ..options }).err()
        })
        .expect("acknowledging early is seen at once");
    let told = failure.to_string();
    assert!(told.contains("node 1 starts"), "{told}");
    let seed = failure.options.seed;
    let replay = format!("cargo xtask seeds --seed {seed} --planted AckNotSynced");
    assert!(told.contains(&replay), "{told}");
}
