//! Checks that work grows in proportion to the state. Every node applies each command in its only
//! loop, so one slow command costs all clients their leases.

use std::time::Instant;

use super::log::Log;
use super::shapes::{self, PHASES, Phase, SHAPES, Shape, by, each, read, write};
use super::*;

/// The most that ten times the items may multiply the work by.
const RATIO_MAX: usize = 15;

fn steps_of(work: &mut dyn FnMut()) -> usize {
    let before = steps::COUNTED.get();
    work();
    steps::COUNTED.get() - before
}

fn micros_of(work: &mut dyn FnMut()) -> usize {
    let start = Instant::now();
    work();
    start.elapsed().as_micros() as usize
}

/// Returns the cost of building each shape, and of each phase on a copy of it, at `size` and at ten
/// times that. The sizes alternate, because a machine's speed drifts.
fn costs(size: u64, measure: fn(&mut dyn FnMut()) -> usize) -> Vec<(String, [usize; 2])> {
    let mut costs = Vec::new();
    for Shape(shape, build) in SHAPES {
        let mut logs = [size, 10 * size].map(|size| (Log::new(), size));
        let pair = logs
            .each_mut()
            .map(|(log, size)| measure(&mut || build(log, *size)));
        costs.push((format!("{shape}: build"), pair));
        for Phase(phase, run) in PHASES {
            let pair = logs
                .clone()
                .map(|(mut log, _)| measure(&mut || run(&mut log)));
            costs.push((format!("{shape}: {phase}"), pair));
        }
    }
    costs
}

/// Returns the cost of ending a session with holds of one lock, and with different locks.
fn expiry_costs(size: u64, measure: fn(&mut dyn FnMut()) -> usize) -> [usize; 2] {
    [shapes::readers, shapes::locks].map(|build| {
        let mut log = Log::new();
        build(&mut log, size);
        assert_eq!(log.state.hold_count() as u64, size);
        measure(&mut || shapes::expiry(&mut log))
    })
}

/// Returns the cost of queueing sets with owners, and without.
fn waiting_costs(measure: fn(&mut dyn FnMut()) -> usize) -> [usize; 2] {
    [by, |_: u64, acquire: Acquire| acquire].map(|by| {
        let mut log = Log::new();
        let cost = measure(&mut || shapes::nested_sets(&mut log, 2500, by));
        assert_eq!(log.state.waiters_of(&name("hot")), 2500);
        cost
    })
}

#[test]
fn work_is_proportional_to_size_in_every_shape() {
    let excessive: Vec<_> = costs(100, steps_of)
        .into_iter()
        .filter(|(_, [small, large])| *large > RATIO_MAX * small)
        .map(|(case, [small, large])| format!("{case}: {small} steps, then {large}"))
        .collect();
    assert!(excessive.is_empty(), "{excessive:#?}");
}

#[test]
fn holds_of_one_lock_end_as_cheaply_as_different_locks() {
    let [one, different] = expiry_costs(30_000, steps_of);
    assert!(one <= 2 * different, "{one} steps against {different}");
}

/// A search that stops at its limit passes the test of proportion, at 10,000 steps for each wait.
#[test]
fn owners_add_little_to_the_cost_of_a_wait() {
    let [with, without] = waiting_costs(steps_of);
    assert!(with <= 3 * without, "{with} steps against {without}");
}

#[test]
fn waits_stay_cheap_after_a_restart() {
    let mut log = Log::new();
    shapes::nested_sets(&mut log, 1200, by);
    log.restart();
    let steps = steps_of(&mut || each(&mut log, 1, |_| by(9999, shapes::pair(9999))));
    assert!(steps < 100, "{steps}");
}

#[test]
fn full_search_is_proportional_to_the_waits_that_it_visits() {
    let [small, large] = [100, 1000].map(|size| {
        let mut log = Log::new();
        log.acquire(1, write("hot"));
        each(&mut log, size, |_| read("hot"));
        log.acquire(1, write("hot"));
        steps_of(&mut || assert_eq!(log.state.search_cycle(size + 1, &mut 0), None))
    });
    assert!(large <= RATIO_MAX * small, "{small} steps, then {large}");
}

#[test]
#[ignore = "a benchmark: run it with --release and --nocapture"]
fn benchmark() {
    println!(
        "{:42} {:>9} {:>9} ratio",
        "microseconds for", "1,000", "10,000"
    );
    for (case, [small, large]) in costs(1000, micros_of) {
        println!("{case:42} {small:9} {large:9} {:5}", large / small.max(1));
    }
    let [one, different] = expiry_costs(100_000, micros_of);
    println!("ending 100,000 holds: {one} for one lock, {different} for different locks");
    let [with, without] = waiting_costs(micros_of);
    println!("queueing 2,500 sets: {with} with owners, {without} without");
}
