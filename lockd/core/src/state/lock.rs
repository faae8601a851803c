//! A lock: its holders, its waiters, and when there is room for one more holder.
//!
//! All holds of a lock have the same mode: one exclusive, or any number of shared ones, or as many
//! permits as the semaphore has. A lock without holders and waiters does not exist, unless it is
//! unavailable for a while after its holder's session expired.

use std::collections::{BTreeMap, BTreeSet};

use lockd_protocol::client::{Acquire, Grant, Metadata, Wait};
use lockd_protocol::{Millis, Mode, Sequence, SessionId, Token};
use serde::{Deserialize, Serialize};

use super::Effect;

/// A lock that is held or waited for.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Lock {
    /// The lock's current grants, in order of tokens.
    pub(super) holds: Vec<Hold>,
    /// `None` without waiters. Most locks have none, and small locks are cheaper to move within the
    /// nodes of a B-tree.
    queue: Option<Box<Queue>>,
}

/// The waiters of a lock; at least one.
#[derive(Clone, Debug, Default, PartialEq)]
struct Queue {
    /// The mode that each of the lock's waiters wants, by queue position. Positions rise in log
    /// order, over all locks.
    modes: BTreeMap<u64, Mode>,
    /// The queue positions of the waiters that do not want to share the lock. No later waiter
    /// overtakes them.
    others: BTreeSet<u64>,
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
    pub(super) reentries: Vec<Sequence>,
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
        if self.acquire == acquire {
            self.acquire = more.reentries.remove(0);
        } else {
            more.reentries.retain(|reentry| *reentry != acquire);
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

/// A summary of the modes that the waiters ahead of a queue position want.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ahead {
    shared: bool,
    /// Whether an earlier waiter wants a mode other than shared, and so must not be overtaken.
    other: bool,
}

impl Ahead {
    pub(super) fn add(&mut self, mode: Mode) {
        match mode {
            Mode::Shared => self.shared = true,
            _ => self.other = true,
        }
    }

    /// Returns whether a waiter for `mode` must stay behind the earlier waiters, even if the lock
    /// has room for it.
    pub(super) fn blocks(self, mode: Mode) -> bool {
        self.other || (self.shared && mode != Mode::Shared)
    }

    /// Returns whether the earlier waiters in the queue block a later waiter of any mode.
    pub(super) fn blocks_all(self) -> bool {
        self.other
    }
}

impl Lock {
    /// Adds a grant to the lock. Its token must be the newest.
    pub(super) fn add(&mut self, hold: Hold) {
        if self.holds.is_empty() {
            // Locks are numerous and most have one holder, so avoid spare capacity in the vector of
            // grants.
            self.holds.reserve_exact(1);
        }
        self.holds.push(hold);
    }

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
    pub(super) fn queue(&self) -> &BTreeMap<u64, Mode> {
        static EMPTY: BTreeMap<u64, Mode> = BTreeMap::new();
        self.queue.as_ref().map_or(&EMPTY, |queue| &queue.modes)
    }

    /// Adds a waiter to the lock's queue at the queue position `place`.
    pub(super) fn stand(&mut self, place: u64, mode: Mode) {
        let queue = self.queue.get_or_insert_default();
        queue.modes.insert(place, mode);
        if mode != Mode::Shared {
            queue.others.insert(place);
        }
    }

    /// Removes the waiter at the queue position `place` from the lock's queue.
    pub(super) fn leave(&mut self, place: u64) {
        let Some(queue) = &mut self.queue else {
            return;
        };
        queue.modes.remove(&place);
        queue.others.remove(&place);
        if queue.modes.is_empty() {
            self.queue = None;
        }
    }

    /// Summarises the modes of the waiters ahead of the queue position `place`.
    pub(super) fn ahead_of(&self, place: u64) -> Ahead {
        let first_other = self.queue.as_ref().and_then(|queue| queue.others.first());
        let first = self.queue().first_key_value().map(|(first, _)| first);
        Ahead {
            other: first_other.is_some_and(|first| *first < place),
            shared: first.is_some_and(|first| *first < place),
        }
    }

    /// Returns whether the waiter at the queue position `place` may be granted the lock in `mode`
    /// now.
    pub(super) fn is_open_to(&self, mode: Mode, place: u64) -> bool {
        self.has_room(mode) && !self.ahead_of(place).blocks(mode)
    }

    /// Returns the number of the semaphore's lowest free permit.
    pub(super) fn free_slot(&self) -> u32 {
        let mut taken = vec![false; self.holds.len()];
        for hold in &self.holds {
            if let Some(slot) = taken.get_mut(hold.slot as usize) {
                *slot = true;
            }
        }
        let free = taken.iter().position(|taken| !taken);
        free.unwrap_or(self.holds.len()) as u32
    }

    /// Returns the current number of permits, if the lock is a semaphore.
    pub(super) fn permits(&self) -> Option<u32> {
        let held = self.holds.first().map(|hold| hold.mode);
        held.into_iter()
            .chain(self.queue().values().copied())
            .find_map(|mode| match mode {
                Mode::Permit { of } => Some(of),
                _ => None,
            })
    }

    /// Returns the index of the grant with this token in the lock's list of grants.
    pub(super) fn find(&self, token: Token) -> Option<usize> {
        self.holds
            .binary_search_by_key(&token, |hold| hold.token)
            .ok()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.queue.is_none()
    }
}
