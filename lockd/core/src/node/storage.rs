//! Handles the results of the driver's disk I/O: completed reads and writes, snapshots, and damage.
//! `work` has the corresponding requests.

use bytes::Bytes;
use paxos::{Entry, Input, LoadId, PersistId, Slot, SnapshotMeta, Time};

use super::compaction::CompactFailure;
use super::{Core, Fatal};
use crate::state::State;

/// Counts the damaged places found and repaired on this node's disk since the node started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Damage {
    pub(super) found: u64,
    pub(super) repaired: u64,
}

impl Core {
    /// Reports that a write is durable.
    pub fn persisted(&mut self, now: Time, id: PersistId) {
        self.replica.handle(now, Input::Persisted(id));
    }

    /// Delivers entries that were read from the log.
    pub fn loaded(&mut self, now: Time, id: LoadId, entries: Vec<Entry>) {
        self.replica.handle(now, Input::Loaded { id, entries });
    }

    /// Reports that the decided entry of this slot cannot be read from the log.
    pub fn damaged(&mut self, now: Time, slot: Slot) {
        self.damage_found(1);
        self.replica.handle(now, Input::Damaged(slot));
        // The only member has no peer to fetch the entry from, so it saves its state instead.
        if self.membership.members.len() == 1 && self.compaction.needs(slot) {
            self.compaction.snapshot_damaged();
        }
    }

    /// Reports that the last snapshot is unreadable and must be replaced.
    pub fn snapshot_damaged(&mut self) {
        if self.compaction.snapshot_damaged() {
            self.damage_found(1);
        }
    }

    fn snapshot_replaced(&mut self, damaged: bool) {
        if damaged {
            self.damage.repaired += 1;
            tracing::info!(
                "the damaged snapshot was replaced with an intact one on this node's disk"
            );
        }
    }

    /// Adds to the count of damaged places on the disk, for damage that no other method of the core
    /// has reported.
    pub fn damage_found(&mut self, places: u64) {
        self.damage.found += places;
    }

    /// Delivers bytes read from a snapshot; empty if the snapshot is gone or damaged there.
    pub fn chunk_loaded(&mut self, now: Time, id: LoadId, bytes: Bytes) {
        self.replica.handle(now, Input::ChunkLoaded { id, bytes });
    }

    /// Reports that the first `stored` bytes of a peer's snapshot are stored.
    pub fn chunk_stored(&mut self, now: Time, meta: SnapshotMeta, stored: u64) {
        self.replica
            .handle(now, Input::ChunkStored { meta, stored });
    }

    /// Delivers the state of a peer's snapshot that is complete, durable and verified.
    pub fn snapshot_ready(&mut self, now: Time, meta: SnapshotMeta, state: Box<State>) {
        self.ready = Some((meta.clone(), state));
        self.replica.handle(now, Input::SnapshotReady(meta.clone()));
        // If the snapshot only replaces a damaged part of the log, the node keeps its lock state
        // and just records the new snapshot.
        if self.replica.status().snapshot.as_ref() == Some(&meta) {
            let mended = self.compaction.replace(meta);
            self.snapshot_replaced(mended);
        }
    }

    /// Reports that the snapshot which the core asked its driver to make is durable and verified.
    pub fn snapshot_taken(&mut self, now: Time, meta: SnapshotMeta) {
        tracing::info!(slot = meta.slot.0, bytes = meta.bytes, "took a snapshot");
        let mended = self.compaction.made(meta.clone());
        self.snapshot_replaced(mended);
        self.replica.handle(now, Input::SnapshotTaken(meta));
    }

    /// Reports that the driver failed to make the snapshot that the core asked for.
    pub fn compact_failed(&mut self, now: Time, failure: &CompactFailure) {
        tracing::warn!(
            ?failure,
            "could not take a snapshot of the lock state, so the log is not shortened yet and uses \
             more disk space; retrying later"
        );
        if self.compaction.failed(now, failure) {
            self.damage_found(1);
        }
    }

    /// Reports that the lock state on disk and the one in memory differ at this log slot, which is
    /// fatal.
    pub fn diverged(&mut self, slot: Slot) {
        self.fatal = Some(Fatal::Diverged { slot: slot.0 });
    }

    /// Replaces the node's lock state with a peer's snapshot, and returns the old state.
    pub(super) fn install(&mut self, meta: SnapshotMeta) -> Option<Box<State>> {
        let ready = self.ready.take_if(|(ready, _)| *ready == meta);
        let Some((meta, state)) = ready else {
            self.fatal = Some(Fatal::NotAtHand { slot: meta.slot.0 });
            return None;
        };
        tracing::info!(
            slot = meta.slot.0,
            bytes = meta.bytes,
            "installed a peer's snapshot of the lock state on this node to bring it up to date; no \
             action is needed"
        );
        self.applied = meta.slot;
        self.origin = meta.origin;
        self.compaction.installed(meta.membership);
        let old = std::mem::replace(&mut self.state, *state);
        self.watching.start_fresh(self.state.last_event());
        Some(Box::new(old))
    }
}
