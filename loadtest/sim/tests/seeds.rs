//! The simulator of the whole system in the ordinary tests: a few hundred seeds, and every planted
//! bug found. Long runs:
//! `cargo run --release -p loadtest --features sim -- sim --count N`.

use lockd_protocol::planted::Planted;
use lockd_sim::command::{SEEDS_THAT_COVER, first_caught, run_many};
use lockd_sim::{Options, run, run_quietly, tell};

/// The number of seeds that the default test run simulates.
const SEEDS: u64 = 400;

/// The number of seeds within which a planted bug has to be found.
const SEEDS_THAT_FIND: u64 = 2000;

const JOBS: usize = 2;

#[test]
fn seeds_break_no_promise_and_reach_full_coverage() {
    const { assert!(SEEDS >= SEEDS_THAT_COVER) };
    let summary = run_many(0, SEEDS, None, JOBS);
    println!("{}", summary.coverage);
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
    assert_eq!(summary.coverage.missing(), Vec::<&str>::new());
}

#[test]
fn a_slow_leader_that_stays_is_found() {
    let _planted = paxos::planted::plant(Some(paxos::Planted::SlowLeaderStays));
    let violation = (0..SEEDS).find_map(|seed| run_quietly(Options::seed(seed)).err());
    assert_eq!(violation.unwrap().invariant, "a slow leader is replaced");
}

/// Each bug, a starting seed that finds it quickly, and the numbers of the invariants that catch
/// it. Some bugs show in fewer than one seed in a thousand, so a change of the nodes' behaviour may
/// need a new seed here. `loadtest sim --planted all` searches from 0 on.
const FOUND_BY: [(Planted, u64, &[&str]); 23] = [
    (Planted::RetryExecutedTwice, 0, &["10 ", "12 "]),
    (Planted::DedupEvicted, 0, &["10 "]),
    (Planted::ReleaseWithoutToken, 65, &["11 ", "17 ", "19 "]),
    (Planted::GrantToEndedSession, 3, &["7 "]),
    (Planted::UnfairQueue, 0, &["12 "]),
    (Planted::NonDeterministicApply, 0, &["4 "]),
    (Planted::TokenPerSession, 0, &["5 ", "19 "]),
    (Planted::RenewedAfterTheEnd, 0, &["9 ", "22 "]),
    (Planted::NoConfirmRound, 0, &["8 ", "9 "]),
    (Planted::RenewedWhileExpiring, 708, &["8 ", "9 "]),
    (Planted::TimersNotRestarted, 0, &["8 ", "9 "]),
    (Planted::FollowerAnswers, 0, &["8 ", "9 ", "22 "]),
    (Planted::LeaseFromReceipt, 345, &["13 ", "8 ", "18 "]),
    (Planted::RenewalNumberReused, 6_869, &["13 ", "8 "]),
    (Planted::MarginOfOneClock, 3309, &["13 ", "8 "]),
    (Planted::MemoryOnly, 0, &["15 "]),
    (Planted::AdmitBeforeDrained, 151, &["15 ", "16 "]),
    (Planted::NoReseed, 3336, &["15 "]),
    (Planted::MetadataOfAnyVersion, 0, &["21 "]),
    (Planted::WatchSkipsAfterReconnect, 0, &["20 "]),
    (Planted::GapUntold, 0, &["20 "]),
    (Planted::SlewedClock, 0, &["13 ", "8 ", "9 "]),
    (Planted::SetBackDiskVotes, 5359, &["4 "]),
];

fn find(bugs: &[(Planted, u64, &[&str])]) {
    for (bug, from, invariants) in bugs {
        let Some((seed, violation)) = first_caught(*bug, *from, SEEDS_THAT_FIND) else {
            panic!("{bug:?} was not found within {SEEDS_THAT_FIND} seeds from {from} on");
        };
        println!("{bug:?}: seed {seed}, {}", violation.invariant);
        let expected = |number: &&str| violation.invariant.starts_with(*number);
        assert!(invariants.iter().any(expected), "{bug:?}: {violation}");
    }
}

#[test]
fn planted_bugs_of_state_and_node_are_found() {
    find(&FOUND_BY[..12]);
}

#[test]
fn planted_bugs_of_client_and_gateway_are_found() {
    find(&FOUND_BY[12..18]);
}

#[test]
fn planted_bugs_of_metadata_and_watches_are_found() {
    find(&FOUND_BY[18..]);
}

#[test]
fn no_planted_bug_is_forgotten() {
    assert_eq!(FOUND_BY.map(|(bug, ..)| bug), Planted::ALL);
}

#[test]
fn a_failure_tells_a_story_and_how_to_repeat_it() {
    let bug = Planted::UnfairQueue;
    let (seed, _) = first_caught(bug, 0, SEEDS_THAT_FIND).expect("found");
    let options = Options {
        seed,
        planted: Some(bug),
    };
    let told = run(options).expect_err("a planted bug").to_string();
    assert!(told.contains("node 0 starts"), "{told}");
    assert!(told.contains(&format!("sim --seed {seed} --planted UnfairQueue")));
}

#[test]
fn the_same_seed_tells_the_same_story() {
    let story = || tell(Options::seed(7)).1;
    assert_eq!(story(), story());
}
