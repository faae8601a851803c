//! The protocol's basic types: newtypes for numbers that must not be mixed up, and log entries.
//!
//! Nothing here decides anything; it only gives names, orders and checksums.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A member of the cell, by its number.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u64);

/// A place in the log. The first is 1; 0 means "none" or "before the first".
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Slot(pub u64);

impl Slot {
    /// The slot number 0, which means "no slot" and precedes the first slot of the log.
    pub const NONE: Slot = Slot(0);

    /// Returns the next log slot.
    #[must_use]
    pub fn next(self) -> Slot {
        Slot(self.0.saturating_add(1))
    }

    /// Returns the previous slot, or [`Slot::NONE`] if this already is [`Slot::NONE`].
    #[must_use]
    pub fn previous(self) -> Slot {
        Slot(self.0.saturating_sub(1))
    }
}

/// A numbered attempt to lead, totally ordered: first by epoch, then by round, then by node.
///
/// Each is used by one leadership only, so it is also a leadership's name. Rounds begin again in
/// each [`Epoch`]; because the epoch comes first, a ballot of a later membership is above every
/// ballot of an earlier one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// The epoch that the ballot belongs to.
    pub epoch: Epoch,
    /// The ballot's round number, which rises with every attempt to lead.
    pub round: u64,
    pub node: NodeId,
}

impl Ballot {
    /// A ballot lower than any that a candidate can use.
    pub const NONE: Ballot = Ballot::floor(Epoch(0));

    /// Returns a ballot below all others of `epoch`, and above all of earlier epochs. A replica
    /// promises it when it enters the epoch.
    #[must_use]
    pub const fn floor(epoch: Epoch) -> Ballot {
        Ballot {
            epoch,
            round: 0,
            node: NodeId(0),
        }
    }
}

/// The sequence number of one membership of the cell.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u32);

impl Epoch {
    /// The epoch of the membership that a cell is created with.
    pub const FIRST: Epoch = Epoch(1);

    /// Returns the epoch of the next membership.
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }
}

/// Microseconds since an arbitrary origin, on a monotonic clock that includes suspend.
///
/// The driver reads the clock; this crate never does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Returns the time `micros` microseconds after this one.
    #[must_use]
    pub fn plus_micros(self, micros: u64) -> Time {
        Time(self.0.saturating_add(micros))
    }

    /// Microseconds from `earlier` to this time; 0 if it is not earlier.
    #[must_use]
    pub fn micros_since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// A cell's random ID, generated once when the cell is created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CellId(pub [u8; 16]);

impl fmt::Display for CellId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for CellId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CellId({self})")
    }
}

/// A random ID that distinguishes a node's disk from its replacements, generated when the store is
/// created.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

/// The cell, node and disk that a store belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cell: CellId,
    /// The node that the store belongs to.
    pub node: NodeId,
    /// The random ID of the node's present disk.
    pub incarnation: Incarnation,
}

/// The purpose of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EntryKind {
    /// The first entry that a new leader writes. All later entries, up to the next entry of this
    /// kind, are that leader's.
    NewLeader,
    /// A log entry that carries a payload proposed by the driver.
    Command,
    /// The last entry of its epoch. Its payload is the encoded [`Membership`](crate::Membership) of
    /// the next one.
    Stop,
}

impl EntryKind {
    /// Returns the byte that represents this kind of entry on disk and in checksums.
    #[must_use]
    pub fn tag(self) -> u8 {
        match self {
            EntryKind::NewLeader => 1,
            EntryKind::Command => 2,
            EntryKind::Stop => 3,
        }
    }

    /// Returns the kind of entry that a tag byte represents, if any.
    #[must_use]
    pub fn from_tag(tag: u8) -> Option<EntryKind> {
        match tag {
            1 => Some(EntryKind::NewLeader),
            2 => Some(EntryKind::Command),
            3 => Some(EntryKind::Stop),
            _ => None,
        }
    }
}

