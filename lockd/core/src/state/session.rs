//! A session: its acquisitions, and the window of answers that makes its requests exactly-once.
//!
//! A client opens its session under a nonce, and numbers its requests. The session keeps each
//! answer until the client has acknowledged it. So a retry gets the first answer, even from another
//! leader, and a late copy of a finished acquisition acquires nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockd_protocol::client::{About, Outcome};
use lockd_protocol::limits::SESSION_WINDOW;
use lockd_protocol::{LockName, Millis, Nonce, Sequence, Token};
use serde::{Deserialize, Serialize};

use super::footprint::{self, Tally};
use super::small_map::SmallMap;

/// The replicated state of one client session.
///
/// Every request is in exactly one of these states: acknowledged (the client has its answer),
/// answered, an acquisition that is held or waited for, or new.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Session {
    nonce: Nonce,
    ttl: Millis,
    identity: Arc<str>,
    about: About,
    floor: Sequence,
    answers: SmallMap<Sequence, Outcome>,
    acquisitions: SmallMap<Sequence, Acquisition>,
    /// The number of the session's acquisitions that wait in a queue.
    waits: usize,
    /// The session's named owners, such as threads, that hold or wait for a lock.
    owners: BTreeMap<String, Owned>,
    /// The acquisitions with a grant that is being broken.
    pub(super) breaking: BTreeSet<Sequence>,
    /// The session's grants that an operator has broken. A holder that is unaware of the break
    /// relies on its lock for as long as the session is renewed, so the holder is notified until it
    /// acknowledges.
    broken: BTreeMap<Sequence, Broken>,
    /// The session counts its own fields here. The state adds the holds and waiters.
    pub(super) bytes: Tally,
}

/// A grant that was taken from its holder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Broken {
    pub(super) lock: LockName,
    pub(super) token: Token,
    pub(super) reason: String,
}

/// The holds and waits of one owner within a session.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Owned {
    /// The sequence numbers of the owner's granted acquisitions.
    pub(super) held: BTreeSet<Sequence>,
    pub(super) places: BTreeSet<u64>,
}

impl Owned {
    /// Returns the wait that blocks this owner. An owner with several waits at once is not really
    /// sequential, so it counts as unblocked.
    pub(super) fn only_wait(&self) -> Option<u64> {
        self.places
            .first()
            .copied()
            .filter(|_| self.places.len() == 1)
    }
}

/// An acquisition that is held or waited for.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Acquisition {
    /// The acquisition waits, at this position in the queues of its locks.
    Queued(u64),
    /// The acquisition holds one lock, under this token.
    Held(LockName, Token),
    /// The acquisition holds several locks, listed in order of their tokens.
    HeldAll(Box<[(LockName, Token)]>),
}

impl Acquisition {
    /// Returns the acquisition's queue position; `None` once it is granted.
    pub(super) fn place(&self) -> Option<u64> {
        match self {
            Acquisition::Queued(place) => Some(*place),
            _ => None,
        }
    }

    /// Returns the held locks, in order of tokens.
    pub(super) fn held(&self) -> impl Iterator<Item = (&LockName, Token)> {
        let (one, all) = match self {
            Acquisition::Queued(_) => (None, [].as_slice()),
            Acquisition::Held(lock, token) => (Some((lock, *token)), [].as_slice()),
            Acquisition::HeldAll(all) => (None, &all[..]),
        };
        one.into_iter()
            .chain(all.iter().map(|(lock, token)| (lock, *token)))
    }

    /// Returns the lowest token among the acquisition's grants.
    pub(super) fn token(&self) -> Option<Token> {
        self.held().next().map(|(_, token)| token)
    }
}

