//! Deadlock detection: refuses a wait that would never end.
//!
//! A wait can end when its blockers make progress: all earlier waiters in the queue, and all
//! holders of the lock or one holder of a semaphore's permits. For an any-of acquisition, progress
//! at one of its locks is enough.
//!
//! A waiter makes progress when its own wait ends. A holder can release its lock at any time, with
//! one exception: an *owner* within a session is sequential, so it releases nothing while it waits.
//! A holder without an owner is assumed to make progress. So no wait is refused that could have
//! ended.
//!
//! The search runs when an owner's wait begins, and follows the waits from there. An owner that is
//! not sequential can close a cycle at other times. Such a cycle stays, and later waits behind it
//! are refused.
//!
//! Refusals are replicated, so all releases must count the same steps and report the same cycle.
//! [`super::suspects`] avoids most searches, and the leader has a budget for the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockd_protocol::client::{InCircle, Want, Wants};
use lockd_protocol::limits::CYCLE_REPORTED_MAX;
use lockd_protocol::{LockName, Mode, SessionId};

use super::lock::{Hold, Lock, Waiter};
use super::suspects::Walks;
use super::{State, steps};
use crate::limits::{DEADLOCK_STEPS_MAX, SEARCH_FREE_STEPS};

/// Identifies a waiting acquisition by its cell-wide queue position.
pub(super) type WaitId = u64;

/// The other waits that must end before one requested lock can be granted.
#[derive(Debug, Default)]
struct Need {
    /// Waits that must all end before the lock can be granted.
    every: Vec<WaitId>,
    /// Waits of semaphore holders, one of which must end before a permit can be granted. Empty if
    /// no such wait is needed.
    some: Vec<WaitId>,
}

/// A waiting acquisition, and the other waits that it depends on at each of its locks.
#[derive(Debug)]
struct Wait<'a> {
    waiter: &'a Waiter,
    needs: Vec<(&'a LockName, Need)>,
}

impl State {
    /// Returns the steps of an identity's deadlock searches on this replica, since the identity was
    /// last without a session.
    pub(crate) fn search_steps_of(&self, identity: &str) -> u64 {
        self.accounts.of(identity).search_steps.0
    }

    /// Estimates the steps of a search that reaches its limit, and passes a lock with many holders.
    pub(crate) fn long_search_steps(&self) -> u64 {
        (DEADLOCK_STEPS_MAX + self.hold_count.min(self.waiters.len())) as u64
    }

    /// Returns the deadlock cycle that the new waiter at the queue position `place` closes, if any.
    pub(super) fn cycle(&mut self, place: WaitId) -> Option<Vec<InCircle>> {
        let waiter = self.waiters.get(&place)?;
        waiter.owner()?;
        let mut walks = Walks::new(self);
        let needs_search = walks.needs_search(place, waiter);
        let (mut work, cleared) = (walks.steps, walks.cleared);
        steps::count(work);
        for suspect in cleared {
            self.suspects.0.remove(&suspect);
        }
        if !needs_search {
            return None;
        }
        let cycle = self.search_cycle(place, &mut work);
        if let Some(session) = self.sessions.get(&waiter.session) {
            self.accounts
                .count_search(session, work.saturating_sub(SEARCH_FREE_STEPS));
        }
        cycle
    }

    /// Returns the deadlock cycle that the waiter at the queue position `place` closes, by
    /// examining every waiter ahead of it. Adds the visited waits and holds to `work`.
    pub(super) fn search_cycle(&self, place: WaitId, work: &mut usize) -> Option<Vec<InCircle>> {
        let waits = self.waits_from(place, work)?;
        let stuck = stuck(&waits);
        stuck.contains(&place).then(|| tell(place, &waits, &stuck))
    }

