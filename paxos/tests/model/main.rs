//! Model checking of the production replica with `stateright`: every order in which messages,
//! disks, crashes and timers can act, within the bounds of each instance.
//!
//! `README.md` says what is modelled, and what is not.

mod catalog;
mod cell;
mod faults;
mod goals;
mod instance;
mod instances;
mod node;
mod past;

use lockd_models::checker::{self, Checked as _, Counterexample};
use paxos::Planted;
use stateright::{Checker as _, Model as _};

use cell::Cell;
use faults::Fault;
use goals::Goal;
use instance::Instance;

/// The minimum number of distinct states that the model checks of an ordinary test run must
/// explore.
const STATES_MIN: usize = 640_000;

#[test]
fn no_order_of_events_breaks_a_property() {
    let reach = |goal: &Goal| !goal.needs_two_memberships();
    let states = check_all(instances::one_membership(), reach);
    assert!(states >= STATES_MIN, "only {states} states");
}

#[test]
fn properties_hold_while_the_membership_changes() {
    check_all(instances::two_memberships(), Goal::needs_two_memberships);
}

#[test]
#[ignore = "takes long: cargo test -p paxos --test model -- --ignored large --nocapture"]
fn no_order_of_events_breaks_a_property_in_large_instances() {
    check_all(instances::large(), |_| false);
}

/// Checks that the reduced search of the model reaches as many distinct node states, and events in
/// them, as the full search.
#[test]
fn the_reduced_search_misses_no_step_of_a_node() {
    let sizes = |instance| {
        Cell::new(instance)
            .checker()
            .spawn_bfs()
            .join()
            .model()
            .sizes()
    };
    for spec in ["12/2/0/0/0/i", "12/1/1/0/0/q", "1-2/1/0/1/0/sq/23"] {
        let full = instances::parse(spec).expect("a valid name");
        assert_eq!(sizes(full.clone().reduced()), sizes(full), "{spec}");
    }
}

#[test]
fn the_reduced_search_finds_every_planted_bug() {
    let reduced =
        |(instance, fault): (Instance, Fault)| (Cell::new(instance.reduced()), fault.property());
    checker::find_all(instances::found().into_iter().map(reduced));
}

fn check_all(instances: Vec<Instance>, required: fn(&Goal) -> bool) -> usize {
    checker::check_all(instances.into_iter().map(Cell::new), required)
}

#[test]
fn every_planted_bug_is_found() {
    find_all(instances::found());
}

#[test]
#[ignore = "takes long: cargo test -p paxos --test model -- --ignored large --nocapture"]
fn a_planted_bug_is_found_in_a_large_instance() {
    find_all(instances::found_late());
}

fn find_all(planted: Vec<(Instance, Fault)>) {
    let cells = planted
        .iter()
        .map(|(instance, fault)| (Cell::new(instance.clone()), fault.property()));
    for ((instance, _), found) in planted.iter().zip(checker::find_all(cells)) {
        assert_documented(instance, &found);
    }
}

/// Asserts that the table in `README.md` matches the model checker's result for a planted bug.
fn assert_documented(instance: &Instance, found: &Counterexample) {
    let document = include_str!("README.md");
    let bug = instance
        .planted
        .map(|bug| format!("{bug:?}"))
        .unwrap_or_default();
    let begin = format!("| `{bug}`");
    let (name, steps) = (instance.name, found.steps.len());
    let row = format!("| `{name}` | {} | {steps} |", found.property);
    let mut rows = document.lines().filter(|line| line.starts_with(&begin));
    assert!(
        rows.any(|line| line.contains(&row)),
        "README.md does not tell of `{bug}`: {row}"
    );
}

/// Checks that the protocol stays safe without any one of its redundant rules, because another rule
/// compensates.
#[test]
fn without_a_second_line_of_defence_the_first_one_holds() {
    check_all(instances::second_lines(), |_| false);
}

/// Checks model instances given in the variable `PROBE`, to try out which bounds are feasible.
#[test]
#[ignore = "a tool: PROBE='ballots/slots/crashes/confirms/heartbeats/flags'"]
fn probe() {
    let specs = std::env::var("PROBE").unwrap_or_default();
    let planted = std::env::var("PLANTED").unwrap_or_default();
    checker::probe(specs.split_whitespace().map(|spec| {
        let mut instance = instances::parse(spec).expect("see instances::parse");
        instance.planted = Planted::from_name(&planted);
        Cell::new(instance)
    }));
}
