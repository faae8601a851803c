//! Shortcuts that prove the deadlock search unnecessary. They never change its answer, because
//! nodes of other releases apply the same log.
//!
//! Here a wait *depends on* every earlier waiter for its locks, and on the only wait of each owner
//! that holds one of those locks. That ignores modes, so it includes each dependency that the
//! search follows. The search refuses only a wait from which dependencies lead into a cycle.
//!
//! Waiters alone form no cycle, because each depends on earlier ones. A cycle can only be closed at
//! the only wait of an owner that holds a lock: when that wait begins, when the owner's other wait
//! ends, or when the owner is granted a lock. The wait then becomes a *suspect*, until it ends or
//! is shown to be on no cycle. So **every cycle contains a suspect**, and usually there is no
//! suspect.
//!
//! Either of two bounded walks clears a wait. One goes backwards from the suspects, and is short if
//! few wait for them. The other goes forwards, and is short if the wanted locks have few holders.

use std::collections::{BTreeMap, BTreeSet};

use lockd_protocol::client::{Acquire, Wait, Want};
use lockd_protocol::{LockName, SessionId};

use super::State;
use super::acquire::LAST_PLACE;
use super::deadlock::WaitId;
use super::lock::Waiter;
use crate::limits::{DEADLOCK_LONG_WALK_STEPS, DEADLOCK_SHORT_WALK_STEPS};

/// A wait in the queues, or a future one at [`LAST_PLACE`].
#[derive(Clone, Copy)]
struct Placed<'a> {
    place: WaitId,
    session: SessionId,
    acquire: &'a Acquire,
}

impl Placed<'_> {
    fn new(place: WaitId, waiter: &Waiter) -> Placed<'_> {
        Placed {
            place,
            session: waiter.session,
            acquire: &waiter.acquire,
        }
    }
}

/// For each lock, the queue position behind which all waiters depend on a certain wait.
struct Dependants<'a>(BTreeMap<&'a LockName, WaitId>);

impl Dependants<'_> {
    fn contains(&self, wait: Placed<'_>) -> bool {
        let is_behind = |want: &Want| self.0.get(&want.lock).is_some_and(|it| *it < wait.place);
        wait.acquire.wants.each().iter().any(is_behind)
    }
}

/// The walks for one new wait.
pub(super) struct Walks<'a> {
    state: &'a State,
    pub(super) steps: usize,
    /// The suspects that have turned out to be on no cycle.
    pub(super) cleared: Vec<WaitId>,
}

impl State {
    /// Predicts whether an acquisition may need the deadlock search, by walks of `limit` steps.
    ///
    /// An owner with many dependants counts even if the forward walk would clear it now, because
    /// undecided requests can lengthen that walk.
    pub(crate) fn may_search(&self, session: SessionId, acquire: &Acquire, limit: usize) -> bool {
        if acquire.owner.is_none()
            || acquire.wait == Wait::Try
            || self
                .choose(&acquire.wants, LAST_PLACE, acquire.barge)
                .is_ok()
            || self.reentered(session, acquire).is_some()
        {
            return false;
        }
        let wait = Placed {
            place: LAST_PLACE,
            session,
            acquire,
        };
        let mut walks = Walks::new(self);
        walks
            .dependants(wait, limit)
            .is_none_or(|it| it.contains(wait))
            || (walks.may_reach_suspect(wait, limit) && walks.may_be_stuck(acquire, limit))
    }

    /// Returns the holders' waits that lead into a cycle, as the suspects of a decoded state. They
    /// are left over by a topological sort (Kahn, 1962), which takes linear time.
    pub(super) fn find_suspects(&self) -> BTreeSet<WaitId> {
        let mut held_during: BTreeMap<WaitId, Vec<&LockName>> = BTreeMap::new();
        let mut waiting_holders: BTreeMap<&LockName, usize> = BTreeMap::new();
        // Locks, each with a queue position up to which nothing leads into a cycle.
        let mut clear = Vec::new();
        for (name, lock) in self.locks.iter().filter(|(_, it)| !it.queue().is_empty()) {
            for place in lock
                .holds
                .iter()
                .filter_map(|hold| self.waits_meanwhile(hold))
            {
                held_during.entry(place).or_default().push(name);
                *waiting_holders.entry(name).or_default() += 1;
            }
            if !waiting_holders.contains_key(name) {
                clear.push((name, 0));
            }
        }
        let mut clear_queues: BTreeMap<WaitId, usize> = BTreeMap::new();
        while let Some((name, through)) = clear.pop().filter(|_| !held_during.is_empty()) {
            let queue = self.locks[name].queue();
            let Some((place, _)) = queue.nth(queue.count_through(through)) else {
                continue;
            };
            let wants = self.waiters[&place].acquire.wants.each();
            let count = clear_queues.entry(place).or_default();
            *count += 1;
            if *count < wants.len() {
                continue;
            }
            clear.extend(wants.iter().map(|want| (&want.lock, place)));
            for name in held_during.remove(&place).unwrap_or_default() {
                let count = waiting_holders.entry(name).or_default();
                *count -= 1;
                if *count == 0 {
                    clear.push((name, 0));
                }
            }
        }
        held_during.into_keys().collect()
    }
}

