//! A seeded simulation of `lockd once`: three hosts start one job at each tick, among faults.
//!
//! The tick's decisions, the client's session and the cell's state machine are the real ones.
//! A seed covers up to weeks, which is too long for the heartbeats of real nodes, so `cell` stands
//! in for consensus and the leader's timers. `process` stands in for the command's I/O.
//!
//! All times are in milliseconds.

mod attempts;
mod cell;
mod judge;
mod plan;
mod process;
mod rule;
mod waiting;
mod world;

use std::collections::BTreeSet;

use paxos::sim::{Simulation, Story, Violation, run, run_quietly, tell};

use judge::Seen;
use process::Bug;
use world::World;

/// The number of seeds that are checked, and within which a planted bug has to be found.
const SEEDS: u64 = 400;

#[derive(Clone, Copy, Debug)]
struct Options {
    seed: u64,
    bug: Option<Bug>,
}

impl Simulation for Options {
    type Report = BTreeSet<Seen>;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn command(&self) -> String {
        "cargo test -p lockd-sim --test once".to_owned()
    }

    fn simulate(self, story: &Story) -> Result<Self::Report, Violation> {
        World::new(self, story.clone()).run()
    }
}

#[test]
fn no_tick_runs_too_often_or_is_missed_in_silence() {
    let mut seen = BTreeSet::new();
    for seed in 0..SEEDS {
        let report = run(Options { seed, bug: None });
        seen.extend(report.unwrap_or_else(|failure| panic!("\n{failure}")));
    }
    let missing = Vec::from_iter(Seen::all().filter(|it| !seen.contains(it)));
    assert!(missing.is_empty(), "never occurred: {missing:?}");
}

#[test]
fn planted_bugs_of_once_are_found() {
    for (bug, invariant) in [
        (Bug::NoSecondRead, attempts::AT_MOST_N),
        (Bug::OnlyLatestRunServes, attempts::AT_MOST_N),
        (Bug::RunsWithoutRecord, attempts::AT_MOST_N),
        (Bug::NeverGivesUp, attempts::AT_MOST_N),
        (Bug::AllowsAnExtraAttempt, attempts::AT_MOST_N),
        (Bug::ReleasesBeforeJob, attempts::ONE_HOLDER),
        (Bug::TakesSuccessForLoss, attempts::NONE_AFTER_SUCCESS),
        (Bug::HeldLockServes, attempts::ZERO_AFTER_SUCCESS),
        (Bug::TakesRunningForSuccess, attempts::ZERO_AFTER_SUCCESS),
        (Bug::NeverGivesUp, attempts::NONE_AFTER_NEXT_TICK),
        (Bug::KeepsFirstPatience, attempts::TAKES_OVER),
        (Bug::RetriesUnansweredRecord, judge::NO_OWN_RIVAL),
        (Bug::AbandonsEndRecord, judge::NO_FALSE_ALARM),
        (Bug::IgnoresLocalFault, judge::HEALTHY_FIRST),
        (Bug::NeverWatchesLock, judge::HEALTHY_FIRST),
        (Bug::HostsShareOneName, judge::HEALTHY_AT_ONCE),
        (Bug::IgnoresCalendar, attempts::AT_MOST_N),
    ] {
        let bug = Some(bug);
        let finds = |&seed: &u64| {
            run_quietly(Options { seed, bug }).is_err_and(|it| it.invariant == invariant)
        };
        let seed = (0..SEEDS).find(finds);
        println!("{bug:?}: seed {seed:?}");
        assert!(seed.is_some(), "{bug:?} never broke: {invariant}");
    }
}

#[test]
fn the_same_seed_gives_the_same_ticks() {
    let story = || tell(Options { seed: 7, bug: None }).1;
    assert_eq!(story(), story());
}
