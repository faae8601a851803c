//! Lists all schedules with at most one preemption. No I/O.
//!
//! A preemption is a switch away from an actor that could continue. A switch is free if the actor
//! has finished or must wait. A server's state cannot be saved, so each schedule replays the start
//! of an earlier one, and then makes another choice.
//!
//! The schedules without a preemption stop at every pause, and so find all places for one. Pauses
//! are slow, so the other schedules need them only in the call that they preempt.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use super::actors::NAMES;

/// An actor's run from one pause to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) actor: usize,
    pub(super) label: String,
    /// Whether the move continues a call that has paused.
    pub(super) resumes: bool,
}

/// The schedules that have not run yet.
pub(super) struct Search(VecDeque<Schedule>);

/// One order of the actors' moves.
#[derive(Default)]
pub(super) struct Schedule {
    /// The moves made so far, followed by any that remain to be replayed.
    moves: Vec<Move>,
    made: usize,
    /// The moves of the preempted call up to the preemption, if the schedule has one.
    preempted: Option<Range<usize>>,
    has_race: bool,
    branches: Vec<Schedule>,
}

impl Search {
    pub(super) fn new() -> Search {
        Search([Schedule::default()].into())
    }

    pub(super) fn take(&mut self) -> Option<Schedule> {
        self.0.pop_front()
    }

    /// Queues the choices that a finished schedule has not made.
    pub(super) fn branch_from(&mut self, schedule: Schedule) {
        let is_replayed = schedule.made == schedule.moves.len();
        assert!(is_replayed, "a replay has ended early:\n{schedule}");
        self.0.extend(schedule.branches);
    }
}

impl Schedule {
    /// Chooses one of the possible moves, and returns its actor. Panics if a replay diverges,
    /// because the search would then be incomplete.
    pub(super) fn choose(&mut self, possible: &[Move]) -> usize {
        if self.made == self.moves.len() {
            self.extend(possible);
        }
        let next = &self.moves[self.made];
        assert!(
            possible.contains(next),
            "a replay expected {next:?}, but found {possible:?} after:\n{self}"
        );
        self.made += 1;
        next.actor
    }

    /// Whether the next move must end at a pause, rather than run to the end of its call.
    pub(super) fn needs_pause(&self) -> bool {
        let preempted = self.preempted.as_ref();
        preempted.is_none_or(|moves| moves.contains(&self.made))
    }

    /// Records that the server has a choice of its own. The schedule continues and is checked, but
    /// its later moves cannot be replayed.
    pub(super) fn note_race(&mut self) {
        self.has_race = true;
    }

    pub(super) fn has_race(&self) -> bool {
        self.has_race
    }

    pub(super) fn len(&self) -> usize {
        self.made
    }

    /// Lets the last actor continue if it can, and records the other choices as branches.
    fn extend(&mut self, possible: &[Move]) {
        let last = self.moves.last().map(|it| it.actor);
        let continued = possible.iter().find(|it| Some(it.actor) == last);
        let chosen = continued.unwrap_or(&possible[0]);
        for other in possible.iter().filter(|it| *it != chosen && !self.has_race) {
            let mut branch = match continued {
                Some(_) if self.preempted.is_some() => break,
                Some(next) => self.preempted_before(next),
                None => Schedule {
                    moves: self.moves.clone(),
                    preempted: self.preempted.clone(),
                    ..Schedule::default()
                },
            };
            branch.moves.push(other.clone());
            self.branches.push(branch);
        }
        self.moves.push(chosen.clone());
    }

    /// Copies the moves so far, with a single move for each call that has finished.
    fn preempted_before(&self, next: &Move) -> Schedule {
        let call_start = match next.resumes {
            true => self.moves.iter().rposition(|it| !it.resumes).unwrap(),
            false => self.moves.len(),
        };
        let (finished, call) = self.moves.split_at(call_start);
        let whole_calls = finished.iter().filter(|it| !it.resumes);
        let moves = Vec::from_iter(whole_calls.chain(call).cloned());
        Schedule {
            preempted: Some(moves.len() - call.len()..moves.len()),
            moves,
            ..Schedule::default()
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut made = self.moves[..self.made].iter();
        made.try_for_each(|it| writeln!(f, "{:>12}  {}", NAMES[it.actor], it.label))
    }
}

#[test]
fn each_schedule_with_at_most_one_preemption_is_listed_once() {
    let (mut search, mut orders) = (Search::new(), Vec::new());
    while let Some(mut schedule) = search.take() {
        // Each call has two statements. One actor makes two calls, and the other one.
        let (mut left, mut order) = ([4, 2], String::new());
        while left != [0, 0] {
            let possible = (0..2).filter(|it| left[*it] > 0).map(|actor| Move {
                actor,
                label: left[actor].to_string(),
                resumes: left[actor] % 2 == 1,
            });
            let pauses = schedule.needs_pause();
            let actor = schedule.choose(&Vec::from_iter(possible));
            let statements = if pauses { 1 } else { 2 - left[actor] % 2 };
            left[actor] -= statements;
            order += &["a", "b"][actor].repeat(statements);
        }
        orders.push(order);
        search.branch_from(schedule);
    }
    orders.sort();
    assert_eq!(
        orders.join(" "),
        "aaaabb aaabba aabbaa abbaaa baaaab bbaaaa"
    );
}
