//! A lock: its holders, its waiters, and when there is room for one more holder.
//!
//! All holds of a lock have the same mode: one exclusive, or any number of shared ones, or as many
//! permits as the semaphore has. A lock without holders and waiters does not exist, unless it is
//! unavailable for a while after its holder's session expired.

use std::collections::{BTreeSet, VecDeque};

use lockd_protocol::client::{Acquire, Grant, Metadata, Wait};
use lockd_protocol::{Millis, Mode, Sequence, SessionId, Token};
use serde::{Deserialize, Serialize};

use super::hint::Hint;
use super::holds::Holds;
use super::ranked_map::RankedMap;
use super::{Effect, steps};

/// A lock that is held or waited for.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Lock {
    /// The lock's current grants, in order of tokens.
    pub(super) holds: Holds,
    /// `None` without waiters. Most locks have none, and small locks are cheaper to move within the
    /// nodes of a B-tree.
    queue: Option<Box<Queue>>,
}

/// The waiters of a lock; at least one.
#[derive(Clone, Debug, Default, PartialEq)]
struct Queue {
    /// The mode that each of the lock's waiters wants, by queue position. Positions rise in log
    /// order, over all locks.
    modes: RankedMap<u64, Mode>,
    /// The queue positions of the waiters that do not want to share the lock. No later waiter
    /// overtakes them.
    others: BTreeSet<u64>,
    /// The queue positions of the waiters for a permit.
    permits: BTreeSet<u64>,
    /// The waiters for a shared hold, except for some that another lock's `parked` lists.
    readers: Hint<BTreeSet<u64>>,
    /// The waiters that other queues skip until this lock is open to them.
    parked: Hint<BTreeSet<u64>>,
}

/// Records that a lock stays unavailable for a while after its holder's session expired.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Closed {
    /// The token of the expired grant that made the lock unavailable.
    pub(super) token: Token,
    pub(super) span: Millis,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) session: SessionId,
    /// The sequence number of the acquisition that received this grant.
    pub(super) acquire: Sequence,
    pub(super) token: Token,
    pub(super) mode: Mode,
    /// The number of the held semaphore permit; 0 for other kinds of lock.
    pub(super) slot: u32,
    /// The lock's index among the locks that the original acquisition requested. A reentry has its
    /// own index.
    pub(super) want: u32,
    /// Whether the client requested a signed ticket for this grant.
    pub(super) ticket: bool,
    pub(super) more: Option<Box<HoldExtras>>,
}

/// Rarely used parts of a grant, kept apart to save memory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct HoldExtras {
    /// The name of the grant's owner, such as a thread, within the session.
    pub(super) owner: Option<String>,
    /// The sequence numbers of the owner's reentrant acquisitions, which share this grant's token.
    pub(super) reentries: VecDeque<Sequence>,
    /// The operator's reason, if the grant is being broken.
    pub(super) breaking: Option<String>,
    /// How long the lock stays unavailable if its holder's session expires.
    pub(super) delay: Millis,
    pub(super) metadata: Option<Metadata>,
}

impl Hold {
    pub(super) fn grant(&self) -> Grant {
        Grant {
            want: self.want,
            token: self.token,
            slot: self.slot,
        }
    }

    /// Returns every acquisition that shares this grant: the original one, then its reentries.
    pub(super) fn acquisitions(&self) -> impl Iterator<Item = Sequence> {
        let reentries = self.more.iter().flat_map(|more| &more.reentries);
        std::iter::once(self.acquire).chain(reentries.copied())
    }

    pub(super) fn owner(&self) -> Option<&str> {
        self.more.as_ref()?.owner.as_deref()
    }

    pub(super) fn breaking(&self) -> Option<&str> {
        self.more.as_ref()?.breaking.as_deref()
    }

    pub(super) fn delay(&self) -> Millis {
        self.more.as_ref().map_or(Millis(0), |more| more.delay)
    }

    pub(super) fn metadata(&self) -> Option<&Metadata> {
        self.more.as_ref()?.metadata.as_ref()
    }

    pub(super) fn more_mut(&mut self) -> &mut HoldExtras {
        self.more.get_or_insert_default()
    }

    /// Returns how many times the owner holds the lock.
    pub(super) fn times(&self) -> usize {
        1 + self.more.as_ref().map_or(0, |more| more.reentries.len())
    }

    /// Removes one acquisition from this grant. Returns `false` if it was the last one.
    pub(super) fn leave(&mut self, acquire: Sequence) -> bool {
        let Some(more) = self.more.as_mut().filter(|more| !more.reentries.is_empty()) else {
            return false;
        };
        let reentries = &mut more.reentries;
        if self.acquire == acquire {
            self.acquire = reentries.pop_front().unwrap_or(acquire);
            return true;
        }
        // Reentries are sorted, unless a retry has overtaken another request.
        let mut scan = reentries.iter().inspect(|_| steps::count(1));
        let found = reentries.binary_search(&acquire).ok();
        if let Some(at) = found.or_else(|| scan.position(|it| *it == acquire)) {
            reentries.remove(at);
        }
        true
    }
}

/// An acquisition that is not granted yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Waiter {
    pub(super) session: SessionId,
    pub(super) sequence: Sequence,
    pub(super) acquire: Acquire,
}

