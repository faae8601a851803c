//! The batches that a log store writes, and the state that it recovers.

use serde::{Deserialize, Serialize};

use crate::membership::Membership;
use crate::types::{Ballot, Entry, PersistId, Slot};

/// The changes that one write makes durable, atomically and with one sync.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteBatch {
    /// The ID of this write, which the driver repeats in `Input::Persisted`.
    pub id: PersistId,
    /// The acceptor's new promised ballot, if it has risen since the last write.
    pub promised: Option<Ballot>,
    /// The ballot of the whole log as it is after this batch, if it changed.
    pub accepted: Option<Ballot>,
    /// The membership, if the node entered another epoch.
    pub membership: Option<Membership>,
    /// A durable, verified snapshot, up to which the log may be compacted. If it lies beyond the
    /// end of the log, or `restart` is set, the log restarts empty at the slot after it.
    pub snapshot: Option<SnapshotMeta>,
    /// Whether to discard the whole log first, so that it begins again after `snapshot`.
    pub restart: bool,
    /// Entries before this slot are not needed any more. A store may keep some of them.
    pub keep_from: Slot,
    /// The slot from which the log is truncated, inclusive, before the batch's entries are written.
    pub truncate_from: Option<Slot>,
    /// Contiguous entries that continue the log after truncation. In a repair they lie within the
    /// log, and later entries stay.
    pub entries: Vec<Entry>,
    /// The last slot known to be decided. This is a hint: it may be lower than the true value, but
    /// never higher.
    pub decided: Slot,
}

/// Describes a snapshot: the state after all entries up to `slot`, stored in a separate file.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last slot that the snapshot covers.
    pub slot: Slot,
    /// The ballot under which the entry at `slot` was first proposed; with the slot, its identity.
    pub origin: Ballot,
    /// The cell's membership as of the snapshot's last slot.
    pub membership: Membership,
    /// The length of the snapshot's data, in bytes.
    pub bytes: u64,
    /// The CRC-32C of the snapshot's data.
    pub crc: u32,
}

/// The state that a store recovers at startup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Recovered {
    /// The cell's voting members, as far as this node knows.
    pub membership: Membership,
    /// The acceptor's promise: no lower ballot may be accepted.
    pub promised: Ballot,
    /// The ballot under which the log as a whole was last accepted.
    pub accepted: Ballot,
    /// The newest snapshot; the driver loads its file.
    pub snapshot: Option<SnapshotMeta>,
    /// The first slot of the log; entries before it are only in the snapshot.
    pub first: Slot,
    /// The last slot up to which the log is decided and readable. The driver rebuilds its state
    /// from the snapshot and the entries up to this slot, which it reads from the store itself.
    pub decided: Slot,
    /// The entries after `decided`, to the end of the log or to the first that is damaged.
    pub entries: Vec<Entry>,
    /// The last slot that was ever accepted under `accepted`. It lies beyond the last of `entries`
    /// if the disk damaged some, and the node must then not report a log without them.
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
