//! Estimates of the memory that the state takes, for each session, each identity and the cell.
//!
//! The leader's quotas read the estimates. No snapshot contains them and no command depends on
//! them, so releases may differ in the sizes below. Each size includes the spare room in B-trees.
//!
//! Jobs and delays after an expiry belong to no session, and are not counted. The number of jobs
//! and the length of a delay have limits of their own.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockd_protocol::client::{About, Acquire, InCircle, Operation, Outcome, Quota, Refusal, Wait};
use lockd_protocol::{LockName, Millis, SessionId};

use super::State;
use super::command::Command;
use super::hint::Hint;
use super::listing::metadata_bytes;
use super::lock::Hold;
use super::session::{Acquisition, Broken, Session};

const SESSION_BYTES: usize = 600;
/// The first node of a session's map of labels.
const LABELS_BYTES: usize = 640;
const ANSWER_BYTES: usize = 112;
const ACQUISITION_BYTES: usize = 80;
/// The overhead of a text or value on the heap.
const TEXT_BYTES: usize = 24;
/// A hold and its lock.
const HOLD_BYTES: usize = 168;
const HOLD_EXTRAS_BYTES: usize = 144;
const OWNER_BYTES: usize = 320;
const WAITER_BYTES: usize = 128;
/// A waiter's entry in one queue, which may exist only for that waiter.
const QUEUE_BYTES: usize = 384;

impl State {
    /// Returns the estimated bytes of memory of all sessions, with their locks and waits.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.accounts.bytes as u64
    }

    /// Returns an identity's share of [`State::bytes`].
    #[must_use]
    pub fn bytes_of(&self, identity: &str) -> u64 {
        self.accounts.of(identity).bytes as u64
    }

    /// Returns each identity that has a session, in order, with its share of [`State::bytes`].
    pub fn identity_bytes(&self) -> impl Iterator<Item = (&str, u64)> {
        let accounts = self.accounts.iter();
        accounts.map(|(identity, account)| (identity, account.bytes as u64))
    }

    /// Returns a session's share of [`State::bytes`].
    #[must_use]
    pub fn session_bytes(&self, session: SessionId) -> u64 {
        self.sessions
            .get(&session)
            .map_or(0, |it| it.bytes.now as u64)
    }

    /// Returns the most that a command would add to [`State::bytes`] now, apart from stored answers
    /// and notices of breaks. Refusing a request would store an answer too.
    #[must_use]
    pub fn growth(&self, command: &Command) -> u64 {
        match command {
            Command::Open { nonce, about, .. } if !self.is_opened(*nonce) => session(about) as u64,
            Command::Request {
                session, operation, ..
            } => self.growth_of(*session, operation),
            _ => 0,
        }
    }

    /// Returns the [`State::growth`] of a new request.
    #[must_use]
    pub fn growth_of(&self, session: SessionId, operation: &Operation) -> u64 {
        let bytes = match operation {
            Operation::Acquire(acquire) => {
                let locks = match acquire.wait {
                    Wait::Try => grants(acquire),
                    _ => waiter(acquire),
                };
                ACQUISITION_BYTES + locks + acquire.owner.as_ref().map_or(0, |it| owner(&it.name))
            }
            Operation::SetMetadata {
                acquire,
                token,
                value,
                ..
            } => {
                let session = self.sessions.get(&session);
                let acquisition = session.and_then(|it| it.acquisitions().get(acquire));
                let mut holds = acquisition.into_iter().flat_map(|it| self.holds(it));
                let length = value.as_bytes().len();
                match holds.find(|(_, it)| it.token == *token) {
                    Some((_, it)) => {
                        hold_with(it.owner(), it.delay(), length).saturating_sub(hold(it))
                    }
                    // The grant may still be on its way through the log.
                    None => hold_with(None, Millis(0), length) - HOLD_BYTES,
                }
            }
            _ => 0,
        };
        bytes as u64
    }
}

/// The totals of each identity that has a session.
#[derive(Clone, Debug, Default)]
pub(super) struct Accounts {
    /// Each identity's index in `slots`. Sessions keep a copy, so that requests look up no name.
    identities: BTreeMap<Arc<str>, usize>,
    slots: Vec<Account>,
    free_slots: Vec<usize>,
    bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Account {
    pub(super) sessions: usize,
    pub(super) search_steps: Hint<u64>,
    bytes: usize,
}

impl Accounts {
    pub(super) fn of(&self, identity: &str) -> Account {
        self.identities
            .get(identity)
            .map_or_else(Account::default, |slot| self.slots[*slot])
    }

    /// Returns an identity's name as a string that its sessions share.
    pub(super) fn intern(&self, identity: &str) -> Arc<str> {
        let known = self.identities.get_key_value(identity);
        known.map_or_else(|| Arc::from(identity), |(name, _)| Arc::clone(name))
    }

    pub(super) fn add(&mut self, session: &mut Session) {
        let identity = Arc::clone(session.identity());
        let slot = *self
            .identities
            .entry(identity)
            .or_insert_with(|| self.free_slots.pop().unwrap_or(self.slots.len()));
        if slot == self.slots.len() {
            self.slots.push(Account::default());
        }
        self.slots[slot].sessions += 1;
        session.bytes.slot = Hint(slot);
        session.bytes.booked = 0;
        self.update(session);
    }