/// The status of a request's sequence number on arrival.
pub(super) enum Replay {
    /// The request has not been seen before, and must be executed.
    New,
    /// The request is an acquisition that is still held or queued.
    Acquisition,
    /// The request is a retry of one that was already executed, with this outcome.
    Answered(Outcome),
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Session {
    pub(super) fn new(nonce: Nonce, ttl: Millis, identity: Arc<str>, about: About) -> Session {
        Session {
            bytes: Tally::new(footprint::session(&about)),
            nonce,
            ttl,
            identity,
            about,
            floor: Sequence(0),
            answers: SmallMap::new(),
            acquisitions: SmallMap::new(),
            waits: 0,
            owners: BTreeMap::new(),
            breaking: BTreeSet::new(),
            broken: BTreeMap::new(),
        }
    }

    /// Takes the session from its client, by setting a nonce and an identity that the client does
    /// not know.
    pub(super) fn disown(&mut self, nonce: Nonce, identity: Arc<str>) {
        (self.nonce, self.identity) = (nonce, identity);
    }

    pub(super) fn nonce(&self) -> Nonce {
        self.nonce
    }

    pub(super) fn ttl(&self) -> Millis {
        self.ttl
    }

    pub(super) fn identity(&self) -> &Arc<str> {
        &self.identity
    }

    pub(super) fn about(&self) -> &About {
        &self.about
    }

    /// Returns the sequence number up to which the client has acknowledged answers.
    pub(super) fn floor(&self) -> Sequence {
        self.floor
    }

    pub(super) fn answers(&self) -> &SmallMap<Sequence, Outcome> {
        &self.answers
    }

    /// Returns the highest sequence number that the session's next requests may have.
    pub(super) fn window_end(&self) -> Sequence {
        Sequence(self.floor.0.saturating_add(SESSION_WINDOW))
    }

    /// Returns the number of queued acquisitions.
    pub(super) fn waits(&self) -> usize {
        self.waits
    }

    pub(super) fn acquisitions(&self) -> &SmallMap<Sequence, Acquisition> {
        &self.acquisitions
    }

    /// Returns the broken grants that the client has not released yet, by acquisition.
    pub(super) fn broken(&self) -> &BTreeMap<Sequence, Broken> {
        &self.broken
    }

    /// Records that an acquisition ended because an operator broke its lock.
    pub(super) fn note_broken(&mut self, acquire: Sequence, broken: Broken) {
        self.knows_of_break(acquire);
        self.bytes.add(footprint::broken(&broken));
        self.broken.insert(acquire, broken);
    }

    /// Forgets that an acquisition's lock was broken, once the client has released or cancelled the
    /// acquisition.
    pub(super) fn knows_of_break(&mut self, acquire: Sequence) {
        if let Some(broken) = self.broken.remove(&acquire) {
            self.bytes.subtract(footprint::broken(&broken));
        }
    }

    /// Returns an owner's holds and waits.
    pub(super) fn owned(&self, owner: &str) -> Option<&Owned> {
        self.owners.get(owner)
    }

    /// Every owner that holds or waits for anything.
    #[cfg(test)]
    pub(super) fn owners(&self) -> &BTreeMap<String, Owned> {
        &self.owners
    }

    /// Updates an owner's holds and waits, and forgets an owner that has none left.
    /// Returns the wait that keeps the owner from releasing its holds, if there is one.
    pub(super) fn note_owner(
        &mut self,
        owner: Option<&str>,
        change: impl FnOnce(&mut Owned),
    ) -> Option<u64> {
        let owner = owner?;
        if !self.owners.contains_key(owner) {
            self.owners.insert(owner.to_owned(), Owned::default());
            self.bytes.add(footprint::owner(owner));
        }
        let owned = self.owners.get_mut(owner)?;
        change(owned);
        if !owned.held.is_empty() {
            return owned.only_wait();
        }
        if owned.places.is_empty() {
            self.owners.remove(owner);
            self.bytes.subtract(footprint::owner(owner));
        }
        None
    }

    /// Forgets the answers up to the sequence number `floor`, which the client has acknowledged.
    pub(super) fn acknowledge(&mut self, floor: Sequence) {
        if floor <= self.floor {
            return;
        }
        self.floor = floor;
        while self
            .answers
            .first_key_value()
            .is_some_and(|(sequence, _)| *sequence <= floor)
            && let Some((_, outcome)) = self.answers.pop_first()
        {
            self.bytes.subtract(footprint::answer(&outcome));
        }
    }

    /// Looks up a request's sequence number: the request is new, an acquisition in progress, or
    /// already answered.
    pub(super) fn replay(&self, sequence: Sequence) -> Replay {
        if self.acquisitions.contains_key(&sequence) {
            return Replay::Acquisition;
        }
        match self.answers.get(&sequence) {
            Some(outcome) => Replay::Answered(outcome.clone()),
            None if sequence <= self.floor => Replay::Answered(Outcome::Over),
            None => Replay::New,
        }
    }

    /// Stores the outcome of a request, so that a retry gets the same answer.
    pub(super) fn answer(&mut self, sequence: Sequence, outcome: Outcome) {
        if sequence > self.floor {
            self.bytes.add(footprint::answer(&outcome));
            if let Some(old) = self.answers.insert(sequence, outcome) {
                self.bytes.subtract(footprint::answer(&old));
            }
        }
    }

    /// Records a new acquisition, or that a queued one is now granted.
    pub(super) fn add(&mut self, acquire: Sequence, acquisition: Acquisition) {
        self.waits += usize::from(acquisition.place().is_some());
        self.bytes.add(footprint::acquisition(&acquisition));
        if let Some(before) = self.acquisitions.insert(acquire, acquisition) {
            self.discount(&before);
        }
    }

    fn discount(&mut self, gone: &Acquisition) {
        self.waits -= usize::from(gone.place().is_some());
        self.bytes.subtract(footprint::acquisition(gone));
    }

    /// Ends an acquisition and records its outcome, so that a late copy does not acquire again.
    pub(super) fn conclude(&mut self, acquire: Sequence, outcome: Outcome) -> Option<Acquisition> {
        let acquisition = self.acquisitions.remove(&acquire)?;
        self.discount(&acquisition);
        self.breaking.remove(&acquire);
        self.answer(acquire, outcome);
        Some(acquisition)
    }

    /// Voids an acquisition that was cancelled before it arrived.
    pub(super) fn forbid(&mut self, acquire: Sequence) {
        if acquire <= self.window_end() && !self.answers.contains_key(&acquire) {
            self.answer(acquire, Outcome::Cancelled);
        }
    }
}
