//! Executes an acquisition: grants its locks, or puts it into their queues.
//!
//! An acquisition names one lock, all of several locks, or any one of several. It is granted by one
//! log entry, and ends as a whole. A waiting acquisition has the same place, its position in log
//! order, in the queue of every lock that it wants. It is granted when no earlier waiter conflicts
//! with it. So no waiter starves, and two acquisitions never deadlock by each taking half of their
//! locks.

use std::collections::BTreeSet;

use lockd_protocol::client::{Acquire, Change, Metadata, Outcome, Refusal, Wait, Want, Wants};
use lockd_protocol::limits::{
    ACQUISITIONS_PER_SESSION_MAX, LOCK_DELAY_MAX_MS, PERMITS_MAX, REENTRIES_MAX,
    SEMAPHORE_NAME_BYTES_MAX, WANTS_MAX,
};
use lockd_protocol::{EventNumber, Millis, Mode, SessionId, Token};

use super::lock::{Hold, HoldExtras, Waiter};
use super::session::Acquisition;
use super::{Effect, State, check_text, claim, footprint, reply};

/// A queue position behind all waiters.
pub(super) const LAST_PLACE: u64 = u64::MAX;

/// The distance from either end of a queue within which a reported position is exact.
const COUNTED_MAX: usize = 1000;