impl<'a> Walks<'a> {
    pub(super) fn new(state: &'a State) -> Walks<'a> {
        Walks {
            state,
            steps: 0,
            cleared: Vec::new(),
        }
    }

    /// Returns whether a wait may lead into a cycle. `false` is certain.
    pub(super) fn needs_search(&mut self, place: WaitId, waiter: &'a Waiter) -> bool {
        let wait = Placed::new(place, waiter);
        self.may_reach_suspect(wait, DEADLOCK_SHORT_WALK_STEPS)
            && self.may_be_stuck(wait.acquire, DEADLOCK_LONG_WALK_STEPS)
            && self.may_reach_suspect(wait, DEADLOCK_LONG_WALK_STEPS)
    }

    /// Walks forwards, and returns whether a wait may lead into a cycle. `false` is certain.
    ///
    /// A waiter that wants several locks joins them into a group. Each wait of a holder begins a
    /// new group. If no lock appears in two groups, no path leads back to any holder.
    pub(super) fn may_be_stuck(&mut self, acquire: &'a Acquire, limit: usize) -> bool {
        let (state, end) = (self.state, self.steps + limit);
        let (mut groups, mut seen, mut last) = (BTreeMap::new(), BTreeSet::new(), 0);
        let mut look = vec![(acquire, last)];
        while let Some((acquire, group)) = look.pop() {
            for Want { lock: name, .. } in acquire.wants.each() {
                match groups.insert(name, group) {
                    None => {}
                    Some(before) if before == group => continue,
                    Some(_) => return true,
                }
                let Some(lock) = state.locks.get(name) else {
                    continue;
                };
                let several = state.several.get(name);
                let steps = 1 + lock.holds.len() + several.map_or(0, BTreeSet::len);
                if self.spend(steps, end).is_none() {
                    return true;
                }
                for place in lock
                    .holds
                    .iter()
                    .filter_map(|hold| state.waits_meanwhile(hold))
                {
                    last += 1;
                    look.extend(state.waiters.get(&place).map(|it| (&it.acquire, last)));
                }
                let several = several.into_iter().flatten().filter(|it| seen.insert(**it));
                let joined = several.filter_map(|place| state.waiters.get(place));
                look.extend(joined.map(|it| (&it.acquire, group)));
            }
        }
        false
    }

    /// Returns whether a wait may depend on a suspect that is on a cycle. `false` is certain.
    fn may_reach_suspect(&mut self, wait: Placed<'a>, limit: usize) -> bool {
        let (state, end) = (self.state, self.steps + limit);
        state.suspects.0.iter().rev().any(|place| {
            let Some(waiter) = state.waiters.get(place).filter(|_| self.steps < end) else {
                return true;
            };
            let suspect = Placed::new(*place, waiter);
            match self.dependants(suspect, limit) {
                Some(dependants) if dependants.contains(suspect) => dependants.contains(wait),
                None if self.may_be_stuck(suspect.acquire, limit) => true,
                _ => {
                    self.cleared.push(*place);
                    false
                }
            }
        })
    }

    /// Walks backwards to all waits that depend on `start`. Returns `None` if they are too many.
    fn dependants(&mut self, start: Placed<'a>, limit: usize) -> Option<Dependants<'a>> {
        let (state, end) = (self.state, self.steps + limit);
        let (mut found, mut seen) = (BTreeMap::new(), BTreeSet::new());
        let mut look = vec![start];
        while let Some(wait) = look.pop() {
            let wanted = wait
                .acquire
                .wants
                .each()
                .iter()
                .map(|it| (&it.lock, wait.place));
            let (count, held) = held_during(state, wait).unzip();
            if count > Some(limit) {
                return None;
            }
            let held = held.into_iter().flatten();
            for (name, behind) in wanted.chain(held.map(|name| (name, 0))) {
                self.spend(1, end)?;
                let known = found.get(name).copied().unwrap_or(LAST_PLACE);
                let Some(lock) = state.locks.get(name).filter(|_| behind < known) else {
                    continue;
                };
                found.insert(name, behind);
                let queue = lock.queue();
                let ranks = queue.count_through(behind)..queue.count_through(known);
                self.spend(ranks.len(), end)?;
                for (place, _) in queue.ranks(ranks) {
                    if place != start.place && seen.insert(place) {
                        look.push(Placed::new(place, state.waiters.get(&place)?));
                    }
                }
            }
        }
        Some(Dependants(found))
    }

    /// Counts steps, unless they would take the count beyond `end`.
    fn spend(&mut self, steps: usize, end: usize) -> Option<()> {
        (self.steps + steps <= end).then(|| self.steps += steps)
    }
}

/// Returns the number of granted acquisitions of a wait's owner, and their locks, if the owner has
/// no other wait.
fn held_during<'a>(
    state: &'a State,
    wait: Placed<'a>,
) -> Option<(usize, impl Iterator<Item = &'a LockName>)> {
    let session = state.sessions.get(&wait.session)?;
    let owned = session.owned(&wait.acquire.owner.as_ref()?.name)?;
    let held = owned
        .held
        .iter()
        .filter_map(|it| session.acquisitions().get(it));
    let locks = held.flat_map(|it| it.held()).map(|(lock, _)| lock);
    owned
        .places
        .iter()
        .all(|place| *place == wait.place)
        .then_some((owned.held.len(), locks))
}