/// One entry of the log.
///
/// (slot, origin) is its identity: a ballot belongs to one leadership, which puts one value into a
/// slot, and an entry that a later leader adopts keeps its origin.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    pub slot: Slot,
    /// The ballot under which the entry was first proposed.
    pub origin: Ballot,
    pub kind: EntryKind,
    /// The payload that the driver proposed; empty for [`EntryKind::NewLeader`].
    pub payload: Bytes,
    /// The CRC-32C of all other fields of the log entry.
    pub crc: u32,
}

impl Entry {
    /// Builds a log entry, and computes its checksum.
    #[must_use]
    pub fn new(slot: Slot, origin: Ballot, kind: EntryKind, payload: Bytes) -> Entry {
        let crc = checksum(slot, origin, kind, &payload);
        Entry {
            slot,
            origin,
            kind,
            payload,
            crc,
        }
    }

    /// Whether the entry's checksum matches its other fields.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.crc == checksum(self.slot, self.origin, self.kind, &self.payload)
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}@{:?} from {} ({} bytes)",
            self.slot,
            self.kind,
            self.origin,
            self.payload.len()
        )
    }
}

fn checksum(slot: Slot, origin: Ballot, kind: EntryKind, payload: &[u8]) -> u32 {
    let mut head = [0u8; 29];
    head[0..8].copy_from_slice(&slot.0.to_le_bytes());
    head[8..16].copy_from_slice(&origin.round.to_le_bytes());
    head[16..24].copy_from_slice(&origin.node.0.to_le_bytes());
    head[24..28].copy_from_slice(&origin.epoch.0.to_le_bytes());
    head[28] = kind.tag();
    crc32c::crc32c_append(crc32c::crc32c(&head), payload)
}

/// The sequence number of a leader's check that a quorum still follows it. Each leadership counts
/// from 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfirmNumber(pub u64);

/// Names a [`WriteBatch`](crate::WriteBatch) in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(feature = "model"), derive(Hash))]
pub struct PersistId(pub u64);

/// Names a request to load entries from the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(feature = "model"), derive(Hash))]
pub struct LoadId(pub u64);

// Request IDs are not hashed, so a model checker merges states that differ only in them.
#[cfg(feature = "model")]
impl std::hash::Hash for PersistId {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

#[cfg(feature = "model")]
impl std::hash::Hash for LoadId {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}.{}", self.epoch, self.round, self.node)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> Entry {
        let origin = Ballot {
            epoch: Epoch(1),
            round: 3,
            node: NodeId(2),
        };
        Entry::new(
            Slot(7),
            origin,
            EntryKind::Command,
            Bytes::from_static(b"x"),
        )
    }

    #[test]
    fn ballots_are_ordered_by_epoch_round_and_node() {
        let ballot = |epoch, round, node| Ballot {
            epoch: Epoch(epoch),
            round,
            node: NodeId(node),
        };
        assert!(ballot(1, 9, 9) < Ballot::floor(Epoch(2)));
        assert!(Ballot::floor(Epoch(2)) < ballot(2, 1, 1));
        assert!(ballot(1, 1, 9) < ballot(1, 2, 1));
        assert!(ballot(1, 2, 1) < ballot(1, 2, 2));
        assert!(Ballot::NONE < Ballot::floor(Epoch::FIRST));
    }

    #[test]
    fn a_change_of_any_field_breaks_the_checksum() {
        assert!(entry().is_intact());
        let changes: [fn(&mut Entry); 6] = [
            |e| e.slot = Slot(8),
            |e| e.origin.epoch = Epoch(2),
            |e| e.origin.round = 4,
            |e| e.origin.node = NodeId(3),
            |e| e.kind = EntryKind::NewLeader,
            |e| e.payload = Bytes::from_static(b"y"),
        ];
        for change in changes {
            let mut changed = entry();
            change(&mut changed);
            assert!(!changed.is_intact(), "{changed:?}");
        }
    }
}