/// Selects which of an acquisition's requested locks can be granted now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chosen {
    All,
    /// Grant only the requested lock at this index, which satisfies the acquisition.
    One(usize),
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl State {
    /// Grants or queues an acquisition, and adds the reply to `effects`.
    ///
    /// # Errors
    /// The final outcome, if the acquisition is neither granted nor queued.
    pub(super) fn acquire(
        &mut self,
        waiter: Waiter,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Outcome> {
        let Some(session) = self.sessions.get(&waiter.session) else {
            return Err(Outcome::Refused(Refusal::NoSession));
        };
        if session.acquisitions().len() + session.broken().len() >= ACQUISITIONS_PER_SESSION_MAX {
            let most = ACQUISITIONS_PER_SESSION_MAX as u64;
            return Err(Outcome::Refused(Refusal::TooManyAcquisitions(most)));
        }
        check(&waiter.acquire).map_err(Outcome::Refused)?;
        self.check_semaphores(&waiter.acquire)
            .map_err(Outcome::Refused)?;
        if self.reenter(&waiter, effects)? {
            return Ok(());
        }
        let barge = waiter.acquire.barge;
        match self.choose(&waiter.acquire.wants, LAST_PLACE, barge) {
            Ok(chosen) => self
                .give(&waiter, chosen, effects)
                .map_err(Outcome::Refused),
            Err(want) if waiter.acquire.wait == Wait::Try => Err(Outcome::NotAvailable {
                want: want as u32,
                holder: self.holder_of(&waiter.acquire.wants.each()[want]),
            }),
            Err(_) => self.enqueue(waiter, effects),
        }
    }

    /// Returns whether an acquisition would have to wait now. A possible reentry by the lock's
    /// owner does not count as waiting.
    pub(crate) fn would_queue(&self, session: SessionId, acquire: &Acquire) -> bool {
        let (owner, session) = (acquire.owner.as_ref(), self.sessions.get(&session));
        let owned = owner.and_then(|owner| session?.owned(&owner.name));
        acquire.wait != Wait::Try
            && owned.is_none()
            && self
                .choose(&acquire.wants, LAST_PLACE, acquire.barge)
                .is_err()
    }

    fn holder_of(&self, want: &Want) -> Option<SessionId> {
        let hold = self.locks.get(&want.lock)?.holds.first()?;
        Some(hold.session)
    }

    /// Refuses an acquisition that names another number of permits than a semaphore has, while any
    /// of its permits is held or waited for.
    fn check_semaphores(&self, acquire: &Acquire) -> Result<(), Refusal> {
        for Want { lock, mode } in acquire.wants.each() {
            let Mode::Permit { of } = *mode else {
                continue;
            };
            let permits = self.locks.get(lock).and_then(super::Lock::permits);
            if let Some(permits) = permits.filter(|permits| *permits != of) {
                let lock = lock.clone();
                return Err(Refusal::OtherSemaphore { lock, permits });
            }
        }
        Ok(())
    }

    /// Returns the token of the grant that an acquisition would reenter.
    pub(super) fn reentered(&self, session: SessionId, acquire: &Acquire) -> Option<Token> {
        let (Some(owner), Wants::One(want)) = (&acquire.owner, &acquire.wants) else {
            return None;
        };
        let holds = &self.locks.get(&want.lock)?.holds;
        match (want.mode, holds.first()?.mode) {
            // Semaphore permits are not reentrant.
            (Mode::Permit { .. }, _) | (_, Mode::Permit { .. }) => None,
            _ => holds.of_owner(session, &owner.name).next(),
        }
    }

    /// Reenters a lock that the owner already holds, under the same token. Returns `false` if this
    /// is not a reentry.
    fn reenter(&mut self, waiter: &Waiter, effects: &mut Vec<Effect>) -> Result<bool, Outcome> {
        let (Some(owner), Wants::One(want)) = (&waiter.acquire.owner, &waiter.acquire.wants) else {
            return Ok(false);
        };
        let version = self.next_event();
        let token = self.reentered(waiter.session, &waiter.acquire);
        let Some(hold) = token.and_then(|it| self.locks.get_mut(&want.lock)?.holds.get_mut(it))
        else {
            return Ok(false);
        };
        // A lock that is being broken cannot be reentered: the new guard would not hear of its end.
        if hold.breaking().is_some() {
            return Err(Outcome::Over);
        }
        let lock = want.lock.clone();
        if hold.mode == Mode::Shared && want.mode == Mode::Exclusive {
            return Err(Outcome::Refused(Refusal::Upgrade { lock }));
        }
        let limit = owner.reentries.max(1);
        if hold.times() >= limit as usize {
            return Err(Outcome::Refused(Refusal::HeldAlready { lock, limit }));
        }
        let before = footprint::hold(hold);
        hold.more_mut().reentries.push_back(waiter.sequence);
        hold.ticket |= waiter.acquire.ticket;
        let metadata = metadata(&waiter.acquire, version);
        let changed = metadata.is_some().then(|| {
            hold.more_mut().metadata = metadata;
            hold.holder(&lock)
        });
        let (mut grant, token) = (hold.grant(), hold.token);
        // The grant's index is 0, because this reentry names one lock; the original acquisition may
        // have named several.
        grant.want = 0;
        let tickets = match waiter.acquire.ticket {
            true => vec![claim(&lock, hold)],
            false => Vec::new(),
        };
        if let Some(session) = self.sessions.get_mut(&waiter.session) {
            session.add(waiter.sequence, Acquisition::Held(lock, token));
            session.note_owner(Some(&owner.name), |owned| {
                owned.held.insert(waiter.sequence);
            });
            session.bytes.subtract(before);
            session.bytes.add(footprint::hold(hold));
            self.accounts.update(session);
        }
        if let Some(holder) = changed {
            self.tell_change(Change::MetadataSet, holder, effects);
        }
        effects.push(Effect::Reply {
            session: waiter.session,
            sequence: waiter.sequence,
            outcome: Outcome::Granted(vec![grant]),
            tickets,
        });
        Ok(true)
    }

    /// Chooses which requested locks can be granted to a waiter at the queue position `place`. With
    /// `barge`, other waiters are ignored.
    ///
    /// # Errors
    /// The index of the first unavailable lock.
    pub(super) fn choose(&self, wants: &Wants, place: u64, barge: bool) -> Result<Chosen, usize> {
        let is_open = |want: &Want| {
            if self.closed.contains_key(&want.lock) {
                return false;
            }
            match self.locks.get(&want.lock) {
                None => true,
                Some(lock) if barge => lock.has_room(want.mode),
                Some(lock) => lock.is_open_to(want.mode, place),
            }
        };
        match wants {
            Wants::One(want) if is_open(want) => Ok(Chosen::All),
            Wants::One(_) => Err(0),
            Wants::All(wants) => match wants.iter().position(|want| !is_open(want)) {
                None => Ok(Chosen::All),
                Some(taken) => Err(taken),
            },
            Wants::Any(wants) => wants.iter().position(is_open).map(Chosen::One).ok_or(0),
        }
    }

    /// Grants the chosen locks of an acquisition.
    pub(super) fn give(
        &mut self,
        waiter: &Waiter,
        chosen: Chosen,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let Waiter {
            session: id,
            sequence,
            acquire,
        } = waiter;
        let (first_want, wants) = match chosen {
            Chosen::All => (0, acquire.wants.each()),
            Chosen::One(want) => (want, std::slice::from_ref(&acquire.wants.each()[want])),
        };
        let first = self.take_tokens(wants.len())?;
        let (mut grants, mut tickets) = (Vec::with_capacity(wants.len()), Vec::new());
        let mut bytes = 0;
        for (n, want) in wants.iter().enumerate() {
            let version = self.next_event();
            let lock = self.locks.entry(want.lock.clone()).or_default();
            let slot = match want.mode {
                Mode::Permit { .. } => lock.holds.free_slot(),
                _ => 0,
            };
            let hold = Hold {
                session: *id,
                acquire: *sequence,
                token: Token(first.0 + n as u64),
                mode: want.mode,
                slot,
                want: (first_want + n) as u32,
                ticket: acquire.ticket,
                more: more(acquire, version),
            };
            grants.push(hold.grant());
            if acquire.ticket {
                tickets.push(claim(&want.lock, &hold));
            }
            let told = hold.holder(&want.lock);
            bytes += footprint::hold(&hold);
            lock.holds.push(hold);
            self.hold_count += 1;
            self.tell_change(Change::Granted, told, effects);
        }
        let acquisition = match wants {
            [want] => Acquisition::Held(want.lock.clone(), first),
            _ => {
                let locks = wants.iter().map(|want| want.lock.clone());
                Acquisition::HeldAll(locks.zip(grants.iter().map(|grant| grant.token)).collect())
            }
        };
        // A session leaves every queue before it ends, so the session of a grant is alive.
        if let Some(session) = self.sessions.get_mut(id) {
            session.add(*sequence, acquisition);
            let suspect = session.note_owner(waiter.owner(), |owned| {
                owned.held.insert(*sequence);
            });
            self.suspects.0.extend(suspect);
            session.bytes.add(bytes);
            self.accounts.update(session);
        }
        effects.push(Effect::Reply {
            session: *id,
            sequence: *sequence,
            outcome: Outcome::Granted(grants),
            tickets,
        });
        Ok(())
    }

    /// Reserves `count` consecutive tokens and returns the first.
    fn take_tokens(&mut self, count: usize) -> Result<Token, Refusal> {
        let mut tokens = std::iter::successors(self.last_token.next(), |token| token.next());
        let first = tokens.next().ok_or(Refusal::TokensUsedUp)?;
        let last = match count {
            0 | 1 => first,
            count => tokens.nth(count - 2).ok_or(Refusal::TokensUsedUp)?,
        };
        self.last_token = last;
        Ok(first)
    }

    fn enqueue(&mut self, waiter: Waiter, effects: &mut Vec<Effect>) -> Result<(), Outcome> {
        self.last_place += 1;
        let place = self.last_place;
        self.enter_queues(place, waiter.acquire.wants.each());
        let (id, sequence) = (waiter.session, waiter.sequence);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.add(sequence, Acquisition::Queued(place));
            let suspect = session.note_owner(waiter.owner(), |owned| {
                owned.places.insert(place);
            });
            self.suspects.0.extend(suspect);
            session.bytes.add(footprint::waiter(&waiter.acquire));
            self.accounts.update(session);
        }
        let began = waiter.wait_began();
        self.waiters.insert(place, waiter);
        if let Some(cycle) = self.cycle(place) {
            let refused = Outcome::Refused(Refusal::Deadlock(cycle));
            self.quit_and_settle(id, sequence, &refused, Change::Released, effects);
            return Err(refused);
        }
        effects.push(reply(id, sequence, self.queued(place)));
        effects.extend(began);
        Ok(())
    }

    /// Adds a waiter to the queue of every lock that it wants.
    pub(super) fn enter_queues(&mut self, place: u64, wants: &[Want]) {
        for Want { lock: name, mode } in wants {
            let lock = self.locks.entry(name.clone()).or_default();
            lock.stand(place, *mode);
            if wants.len() > 1 {
                self.several.entry(name.clone()).or_default().insert(place);
            }
        }
    }

    /// Reports how many waiters are ahead of a queue position. In a long queue the number is exact
    /// near both ends, and a lower bound in between, as in all releases.
    pub(super) fn queued(&self, place: u64) -> Outcome {
        let Some(waiter) = self.waiters.get(&place) else {
            return Outcome::Over;
        };
        let wants = waiter.acquire.wants.each().iter();
        let ahead = wants.filter_map(|want| {
            let lock = self.locks.get(&want.lock)?;
            let ahead = lock.queue().count_before(place);
            Some(match lock.queue().len() - ahead {
                COUNTED_MAX.. => ahead.min(COUNTED_MAX),
                _ => ahead,
            })
        });
        Outcome::Queued {
            ahead: ahead.max().unwrap_or(0) as u32,
        }
    }
}