    /// Collects every wait on which the waiter at the queue position `place` depends. Returns
    /// `None` if there are too many.
    fn waits_from(&self, place: WaitId, work: &mut usize) -> Option<BTreeMap<WaitId, Wait<'_>>> {
        let (mut waits, mut holders) = (BTreeMap::new(), BTreeMap::new());
        let mut steps = 0;
        let mut look = vec![place];
        while let Some(place) = look.pop() {
            if waits.contains_key(&place) {
                continue;
            }
            let Some(waiter) = self.waiters.get(&place) else {
                continue;
            };
            let mut needs = Vec::new();
            for want in waiter.acquire.wants.each() {
                let need = self.need(place, want, &mut holders, work);
                let more = 1 + need.every.len() + need.some.len();
                *work += more;
                steps += more;
                if steps > DEADLOCK_STEPS_MAX {
                    return None;
                }
                look.extend(need.every.iter().chain(&need.some));
                needs.push((&want.lock, need));
            }
            waits.insert(place, Wait { waiter, needs });
        }
        Some(waits)
    }

    /// Returns the waits that must end before one requested lock can be granted. `holders` caches
    /// the waits of each lock's holders, because both holders and waiters may be many.
    fn need<'a>(
        &self,
        place: WaitId,
        want: &'a Want,
        holders: &mut BTreeMap<&'a LockName, Vec<WaitId>>,
        work: &mut usize,
    ) -> Need {
        let mut need = Need::default();
        let Some(lock) = self.locks.get(&want.lock) else {
            return need;
        };
        if let Some(first) = lock.holds.first().filter(|_| !lock.has_room(want.mode)) {
            let waits = holders
                .entry(&want.lock)
                .or_insert_with(|| self.waits_of_holders(lock, work));
            if first.mode != want.mode || !matches!(want.mode, Mode::Permit { .. }) {
                need.every.clone_from(waits);
            } else if waits.len() == lock.holds.len() {
                // With fewer waits, a holder is free to release its permit.
                need.some.clone_from(waits);
            }
        }
        for (ahead, mode) in lock.ahead_of(want.mode, place) {
            let Some(waiter) = self.waiters.get(&ahead) else {
                continue;
            };
            need.every.push(ahead);
            // Stop collecting dependencies once deadlock detection's step limit is exceeded.
            if need.every.len() > DEADLOCK_STEPS_MAX {
                break;
            }
            // Stop at an exclusive waiter, because it already depends on all earlier waiters in the
            // queue.
            if mode == Mode::Exclusive && !matches!(waiter.acquire.wants, Wants::Any(_)) {
                break;
            }
        }
        need
    }

    /// Returns the wait of each of a lock's holders that has one, in order of tokens. It scans the
    /// lock's holders or the cell's waiters, whichever are fewer.
    fn waits_of_holders(&self, lock: &Lock, work: &mut usize) -> Vec<WaitId> {
        if lock.holds.len() <= self.waiters.len() {
            *work += lock.holds.len();
            return lock
                .holds
                .iter()
                .filter_map(|hold| self.waits_meanwhile(hold))
                .collect();
        }
        let mut waits = BTreeMap::new();
        for waiter in self.waiters.values() {
            if let Some(owner) = waiter.owner()
                && let Some(place) = self.only_wait(waiter.session, owner)
            {
                waits.extend(
                    lock.holds
                        .of_owner(waiter.session, owner)
                        .map(|token| (token, place)),
                );
            }
        }
        steps::count(self.waiters.len());
        *work += self.waiters.len();
        waits.into_values().collect()
    }

    /// Returns the wait that keeps a holder from releasing.
    pub(super) fn waits_meanwhile(&self, hold: &Hold) -> Option<WaitId> {
        self.only_wait(hold.session, hold.owner()?)
    }

    fn only_wait(&self, session: SessionId, owner: &str) -> Option<WaitId> {
        self.sessions.get(&session)?.owned(owner)?.only_wait()
    }
}

/// Returns the deadlocked waits: those that remain after every wait that can end has been removed.
fn stuck(waits: &BTreeMap<WaitId, Wait<'_>>) -> BTreeSet<WaitId> {
    // The first conditions stand for the ends of the waits, in order.
    let index: BTreeMap<WaitId, usize> = waits.keys().copied().zip(0..).collect();
    let mut conditions = Conditions::default();
    for wait in waits.values() {
        let is_any = matches!(wait.waiter.acquire.wants, Wants::Any(_));
        conditions.add(if is_any { 1 } else { wait.needs.len() }, None);
    }
    for (ends, wait) in waits.values().enumerate() {
        for (_, need) in &wait.needs {
            let every = conditions.add(need.every.len() + 1, Some(ends));
            let some = conditions.add(need.some.len().min(1), Some(every));
            for (places, condition) in [(&need.every, every), (&need.some, some)] {
                for input in places.iter().filter_map(|place| index.get(place)) {
                    conditions.outputs[*input].push(condition);
                }
            }
        }
    }
    let waits = waits.keys().zip(conditions.propagate());
    waits
        .filter(|(_, missing)| *missing > 0)
        .map(|(place, _)| *place)
        .collect()
}

/// Numbered conditions, each of which is met when enough of its inputs are met.
#[derive(Default)]
struct Conditions {
    /// For each condition, the number of inputs that it still needs.
    missing: Vec<usize>,
    /// For each condition, the conditions that have it as an input.
    outputs: Vec<Vec<usize>>,
}

impl Conditions {
    fn add(&mut self, missing: usize, output: Option<usize>) -> usize {
        self.missing.push(missing);
        self.outputs.push(Vec::from_iter(output));
        self.missing.len() - 1
    }

    /// Returns the number of inputs that each condition lacks in the end.
    fn propagate(self) -> Vec<usize> {
        let Conditions {
            mut missing,
            outputs,
        } = self;
        let mut met: Vec<usize> = (0..missing.len()).filter(|it| missing[*it] == 0).collect();
        while let Some(input) = met.pop() {
            for &output in &outputs[input] {
                steps::count(1);
                if missing[output] == 1 {
                    met.push(output);
                }
                missing[output] = missing[output].saturating_sub(1);
            }
        }
        missing
    }
}

impl Wait<'_> {
    fn step(&self, lock: &LockName) -> InCircle {
        InCircle {
            session: self.waiter.session,
            owner: self.waiter.owner().map(str::to_owned),
            waits_for: lock.clone(),
        }
    }
}

/// Returns the shortest deadlock cycle through `start` among the waits that can never end.
fn tell(
    start: WaitId,
    waits: &BTreeMap<WaitId, Wait<'_>>,
    stuck: &BTreeSet<WaitId>,
) -> Vec<InCircle> {
    let mut came_from: BTreeMap<WaitId, (WaitId, InCircle)> = BTreeMap::new();
    let mut look = VecDeque::from([start]);
    while let Some(place) = look.pop_front() {
        let Some(wait) = waits.get(&place) else {
            continue;
        };
        for (lock, need) in &wait.needs {
            let next = need.every.iter().chain(&need.some);
            for next in next.filter(|next| stuck.contains(next)) {
                if !came_from.contains_key(next) {
                    came_from.insert(*next, (place, wait.step(lock)));
                    look.push_back(*next);
                }
            }
        }
    }
    let mut cycle = VecDeque::new();
    let mut at = start;
    while let Some((place, step)) = came_from.get(&at) {
        cycle.push_front(step.clone());
        at = *place;
        if at == start {
            break;
        }
    }
    cycle.truncate(CYCLE_REPORTED_MAX);
    cycle.into()
}
