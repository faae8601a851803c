//! Ends holds and waits, and grants the freed locks to the next waiters.
//!
//! A hold or wait that ends passes its locks to [`State::settle`], which grants the free ones to
//! the first waiters: in order of place, and no waiter overtakes another one that wants something
//! incompatible. An acquisition of several locks stands in every one of their queues, under one
//! place; it is granted when it is in front of all of them (or of one of them, if one is enough).
//!
//! Many waiters may be free to share one lock while each waits for another. Such a waiter is
//! *parked* at the lock that it lacks, so that changes of the shared lock do not visit it again.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use lockd_protocol::client::{Change, EndReason, Outcome, Refusal, Wants};
use lockd_protocol::{LockName, Mode, Sequence, SessionId, Token};

use super::acquire::Chosen;
use super::events::event;
use super::lock::{Closed, Lock};
use super::session::Acquisition;
use super::{Effect, State, footprint, reply};

#[cfg_attr(feature = "sim", planted::bugs)]
impl State {
    pub(super) fn release(
        &mut self,
        id: SessionId,
        acquire: Sequence,
        token: Token,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Outcome::NotHeld;
        };
        session.knows_of_break(acquire);
        let named = session.acquisitions().get(&acquire);
        if named.is_none_or(|named| named.token() != Some(token)) {
            return Outcome::NotHeld;
        }
        self.quit_and_settle(id, acquire, &Outcome::Over, Change::Released, effects);
        Outcome::Released
    }

    pub(super) fn cancel(&mut self, id: SessionId, acquire: Sequence, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        session.knows_of_break(acquire);
        match session.acquisitions().get(&acquire).map(Acquisition::place) {
            None => session.forbid(acquire),
            Some(None) => {
                self.quit_and_settle(id, acquire, &Outcome::Over, Change::Released, effects);
            }
            Some(Some(_)) => self.end_wait(id, acquire, Outcome::Cancelled, effects),
        }
    }

    pub(super) fn time_out(&mut self, id: SessionId, acquire: Sequence, effects: &mut Vec<Effect>) {
        // Ignore the timeout if the acquisition no longer waits, because it was granted in the
        // meantime.
        if self.is_waiting(id, acquire) {
            self.end_wait(id, acquire, Outcome::TimedOut, effects);
        }
    }

    fn end_wait(
        &mut self,
        id: SessionId,
        acquire: Sequence,
        outcome: Outcome,
        effects: &mut Vec<Effect>,
    ) {
        let mut freed = BTreeSet::new();
        self.quit(id, acquire, &outcome, Change::Released, &mut freed, effects);
        effects.push(reply(id, acquire, outcome));
        self.settle(freed, effects);
    }

    /// Changes exclusive grants to shared under the same tokens, and admits compatible waiters.
    pub(super) fn downgrade(
        &mut self,
        id: SessionId,
        acquire: Sequence,
        token: Token,
        ticket: bool,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let session = self.sessions.get(&id);
        let acquisition = session.and_then(|session| session.acquisitions().get(&acquire));
        let Some(acquisition) = acquisition.filter(|held| held.token() == Some(token)) else {
            return Outcome::NotHeld;
        };
        let fit = |hold: &super::Hold| {
            hold.mode == Mode::Exclusive && hold.times() == 1 && hold.breaking().is_none()
        };
        if !self.holds(acquisition).all(|(_, hold)| fit(hold)) {
            return Outcome::Refused(Refusal::NotDowngradable);
        }
        let held: Vec<(LockName, Token)> = acquisition
            .held()
            .map(|(name, token)| (name.clone(), token))
            .collect();
        let mut freed = BTreeSet::new();
        for (name, token) in held {
            if let Some(hold) = self.hold_mut(&name, token) {
                hold.mode = Mode::Shared;
                hold.ticket = ticket;
                let told = hold.holder(&name);
                self.tell_change(Change::Downgraded, told, effects);
            }
            freed.insert(name);
        }
        self.settle(freed, effects);
        Outcome::Downgraded
    }

    /// Makes a lock available again once the delay after its holder's expiry has passed.
    pub(super) fn reopen(&mut self, name: LockName, token: Token, effects: &mut Vec<Effect>) {
        if self.closed.get(&name).map(|closed| closed.token) == Some(token) {
            self.closed.remove(&name);
            self.settle(BTreeSet::from([name]), effects);
        }
    }

    pub(super) fn end_session(
        &mut self,
        id: SessionId,
        reason: EndReason,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let change = match reason {
            EndReason::Expired => Change::Expired,
            _ => Change::Released,
        };
        let acquisitions: Vec<Sequence> = session.acquisitions().keys().copied().collect();
        let mut freed = BTreeSet::new();
        for acquire in acquisitions {
            if reason == EndReason::Expired {
                self.close_for_a_while(id, acquire, effects);
            }
            self.quit(id, acquire, &Outcome::Over, change, &mut freed, effects);
        }
        if let Some(session) = self.sessions.remove(&id) {
            self.nonces.remove(&session.nonce());
            self.accounts.remove(&session);
            self.silent.remove(&id);
        }
        // Grant the freed locks only now: the ended session has left all queues, so it cannot be
        // granted anything.
        self.settle(freed, effects);
        effects.push(Effect::Ended {
            session: id,
            reason,
        });
    }

    /// Makes an expired holder's locks unavailable for the delay that it requested, because its
    /// writes may still be in flight.
    fn close_for_a_while(&mut self, id: SessionId, acquire: Sequence, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let Some(acquisition) = session.acquisitions().get(&acquire) else {
            return;
        };
        let closing: Vec<(LockName, Closed)> = self
            .holds(acquisition)
            .filter(|(_, hold)| hold.delay().0 > 0)
            .map(|(name, hold)| {
                let (token, span) = (hold.token, hold.delay());
                (name.clone(), Closed { token, span })
            })
            .collect();
        for (lock, Closed { token, span }) in closing {
            // Keep the longer delay: another holder of the lock, whose session expired earlier, may
            // have asked for more.
            let before = self.closed.get(&lock).map_or(span, |before| before.span);
            let span = span.max(before);
            effects.push(Effect::Closed {
                lock: lock.clone(),
                token,
                span,
            });
            self.closed.insert(lock, Closed { token, span });
        }
    }

    /// Ends an acquisition, and grants its locks to the next waiters.
    pub(super) fn quit_and_settle(
        &mut self,
        id: SessionId,
        acquire: Sequence,
        outcome: &Outcome,
        change: Change,
        effects: &mut Vec<Effect>,
    ) {
        let mut freed = BTreeSet::new();
        self.quit(id, acquire, outcome, change, &mut freed, effects);
        if !freed.is_empty() {
            self.settle(freed, effects);
        }
    }

    /// Ends a held or queued acquisition, reporting each ended hold as `change`. Adds the affected
    /// locks to `freed`.
    pub(super) fn quit(
        &mut self,
        id: SessionId,
        acquire: Sequence,
        outcome: &Outcome,
        change: Change,
        freed: &mut BTreeSet<LockName>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let Some(acquisition) = session.conclude(acquire, outcome.clone()) else {
            return;
        };
        if let Some(place) = acquisition.place() {
            if let Some(waiter) = self.leave_queues(place, freed)
                && let Some(session) = self.sessions.get_mut(&id)
            {
                let suspect = session.note_owner(waiter.owner(), |owned| {
                    owned.places.remove(&place);
                });
                self.suspects.0.extend(suspect);
                session.bytes.subtract(footprint::waiter(&waiter.acquire));
                self.accounts.update(session);
            }
            return;
        }
        for (name, token) in acquisition.held() {
            let Entry::Occupied(mut entry) = self.locks.entry(name.clone()) else {
                continue;
            };
            let lock = entry.get_mut();
            let Some(hold) = lock.holds.get_mut(token) else {
                continue;
            };
            session.note_owner(hold.owner(), |owned| {
                owned.held.remove(&acquire);
            });
            if !hold.leave(acquire)
                && let Some(hold) = lock.holds.remove(token)
            {
                self.hold_count -= 1;
                session.bytes.subtract(footprint::hold(&hold));
                if lock.is_empty() {
                    entry.remove();
                } else {
                    freed.insert(name.clone());
                }
                effects.push(event(&mut self.last_event, change, hold.holder(name)));
            }
        }
        self.accounts.update(session);
    }

    /// Removes a waiter from all its queues.
    fn leave_queues(
        &mut self,
        place: u64,
        freed: &mut BTreeSet<LockName>,
    ) -> Option<super::Waiter> {
        let waiter = self.waiters.remove(&place)?;
        self.suspects.0.remove(&place);
        for want in waiter.acquire.wants.each() {
            if let Some(lock) = self.locks.get_mut(&want.lock) {
                lock.leave(place);
                freed.insert(want.lock.clone());
            }
            if let Some(several) = self.several.get_mut(&want.lock) {
                several.remove(&place);
                if several.is_empty() {
                    self.several.remove(&want.lock);
                }
            }
        }
        Some(waiter)
    }

    /// Grants freed locks to the first waiters, and forgets locks without holders and waiters.
    pub(super) fn settle(&mut self, mut freed: BTreeSet<LockName>, effects: &mut Vec<Effect>) {
        self.unpark(&freed);
        while let Some(name) = freed.pop_first() {
            self.settle_lock(&name, &mut freed, effects);
            if let Entry::Occupied(lock) = self.locks.entry(name)
                && lock.get().is_empty()
            {
                lock.remove();
            }
        }
    }

    fn settle_lock(
        &mut self,
        name: &LockName,
        freed: &mut BTreeSet<LockName>,
        effects: &mut Vec<Effect>,
    ) {
        let mut from = 0;
        while !self.closed.contains_key(name)
            && let Some(lock) = self.locks.get(name)
            && let Some(place) = lock.next_candidate(from)
            && let Some(waiter) = self.waiters.get(&place)
        {
            from = place + 1;
            match self.choose(&waiter.acquire.wants, place, false) {
                Ok(chosen) => self.grant_waiter(place, chosen, freed, effects),
                Err(want) => {
                    if let Some(lacking) =
                        self.locks.get_mut(&waiter.acquire.wants.each()[want].lock)
                    {
                        lacking.park(place);
                    }
                    if let Some(lock) = self.locks.get_mut(name) {
                        lock.set_skipped(place, true);
                    }
                }
            }
        }
    }

    /// Ends the parking of the waiters to which these locks are now open. This must precede the
    /// next grant, because the first queue to reach a waiter decides the order of tokens.
    fn unpark(&mut self, changed: &BTreeSet<LockName>) {
        if self.several.is_empty() {
            return;
        }
        for name in changed
            .iter()
            .filter(|name| !self.closed.contains_key(*name))
        {
            while let Some(place) = self.locks.get_mut(name).and_then(Lock::unpark)
                && let Some(waiter) = self.waiters.get(&place)
            {
                for want in waiter.acquire.wants.each() {
                    if want.mode == Mode::Shared
                        && let Some(lock) = self.locks.get_mut(&want.lock)
                    {
                        lock.set_skipped(place, false);
                    }
                }
            }
        }
    }

    /// Takes a waiter out of the queues, and grants it the chosen locks.
    fn grant_waiter(
        &mut self,
        place: u64,
        chosen: Chosen,
        freed: &mut BTreeSet<LockName>,
        effects: &mut Vec<Effect>,
    ) {
        let mut left = BTreeSet::new();
        let Some(waiter) = self.leave_queues(place, &mut left) else {
            return;
        };
        // Revisit all queues that a waiter for several locks has left, because it may have blocked
        // other waiters there.
        if !matches!(waiter.acquire.wants, Wants::One(_)) {
            freed.extend(left.iter().cloned());
        }
        if let Some(session) = self.sessions.get_mut(&waiter.session) {
            let suspect = session.note_owner(waiter.owner(), |owned| {
                owned.places.remove(&place);
            });
            self.suspects.0.extend(suspect);
            session.bytes.subtract(footprint::waiter(&waiter.acquire));
        } else {
            return self.unpark(&left);
        }
        if let Err(refusal) = self.give(&waiter, chosen, effects) {
            let outcome = Outcome::Refused(refusal);
            if let Some(session) = self.sessions.get_mut(&waiter.session) {
                session.conclude(waiter.sequence, outcome.clone());
                self.accounts.update(session);
            }
            effects.push(reply(waiter.session, waiter.sequence, outcome));
            freed.extend(left.iter().cloned());
        }
        self.unpark(&left);
    }
}
