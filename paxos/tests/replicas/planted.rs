//! Checks that every planted bug is caught as `planted.md` says: by the listed seed, which breaks
//! the listed invariant, or by the model checker, or by a test that plants it.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use paxos::Planted;
use paxos::sim::{Options, run_quietly};

const PAGE: &str = include_str!("../planted.md");

/// The most simulator seeds that may be needed to catch one planted bug.
const SEEDS_MAX: u64 = 2_000;

/// The hint that tells how to regenerate `planted.md`, which is needed after the simulator has
/// changed.
const REMEDY: &str = "run: cargo run --release -p xtask -- seeds --plants --count 500 --write";

/// A row of the table of planted bugs in `planted.md`.
struct Row {
    seed: Option<u64>,
    breaks: &'static str,
    walk: Option<u64>,
    model: &'static str,
}

fn row(bug: Planted) -> Row {
    let begin = format!("| `{bug:?}` |");
    let mut rows = PAGE.lines().filter(|line| line.starts_with(&begin));
    let row = rows.next();
    let row = row.unwrap_or_else(|| panic!("planted.md has no {bug:?}; {REMEDY}"));
    let cells: Vec<&str> = row.split('|').map(str::trim).collect();
    let [_, _, words, record, _, seed, breaks, walk, model, _] = cells[..] else {
        panic!("planted.md: {row}");
    };
    assert_eq!((words, record), (bug.words(), bug.record()), "{REMEDY}");
    Row {
        seed: seed.parse().ok(),
        breaks,
        walk: walk.parse().ok(),
        model,
    }
}

/// Describes how a planted bug's row in `planted.md` differs from the simulator's result, if it
/// does.
fn contradiction(bug: Planted) -> Option<String> {
    let Row { seed, breaks, .. } = row(bug);
    let seed = seed?;
    let options = Options {
        planted: Some(bug),
        ..Options::seed(seed)
    };
    match run_quietly(options) {
        Err(violation) if violation.invariant == breaks => None,
        Err(violation) => Some(format!("{bug:?}: seed {seed} breaks {violation}")),
        Ok(_) => Some(format!("{bug:?}: seed {seed} does not catch it")),
    }
}

#[test]
fn documented_seeds_catch_their_bugs() {
    let (next, wrong) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some(bug) = Planted::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
            wrong.lock().unwrap().extend(contradiction(*bug));
        }
    };
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    let wrong = wrong.into_inner().unwrap();
    assert!(wrong.is_empty(), "{wrong:#?}\n{REMEDY}");
}

#[test]
fn every_bug_is_caught_by_something() {
    for bug in Planted::ALL {
        let Row {
            seed, walk, model, ..
        } = row(*bug);
        let mut by_tests = Planted::SHOWN_BY_TESTS.iter();
        let shown = by_tests.any(|(shown, ..)| shown == bug);
        let second = Planted::SECOND_LINES.contains(bug);
        let soon = seed.is_some_and(|seed| seed < SEEDS_MAX);
        assert!(
            soon || walk.is_some() || !model.is_empty() || shown || second,
            "{bug:?}"
        );
    }
}

#[test]
fn documented_tests_plant_their_bugs() {
    for (bug, file, test) in Planted::SHOWN_BY_TESTS {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
        let tests = std::fs::read_to_string(path).unwrap();
        assert!(tests.contains(&format!("fn {test}()")), "{bug:?}");
        assert!(tests.contains(&format!("Planted::{bug:?}")), "{bug:?}");
    }
}
