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
//! Only a new wait of an owner can close a cycle: grants, releases and ends of waits only remove
//! reasons to wait, and no other wait depends yet on a new one without an owner. So the search runs
//! when an owner's wait begins, and follows the waits from there.
//!
//! Queues can be long, so the search looks at holders first. In a queue, waiters only wait for
//! earlier ones. So a cycle needs a holder that waits, and a path from that wait back to the
//! holder's lock. Usually there is none, and then the queues do not matter.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockd_protocol::client::{InCircle, Want, Wants};
use lockd_protocol::limits::CYCLE_REPORTED_MAX;
use lockd_protocol::{LockName, Mode};

use super::State;
use super::lock::{Hold, Waiter};
use crate::limits::{DEADLOCK_HOLDERS_MAX, DEADLOCK_STEPS_MAX};

/// Identifies a waiting acquisition by its cell-wide queue position.
type WaitId = u64;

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
    /// Returns the deadlock cycle that the new waiter at the queue position `place` closes, if any.
    pub(super) fn cycle(&self, place: WaitId) -> Option<Vec<InCircle>> {
        let waiter = self.waiters.get(&place)?;
        waiter.owner()?;
        match self.may_be_stuck(waiter) {
            true => self.search_cycle(place),
            false => None,
        }
    }

    /// Checks cheaply, from the waits of lock holders, whether this waiter may depend on a deadlock
    /// cycle. `false` is certain.
    ///
    /// A waiter that wants several locks joins them into a group. Each wait of a holder begins a
    /// new group. If no lock appears in two groups, no path leads back to any holder.
    pub(super) fn may_be_stuck(&self, waiter: &Waiter) -> bool {
        let (mut groups, mut last, mut steps) = (BTreeMap::new(), 0, 0);
        let mut look = vec![(waiter, last)];
        while let Some((waiter, group)) = look.pop() {
            for Want { lock: name, .. } in waiter.acquire.wants.each() {
                match groups.insert(name, group) {
                    None => {}
                    Some(before) if before == group => continue,
                    Some(_) => return true,
                }
                let lock = self.locks.get(name);
                let holds = lock.map_or(&[][..], |lock| &lock.holds);
                let several = self.several.get(name);
                steps += 1 + holds.len() + several.map_or(0, BTreeSet::len);
                if steps > DEADLOCK_HOLDERS_MAX {
                    return true;
                }
                for place in holds.iter().filter_map(|hold| self.waits_meanwhile(hold)) {
                    last += 1;
                    look.extend(self.waiters.get(&place).map(|waiter| (waiter, last)));
                }
                let several = several.into_iter().flatten();
                let joined = several.filter_map(|place| self.waiters.get(place));
                look.extend(joined.map(|waiter| (waiter, group)));
            }
        }
        false
    }

    /// Returns the deadlock cycle that the waiter at the queue position `place` closes, by
    /// examining every waiter ahead of it.
    pub(super) fn search_cycle(&self, place: WaitId) -> Option<Vec<InCircle>> {
        let waits = self.waits_from(place)?;
        let stuck = stuck(&waits);
        stuck.contains(&place).then(|| tell(place, &waits, &stuck))
    }

    /// Collects every wait on which the waiter at the queue position `place` depends. Returns
    /// `None` if there are too many.
    fn waits_from(&self, place: WaitId) -> Option<BTreeMap<WaitId, Wait<'_>>> {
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
            let wants = waiter.acquire.wants.each().iter();
            let needs: Vec<_> = wants
                .map(|want| (&want.lock, self.need(place, want, &mut holders)))
                .collect();
            for (_, need) in &needs {
                steps += 1 + need.every.len() + need.some.len();
                look.extend(need.every.iter().chain(&need.some));
            }
            if steps > DEADLOCK_STEPS_MAX {
                return None;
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
    ) -> Need {
        let mut need = Need::default();
        let Some(lock) = self.locks.get(&want.lock) else {
            return need;
        };
        if !lock.has_room(want.mode) && !lock.holds.is_empty() {
            let waits = lock.holds.iter().map(|hold| self.waits_meanwhile(hold));
            let same_mode = lock.holds.iter().all(|hold| hold.mode == want.mode);
            if same_mode && matches!(want.mode, Mode::Permit { .. }) {
                // A semaphore holder that is not itself waiting may release its permit, so this
                // waiter then depends on no holder's wait.
                need.some = waits.collect::<Option<Vec<_>>>().unwrap_or_default();
            } else {
                let waits = holders
                    .entry(&want.lock)
                    .or_insert_with(|| waits.flatten().collect());
                need.every.extend(waits.iter());
            }
        }
        for (&ahead, &mode) in lock.queue().range(..place).rev() {
            if mode == Mode::Shared && want.mode == Mode::Shared {
                continue;
            }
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

    /// Returns the wait that keeps a holder from releasing. An owner with several waits at once is
    /// not really sequential, so it counts as unblocked.
    fn waits_meanwhile(&self, hold: &Hold) -> Option<WaitId> {
        let owner = hold.owner()?;
        let owned = self.sessions.get(&hold.session)?.owned(owner)?;
        let place = *owned.places.first()?;
        (owned.places.len() == 1).then_some(place)
    }
}

/// Returns the deadlocked waits: those that remain after every wait that can end has been removed.
fn stuck(waits: &BTreeMap<WaitId, Wait<'_>>) -> BTreeSet<WaitId> {
    let mut waited_for: BTreeMap<WaitId, Vec<WaitId>> = BTreeMap::new();
    for (place, wait) in waits {
        for other in wait.others() {
            waited_for.entry(other).or_default().push(*place);
        }
    }
    let mut stuck: BTreeSet<WaitId> = waits.keys().copied().collect();
    let mut look: Vec<WaitId> = waits.keys().copied().collect();
    while let Some(place) = look.pop() {
        let ends = waits.get(&place).is_some_and(|wait| wait.can_end(&stuck));
        if ends && stuck.remove(&place) {
            look.extend(waited_for.get(&place).into_iter().flatten());
        }
    }
    stuck
}

impl Wait<'_> {
    /// Returns the other waits on which this waiting acquisition depends.
    fn others(&self) -> impl Iterator<Item = WaitId> {
        let needs = self.needs.iter().map(|(_, need)| need);
        needs.flat_map(|need| need.every.iter().chain(&need.some).copied())
    }

    fn can_end(&self, stuck: &BTreeSet<WaitId>) -> bool {
        let mut needs = self.needs.iter().map(|(_, need)| need.can_be_met(stuck));
        match self.waiter.acquire.wants {
            Wants::Any(_) => needs.any(|met| met),
            _ => needs.all(|met| met),
        }
    }

    fn step(&self, lock: &LockName) -> InCircle {
        InCircle {
            session: self.waiter.session,
            owner: self.waiter.owner().map(str::to_owned),
            waits_for: lock.clone(),
        }
    }
}

impl Need {
    fn can_be_met(&self, stuck: &BTreeSet<WaitId>) -> bool {
        let some = self.some.is_empty() || self.some.iter().any(|place| !stuck.contains(place));
        some && self.every.iter().all(|place| !stuck.contains(place))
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
