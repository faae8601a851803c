//! Runs walks in the ordinary test run.

use paxos::Planted;
use paxos::sim::{Check, run_quietly, tell};

use super::Walk;
use crate::search::Search;

/// About a minute of processor time. A search ends at its first failure, usually much sooner.
const SEARCHED_WALKS: u64 = 70_000;

fn walk(seed: u64, planted: Option<Planted>) -> Walk {
    let nodes = None;
    Walk {
        seed,
        nodes,
        planted,
    }
}

fn search(walks: u64) -> Search {
    Search {
        seeds: 0..walks,
        jobs: 2,
        stops_at_failure: true,
    }
}

#[test]
fn walks_keep_all_invariants() {
    let (walks, mut slots) = (10_000, 0);
    let run = |seed| run_quietly(walk(seed, None));
    assert_eq!(search(walks).run(run, |decided| slots += decided), []);
    assert!(slots > 4 * walks, "only {slots} slots were decided");
}

#[test]
fn walks_find_faults_that_break_agreement() {
    let bugs = [
        (Planted::ContradictedGoesOn, Check::LeaderAppends),
        (Planted::SplicedFetch, Check::Chain),
        (Planted::FetchAfterRestart, Check::Chain),
    ];
    for (bug, check) in bugs {
        let run = |seed| run_quietly(walk(seed, Some(bug)));
        let found = search(SEARCHED_WALKS).first_failure(run);
        let (seed, invariant) = found.unwrap_or_else(|| panic!("no walk finds {bug:?}"));
        assert_eq!(invariant, check.words(), "{bug:?}");
        let (replayed, story) = tell(walk(seed, Some(bug)));
        assert_eq!(replayed, run(seed), "a replay takes the same steps");
        assert!(story.iter().any(|line| line.contains("Campaign among")));
    }
}