impl Waiter {
    /// Returns the effect that starts this wait's timer, if the wait has a timeout.
    pub(super) fn wait_began(&self) -> Option<Effect> {
        let Wait::For(limit) = self.acquire.wait else {
            return None;
        };
        Some(Effect::WaitBegan {
            session: self.session,
            acquire: self.sequence,
            limit,
        })
    }

    pub(super) fn owner(&self) -> Option<&str> {
        self.acquire.owner.as_ref().map(|owner| owner.name.as_str())
    }
}

impl Lock {
    /// Returns whether the lock's current holders leave room for another holder in this mode.
    pub(super) fn has_room(&self, mode: Mode) -> bool {
        let Some(first) = self.holds.first() else {
            return true;
        };
        match mode {
            Mode::Shared => first.mode == Mode::Shared,
            Mode::Permit { of } => first.mode == mode && self.holds.len() < of as usize,
            _ => false,
        }
    }

    /// Returns the mode that each of the lock's waiters wants, by queue position.
    pub(super) fn queue(&self) -> &RankedMap<u64, Mode> {
        static EMPTY: RankedMap<u64, Mode> = RankedMap::new();
        self.queue.as_ref().map_or(&EMPTY, |queue| &queue.modes)
    }

    /// Adds a waiter to the lock's queue at the queue position `place`.
    pub(super) fn stand(&mut self, place: u64, mode: Mode) {
        let queue = self.queue.get_or_insert_default();
        queue.modes.push(place, mode);
        match mode {
            Mode::Shared => queue.readers.0.insert(place),
            _ => queue.others.insert(place),
        };
        if matches!(mode, Mode::Permit { .. }) {
            queue.permits.insert(place);
        }
    }

    /// Removes the waiter at the queue position `place` from the lock's queue.
    pub(super) fn leave(&mut self, place: u64) {
        let Some(queue) = &mut self.queue else {
            return;
        };
        queue.modes.remove(place);
        queue.permits.remove(&place);
        queue.readers.0.remove(&place);
        queue.parked.0.remove(&place);
        queue.others.remove(&place);
        if queue.modes.is_empty() {
            self.queue = None;
        }
    }

    /// Returns the waiters that a waiter for `mode` at `place` must not overtake, the last first.
    pub(super) fn ahead_of(&self, mode: Mode, place: u64) -> impl Iterator<Item = (u64, Mode)> {
        let modes = self.queue();
        let (all, others) = match mode {
            Mode::Shared => (0, self.queue.as_ref().map(|it| it.others.range(..place))),
            _ => (modes.count_before(place), None),
        };
        let others = others
            .into_iter()
            .flatten()
            .filter_map(|it| Some((*it, modes.get(*it)?)));
        modes
            .ranks(0..all)
            .chain(others)
            .rev()
            .map(|(place, mode)| (place, *mode))
    }

    /// Returns whether the waiter at the queue position `place` may be granted the lock in `mode`
    /// now.
    pub(super) fn is_open_to(&self, mode: Mode, place: u64) -> bool {
        let first_rival = self.queue.as_ref().and_then(|queue| match mode {
            Mode::Shared => queue.others.first().copied(),
            _ => queue.modes.nth(0).map(|(first, _)| first),
        });
        self.has_room(mode) && first_rival.is_none_or(|first| first >= place)
    }

    /// Returns the first waiter from the queue position `from` on to which the lock is open. It
    /// may skip waiters that are parked at another lock.
    pub(super) fn next_candidate(&self, from: u64) -> Option<u64> {
        let queue = self.queue.as_ref()?;
        let (place, mode) = match queue.modes.nth(0)? {
            (first, mode) if first >= from => (first, *mode),
            _ => (*queue.readers.0.range(from..).next()?, Mode::Shared),
        };
        self.is_open_to(mode, place).then_some(place)
    }

    /// Sets whether [`Lock::next_candidate`] may skip a waiter for a shared hold.
    pub(super) fn set_skipped(&mut self, place: u64, is_skipped: bool) {
        if let Some(queue) = &mut self.queue {
            match is_skipped {
                true => queue.readers.0.remove(&place),
                false => queue.readers.0.insert(place),
            };
        }
    }

    /// Records that another queue skips a waiter to which this lock is not open.
    pub(super) fn park(&mut self, place: u64) {
        if let Some(queue) = &mut self.queue {
            queue.parked.0.insert(place);
        }
    }

    /// Takes the first parked waiter, if the lock is now open to it. Otherwise the lock is open to
    /// no later waiter either.
    pub(super) fn unpark(&mut self) -> Option<u64> {
        let place = *self.queue.as_ref()?.parked.0.first()?;
        if !self.is_open_to(*self.queue().get(place)?, place) {
            return None;
        }
        self.queue.as_mut()?.parked.0.pop_first()
    }

    /// Returns the current number of permits, if the lock is a semaphore.
    pub(super) fn permits(&self) -> Option<u32> {
        let held = self.holds.first().map(|hold| &hold.mode);
        let wanted = self
            .queue
            .as_ref()
            .and_then(|it| it.modes.get(*it.permits.first()?));
        held.into_iter().chain(wanted).find_map(|mode| match mode {
            Mode::Permit { of } => Some(*of),
            _ => None,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.queue.is_none()
    }
}
