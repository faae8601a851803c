//! Rebuilds the lock state by applying log entries one by one. A node does this when it starts, and
//! to make the next snapshot from the previous one.

use paxos::limits::ENTRY_OVERHEAD_BYTES;
use paxos::{Ballot, Entry, EntryKind, Membership, Slot, SnapshotMeta};

use super::Fatal;
use crate::state::command;
use crate::state::{Effect, State};

/// A lock state that is rebuilt from the log, with the position that the replay has reached.
#[derive(Debug, Default)]
pub struct Replay {
    /// The lock state after applying the log entries up to `slot`.
    pub state: State,
    /// The log slot of the last entry applied.
    pub slot: Slot,
    pub origin: Ballot,
    /// The cell's membership after the last replayed entry, if known from a snapshot or an entry.
    pub membership: Option<Membership>,
    /// The number of log entries applied since the snapshot from which the replay started.
    pub entries: u64,
    /// The bytes of log entries applied since the snapshot from which the replay started.
    pub bytes: u64,
    effects: Vec<Effect>,
}

impl Replay {
    /// Starts a replay from a snapshot.
    #[must_use]
    pub fn from_snapshot(meta: &SnapshotMeta, state: State) -> Replay {
        let membership = Some(meta.membership.clone());
        Replay::at(meta.slot, meta.origin, membership, state)
    }

    /// Starts a replay from a state that reflects the entries up to `slot`.
    #[must_use]
    pub fn at(slot: Slot, origin: Ballot, membership: Option<Membership>, state: State) -> Replay {
        Replay {
            state,
            slot,
            origin,
            membership,
            ..Replay::default()
        }
    }

    /// Applies the next log entry to the replayed state.
    ///
    /// # Errors
    /// [`Fatal::UnreadableEntry`]: the entry was written by another version.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), Fatal> {
        apply_entry(&mut self.state, entry, &mut self.effects)?;
        self.effects.clear();
        if entry.kind == EntryKind::Stop {
            self.membership = Membership::decode(&entry.payload);
        }
        self.slot = entry.slot;
        self.origin = entry.origin;
        self.entries += 1;
        self.bytes += entry_bytes(entry);
        Ok(())
    }
}

/// Returns an entry's approximate size in the log, bytes.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    (entry.payload.len() + ENTRY_OVERHEAD_BYTES) as u64
}

/// Applies a decided entry to the state.
///
/// # Errors
/// [`Fatal::UnreadableEntry`]: the entry was written by another version. The commands before the
/// unreadable one have been applied.
pub fn apply_entry(
    state: &mut State,
    entry: &Entry,
    effects: &mut Vec<Effect>,
) -> Result<(), Fatal> {
    match entry.kind {
        EntryKind::NewLeader => state.begin_leadership(entry.origin),
        EntryKind::Command => {
            for command in command::decode_each(&entry.payload) {
                let command = command.map_err(|error| Fatal::UnreadableEntry {
                    slot: entry.slot.0,
                    reason: format!("{error:?}"),
                })?;
                state.apply(command, effects);
            }
        }
        // Membership changes do not affect the lock state.
        EntryKind::Stop => {}
    }
    Ok(())
}