    /// Carries the changes of a session's size into the totals. A command must call this for each
    /// session that it has changed.
    pub(super) fn update(&mut self, session: &mut Session) {
        let Tally { now, booked, slot } = session.bytes;
        let account = &mut self.slots[slot.0];
        account.bytes = account.bytes - booked + now;
        self.bytes = self.bytes - booked + now;
        session.bytes.booked = now;
    }

    pub(super) fn count_search(&mut self, session: &Session, steps: usize) {
        self.slots[session.bytes.slot.0].search_steps.0 += steps as u64;
    }

    pub(super) fn remove(&mut self, session: &Session) {
        let Tally { booked, slot, .. } = session.bytes;
        let account = &mut self.slots[slot.0];
        account.sessions -= 1;
        account.bytes -= booked;
        self.bytes -= booked;
        if account.sessions == 0 {
            *account = Account::default();
            self.identities.remove(session.identity());
            self.free_slots.push(slot.0);
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&str, Account)> {
        self.identities
            .iter()
            .map(|(identity, slot)| (&**identity, self.slots[*slot]))
    }
}

impl PartialEq for Accounts {
    fn eq(&self, other: &Accounts) -> bool {
        self.bytes == other.bytes && self.iter().eq(other.iter())
    }
}

/// A session's size in bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Tally {
    now: usize,
    /// The size that [`Accounts`] has counted.
    booked: usize,
    /// The index of the identity in [`Accounts`].
    slot: Hint<usize>,
}

impl Tally {
    pub(super) fn new(now: usize) -> Tally {
        Tally {
            now,
            booked: 0,
            slot: Hint(0),
        }
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.now += bytes;
    }

    pub(super) fn subtract(&mut self, bytes: usize) {
        self.now = self.now.saturating_sub(bytes);
    }
}

pub(super) fn session(about: &About) -> usize {
    let labels = if about.labels.is_empty() {
        0
    } else {
        LABELS_BYTES
    };
    SESSION_BYTES + labels + about.text_bytes()
}

pub(super) fn answer(outcome: &Outcome) -> usize {
    let heap = match outcome {
        Outcome::Broken { holders, .. } => size_of_val(holders.as_slice()),
        Outcome::Refused(refused) => refusal(refused),
        _ => 0,
    };
    ANSWER_BYTES + heap
}

pub(super) fn acquisition(acquisition: &Acquisition) -> usize {
    let names = match acquisition {
        Acquisition::Queued(_) => 0,
        Acquisition::Held(lock, _) => name(lock),
        Acquisition::HeldAll(all) => all.iter().map(|(lock, _)| name(lock)).sum(),
    };
    ACQUISITION_BYTES + names
}

pub(super) fn hold(hold: &Hold) -> usize {
    match hold.more {
        None => HOLD_BYTES,
        Some(_) => hold_with(hold.owner(), hold.delay(), metadata_bytes(hold)),
    }
}

/// Includes the waiter's future holds, because no quota can refuse the grant.
pub(super) fn waiter(acquire: &Acquire) -> usize {
    WAITER_BYTES + acquire.wants.each().len() * QUEUE_BYTES + grants(acquire)
}

pub(super) fn owner(name: &str) -> usize {
    OWNER_BYTES + name.len()
}

pub(super) fn broken(broken: &Broken) -> usize {
    ANSWER_BYTES + name(&broken.lock) + broken.reason.len()
}

/// Counts the metadata once for each lock: a decoded snapshot has that many copies.
fn grants(acquire: &Acquire) -> usize {
    let owner = acquire.owner.as_ref().map(|owner| owner.name.as_str());
    let hold = hold_with(owner, acquire.delay, acquire.metadata.as_bytes().len());
    acquire
        .wants
        .each()
        .iter()
        .map(|want| hold + name(&want.lock))
        .sum()
}

fn hold_with(owner: Option<&str>, delay: Millis, metadata_bytes: usize) -> usize {
    match (owner, delay, metadata_bytes) {
        (None, Millis(0), 0) => HOLD_BYTES,
        _ => HOLD_BYTES + HOLD_EXTRAS_BYTES + owner.map_or(0, str::len) + metadata_bytes,
    }
}

fn refusal(refusal: &Refusal) -> usize {
    let step = |it: &InCircle| {
        size_of::<InCircle>() + name(&it.waits_for) + it.owner.as_ref().map_or(0, String::len)
    };
    match refusal {
        Refusal::Deadlock(cycle) => cycle.iter().map(step).sum(),
        Refusal::NoRight { lock, identity } => name(lock) + identity.len(),
        Refusal::NamedTwice(lock)
        | Refusal::SemaphoreName { lock, .. }
        | Refusal::OtherSemaphore { lock, .. }
        | Refusal::HeldAlready { lock, .. }
        | Refusal::Upgrade { lock }
        | Refusal::Quota {
            quota: Quota::WaitersPerLock { lock, .. },
        } => name(lock),
        _ => TEXT_BYTES,
    }
}

fn name(lock: &LockName) -> usize {
    TEXT_BYTES + lock.as_str().len()
}
