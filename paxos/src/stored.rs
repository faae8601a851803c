//! The batches that a log store writes, and the state that it recovers.

use serde::{Deserialize, Serialize};

use crate::membership::Membership;
use crate::types::{Ballot, Entry, PersistId, Slot};

/// The changes that one write makes durable, atomically and with one sync.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteBatch {
    /// Echoed in `Input::Persisted`.
    pub id: PersistId,
    /// The highest ballot promised, if it rose.
    pub promised: Option<Ballot>,
    /// The ballot of the whole log as it is after this batch, if it changed.
    pub accepted: Option<Ballot>,
    /// The membership, if the node entered another epoch.
    pub membership: Option<Membership>,
    /// A snapshot, already durable and checked, that the log may be cut behind. If it lies beyond
    /// the end of the log, or `restart` is set, the log restarts empty at the slot after it.
    pub snapshot: Option<SnapshotMeta>,
    /// Remove the whole log first: it begins again after `snapshot`.
    pub restart: bool,
    /// Entries before this slot are not needed any more. A store may keep some of them.
    pub keep_from: Slot,
    /// Remove this slot and all after it before the entries are written.
    pub truncate_from: Option<Slot>,
    /// Contiguous entries that continue the log after truncation. In a repair they lie within the
    /// log, and later entries stay.
    pub entries: Vec<Entry>,
    /// Everything up to here is known to be decided. A hint: it may lag, but never lead.
    pub decided: Slot,
}

/// Describes a snapshot: the state after all entries up to `slot`, stored in a separate file.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last slot that the snapshot covers.
    pub slot: Slot,
    /// The ballot under which the entry at `slot` was first proposed; with the slot, its identity.
    pub origin: Ballot,
    /// The membership after the entry at `slot`.
    pub membership: Membership,
    /// Length of the state, bytes.
    pub bytes: u64,
    /// CRC-32C of the state.
    pub crc: u32,
}

/// The state that a store recovers at startup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Recovered {
    /// The voters, as far as this node knows.
    pub membership: Membership,
    /// Nothing below this ballot may be accepted.
    pub promised: Ballot,
    /// The ballot under which the log as a whole was last accepted.
    pub accepted: Ballot,
    /// The newest snapshot; the driver loads its file.
    pub snapshot: Option<SnapshotMeta>,
    /// The first slot of the log; entries before it are only in the snapshot.
    pub first: Slot,
    /// Everything up to here is decided and readable. The driver makes its state of the snapshot
    /// and the entries after it up to this one, which it reads from the store itself.
    pub decided: Slot,
    /// The entries after `decided`, to the end of the log or to the first that is damaged.
    pub entries: Vec<Entry>,
    /// The last slot that was ever accepted under `accepted`. Beyond the last of `entries` if the
    /// disk damaged some: this node must not speak as if it had never accepted them.
    pub claimed: Slot,
}

impl Recovered {
    /// Returns the state of a store that was never written to.
    #[must_use]
    pub fn fresh(membership: Membership) -> Recovered {
        let floor = Ballot::floor(membership.epoch);
        Recovered {
            membership,
            promised: floor,
            accepted: floor,
            snapshot: None,
            first: Slot(1),
            decided: Slot::NONE,
            entries: Vec::new(),
            claimed: Slot::NONE,
        }
    }
}
