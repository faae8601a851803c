//! Repairs an acceptor's log from snapshots and from copies of damaged entries.

use crate::acceptor::Acceptor;
use crate::stored::SnapshotMeta;
use crate::types::{Ballot, Entry, Slot};
use crate::validate::is_whole;

#[cfg_attr(feature = "sim", planted::bugs)]
impl Acceptor {
    /// The last slot that the disk damaged and that was not replaced yet. Until then this acceptor
    /// must not promise: it would describe a log without entries that it has acknowledged.
    pub(crate) fn damaged(&self) -> Option<Slot> {
        (self.claimed > self.log.end()).then_some(self.claimed)
    }

    /// Records a durable, verified local snapshot. The log may then be cut before `keep_from`.
    pub(crate) fn snapshot_taken(&mut self, meta: SnapshotMeta, keep_from: Slot) {
        self.keep_from = keep_from.max(self.keep_from);
        self.news.snapshot = Some(meta.clone());
        self.snapshot = Some(meta);
        self.durable.numbers_changed();
    }

    /// Replaces the log up to a newer snapshot, which decides none of the local entries. Later
    /// entries stay only if the log contains the snapshot's last entry; otherwise they belong to a
    /// superseded log.
    pub(crate) fn install_snapshot(&mut self, meta: SnapshotMeta) {
        let slot = meta.slot;
        assert!(
            slot > self.log.decided(),
            "only a newer snapshot is installed"
        );
        self.stage.clear();
        self.decided.clear();
        self.is_as_promised = false;
        let matches = self.log.origin(slot) == Some(meta.origin);
        let contradicts = !matches && slot <= self.log.end();
        if matches {
            self.log.drop_up_to(slot);
            self.forget_old_stop();
        } else {
            self.log.restart(slot);
        }
        if !contradicts && self.damaged().is_some_and(|damaged| damaged > slot) {
            // Do not restart the log on disk: its unreadable entries after the snapshot were
            // acknowledged, so the store must keep them.
            self.durable.covered(slot, self.log.end());
        } else if !matches || self.durable.is_unwritten(slot) {
            // The log on disk does not have the snapshot's last entry, so it begins again.
            self.claimed = slot;
            self.durable.restarted_before(slot.next(), self.log.end());
        }
        self.snapshot_taken(meta, slot.next());
    }

    /// Writes an intact copy of a damaged entry to disk. Entries in memory are never damaged.
    pub(crate) fn repair(&mut self, entry: Entry) {
        if entry.slot >= self.keep_from && entry.slot <= self.log.decided() {
            self.durable.repair(entry);
        }
    }

    /// Loads the stored log entries that follow a repaired one back into memory. `accepted` is the
    /// ballot under which they were accepted.
    pub(crate) fn reread(&mut self, accepted: Ballot, entries: &[Entry]) {
        for entry in entries {
            let next = entry.slot == self.log.end().next() && entry.slot <= self.claimed;
            let clean = self.durable.is_clean() && self.accepted == accepted;
            if next && clean && is_whole(entry) {
                self.log.append(entry.clone());
                self.forget_old_stop();
                self.durable.reread(entry.slot);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Membership;
    use crate::stored::Recovered;
    use crate::types::{EntryKind, Epoch, NodeId, Time};
    use bytes::Bytes;

    #[test]
    fn snapshot_replaces_unwritten_entries_in_next_write() {
        let membership = Membership::first((1..=3).map(NodeId)).unwrap();
        let ballot = Ballot {
            epoch: Epoch(1),
            round: 1,
            node: NodeId(1),
        };
        for last in [3, 6] {
            let mut acceptor = Acceptor::new(Recovered::fresh(membership.clone()));
            acceptor.promise(ballot);
            acceptor.adopt_own(ballot);
            for slot in 1..=last {
                let entry = Entry::new(Slot(slot), ballot, EntryKind::Command, Bytes::new());
                acceptor.append_own(entry);
            }
            acceptor.install_snapshot(SnapshotMeta {
                slot: Slot(3),
                origin: ballot,
                membership: membership.clone(),
                bytes: 8,
                crc: 0,
            });
            let batch = acceptor.begin_write(Time(0)).expect("all of it is news");
            assert!(batch.restart, "the store has nothing yet");
            let slots: Vec<u64> = batch.entries.iter().map(|entry| entry.slot.0).collect();
            assert_eq!(slots, (4..=last).collect::<Vec<_>>());
        }
    }
}