/// Builds a session's record of one acquisition from the locks and tokens that it holds.
pub(super) fn acquisition(mut held: Vec<(super::LockName, Token)>) -> Acquisition {
    match held.pop() {
        Some((lock, token)) if held.is_empty() => Acquisition::Held(lock, token),
        last => {
            held.extend(last);
            Acquisition::HeldAll(held.into())
        }
    }
}

/// Returns the initial metadata of a grant, if the acquisition has any.
fn metadata(acquire: &Acquire, version: EventNumber) -> Option<Metadata> {
    let value = &acquire.metadata;
    (!value.as_bytes().is_empty()).then(|| Metadata {
        version,
        value: value.clone(),
    })
}

fn more(acquire: &Acquire, version: EventNumber) -> Option<Box<HoldExtras>> {
    let metadata = metadata(acquire, version);
    let plain = acquire.owner.is_none() && acquire.delay == Millis(0) && metadata.is_none();
    (!plain).then(|| {
        Box::new(HoldExtras {
            owner: acquire.owner.as_ref().map(|owner| owner.name.clone()),
            delay: acquire.delay,
            metadata,
            ..HoldExtras::default()
        })
    })
}

/// Checks an acquisition against the limits that do not depend on the state.
pub(super) fn check(acquire: &Acquire) -> Result<(), Refusal> {
    let range = |field: &str, value: u64, min: u64, max: u64| match (min..=max).contains(&value) {
        true => Ok(()),
        false => Err(Refusal::OutOfRange {
            field: field.to_owned(),
            min,
            max,
        }),
    };
    let wants = acquire.wants.each();
    let most = WANTS_MAX as u64;
    range("the number of locks", wants.len() as u64, 1, most)?;
    let delay = acquire.delay.0;
    range("the lock's delay, in ms,", delay, 0, LOCK_DELAY_MAX_MS)?;
    if let Some(owner) = &acquire.owner {
        check_text("the owner's name", &owner.name)?;
        let (times, most) = (u64::from(owner.reentries), u64::from(REENTRIES_MAX));
        range("the owner's limit", times, 1, most)?;
    }
    let mut names = BTreeSet::new();
    for Want { lock, mode } in wants {
        if wants.len() > 1 && !names.insert(lock) {
            return Err(Refusal::NamedTwice(lock.clone()));
        }
        let Mode::Permit { of } = *mode else {
            continue;
        };
        let (permits, most) = (u64::from(of), u64::from(PERMITS_MAX));
        range("the number of permits", permits, 1, most)?;
        if lock.as_str().len() > SEMAPHORE_NAME_BYTES_MAX {
            return Err(Refusal::SemaphoreName {
                lock: lock.clone(),
                max: SEMAPHORE_NAME_BYTES_MAX as u32,
            });
        }
    }
    Ok(())
}
