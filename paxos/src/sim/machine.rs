//! The state machine of a simulated node: a hash of all entries that it has applied.

use bytes::Bytes;

use crate::membership::Membership;
use crate::sim::invariants::same_state::StateHash;
use crate::types::{Ballot, Entry, EntryKind, Slot};

/// Filler bytes that pad a simulated snapshot to the requested size.
static PADDING: [u8; 50_000] = [0x5a; 50_000];

/// A simulated node's state machine, and its position in the log.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    /// The last log slot that the state machine has applied.
    pub(super) applied: Slot,
    /// The ballot under which the last applied entry was proposed.
    pub(super) origin: Ballot,
    /// The voters after the last applied entry; [`Membership::none`] if unknown.
    pub(super) membership: Membership,
    pub(super) hash: StateHash,
}

impl Machine {
    pub(super) fn new(membership: Membership) -> Machine {
        Machine {
            applied: Slot::NONE,
            origin: Ballot::NONE,
            membership,
            hash: StateHash::default(),
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        self.applied = entry.slot;
        self.origin = entry.origin;
        self.hash.apply(entry);
        if entry.kind == EntryKind::Stop
            && let Some(next) = Membership::decode(&entry.payload)
        {
            self.membership = next;
        }
    }

    /// Encodes the state as a snapshot of at least `bytes` bytes, in parts.
    pub(super) fn encode<E>(
        &self,
        bytes: usize,
        mut part: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        part(&self.hash.value().to_le_bytes())?;
        let mut left = bytes.saturating_sub(8);
        while left > 0 {
            let now = left.min(PADDING.len());
            part(&PADDING[..now])?;
            left -= now;
        }
        Ok(())
    }

    /// Decodes the state hash from a simulated snapshot.
    pub(super) fn decode(bytes: &Bytes) -> Option<StateHash> {
        let value = bytes.first_chunk::<8>()?;
        Some(StateHash::of_value(u64::from_le_bytes(*value)))
    }
}
