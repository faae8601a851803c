//! Steers a walk towards cells in which nodes disagree without being able to see it.
//!
//! A fault of agreement needs a dozen coincidences in a row, and a plain walk soon heals the first
//! ones. So a steered walk tries several phases from the same state, checks the invariants in all
//! of them, and continues from the one that leaves the most disagreement.

use std::panic::{AssertUnwindSafe, catch_unwind};

use lockd_models::checker::Disk;
use paxos::sim::{Dice, Story};
use paxos::{Ballot, Entry, Slot};

use super::cell::Cell;
use super::history::{History, Verdict};
use super::node::Node;
use super::phase::{self, Habits};

const TRIES_MIN: u64 = 3;

/// Tries several phases, and keeps the best one or the first that breaks an invariant.
pub(super) fn run_best_phase(cell: &mut Cell, dice: &mut Dice, habits: &Habits) -> Verdict {
    // A state with much disagreement is rare, so it is worth more tries.
    let tries = TRIES_MIN + disagreement(cell) / 3;
    let mut best: Option<(u64, u64, Cell)> = None;
    for _ in 0..tries {
        let seed = dice.any();
        let mut trial = cell.clone();
        trial.story = Story::silent();
        let run = || phase::run(&mut trial, &mut Dice::new(seed), habits);
        if !matches!(catch_unwind(AssertUnwindSafe(run)), Ok(Ok(()))) {
            return phase::run(cell, &mut Dice::new(seed), habits);
        }
        let score = disagreement(&trial);
        if best.as_ref().is_none_or(|(highest, ..)| score > *highest) {
            best = Some((score, seed, trial));
        }
    }
    match best {
        Some((_, seed, _)) if cell.story.is_told() => {
            phase::run(cell, &mut Dice::new(seed), habits)?;
        }
        Some((.., trial)) => *cell = trial,
        None => {}
    }
    Ok(())
}

/// Adds up the disagreement in a cell. It weighs most where it can still do harm: a leader or a
/// candidate is out of date, and a node that has promised its ballot has learnt other entries. The
/// weights were found by trial.
fn disagreement(cell: &Cell) -> u64 {
    let of_node = |node: &Node| {
        let (disk, history) = (&node.disk, &cell.history);
        let has_same_promise = |other: &Node| other.disk.promised == disk.promised;
        let is_fetching = !node.fetched.is_empty() && has_same_promise(&cell.nodes[node.source]);
        let in_log = unseen_decisions(&disk.log, disk.accepted, history);
        let outdated = match is_fetching {
            true => 8 * unseen_decisions(&node.fetched, disk.promised, history),
            false => u64::from(node.is_active()) * in_log,
        };
        let followers = cell.nodes.iter().filter(|other| has_same_promise(other));
        let learnt = followers.map(|other| learnt_past_ballot(&other.disk)).max();
        in_log + 2 * u64::from(is_fetching) + outdated * (1 + learnt.unwrap_or(0))
    };
    cell.nodes.iter().map(of_node).sum()
}

/// Counts the entries at the end of a log, up to two, that are older than the log's ballot. They
/// were learnt in place of the entries of that ballot.
fn learnt_past_ballot(disk: &Disk) -> u64 {
    let is_older = |entry: &&Entry| entry.origin < disk.accepted && disk.accepted.round > 0;
    disk.log.iter().rev().take(2).take_while(is_older).count() as u64
}

/// Counts the decided entries, up to two, that contradict `entries` and are older than `ballot`.
/// A node learns those without hearing of the later ballot that decided them.
fn unseen_decisions(entries: &[Entry], ballot: Ballot, history: &History) -> u64 {
    let is_contradicted = |entry: &&Entry| {
        let decided = history.get(entry.slot);
        decided.is_some_and(|decided| decided.origin != entry.origin)
    };
    let Some(first) = entries.iter().find(is_contradicted) else {
        return 0;
    };
    let decided = (first.slot.0..).map_while(|slot| history.get(Slot(slot)));
    decided
        .take(2)
        .filter(|entry| entry.origin < ballot)
        .count() as u64
}
