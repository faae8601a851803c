//! The durable state of one node in a model or a random walk. Batches are atomic.

use paxos::{Ballot, Entry, Membership, Recovered, Slot, SnapshotMeta, WriteBatch};

/// The contents of a node's disk.
#[derive(Clone, Debug, Hash)]
pub struct Disk {
    pub membership: Membership,
    pub promised: Ballot,
    pub accepted: Ballot,
    pub decided: Slot,
    pub snapshot: Option<SnapshotMeta>,
    /// The slot of the first entry of `log`.
    pub first: Slot,
    pub log: Vec<Entry>,
    /// The slots of `log` that cannot be read.
    pub damaged: Vec<Slot>,
}

impl Disk {
    pub fn fresh(membership: Membership) -> Disk {
        let floor = Ballot::floor(membership.epoch);
        Disk {
            membership,
            promised: floor,
            accepted: floor,
            decided: Slot::NONE,
            snapshot: None,
            first: Slot(1),
            log: Vec::new(),
            damaged: Vec::new(),
        }
    }

    pub fn end(&self) -> Slot {
        Slot(self.first.0 + self.log.len() as u64 - 1)
    }

    /// Returns the last slot that the snapshot covers.
    pub fn covered(&self) -> Slot {
        self.snapshot.as_ref().map_or(Slot::NONE, |meta| meta.slot)
    }

    /// Applies a write batch, atomically and durably.
    ///
    /// # Panics
    /// If the batch breaks the contract of a store.
    pub fn write(&mut self, batch: &WriteBatch) {
        self.promised = batch.promised.unwrap_or(self.promised);
        self.accepted = batch.accepted.unwrap_or(self.accepted);
        self.decided = batch.decided;
        if let Some(membership) = &batch.membership {
            self.membership = membership.clone();
        }
        if let Some(meta) = &batch.snapshot {
            self.snapshot = Some(meta.clone());
            if batch.restart || meta.slot > self.end() {
                self.log.clear();
                self.first = meta.slot.next();
            }
        }
        if let Some(from) = batch.truncate_from {
            self.log.truncate(self.index(from));
        }
        for entry in &batch.entries {
            self.put(entry);
        }
        let is_covered = batch.keep_from <= self.covered().next();
        assert!(is_covered, "a log is cut only up to its snapshot");
        if batch.keep_from > self.first {
            self.log.drain(..self.index(batch.keep_from));
            self.first = batch.keep_from;
        }
        let kept = self.first..=self.end();
        self.damaged.retain(|slot| kept.contains(slot));
        assert!(self.decided <= self.end(), "what is decided is in the log");
    }

    /// Returns the entries from `first` to `last`, as far as they can be read.
    pub fn read(&self, first: Slot, last: Slot) -> Vec<Entry> {
        if first < self.first {
            return Vec::new();
        }
        let entries = self.log.iter().skip(self.index(first));
        let readable = |entry: &&Entry| entry.slot <= last && !self.damaged.contains(&entry.slot);
        entries.take_while(readable).cloned().collect()
    }

    /// Returns the state that a restarted node recovers.
    pub fn recovered(&self) -> Recovered {
        let covered = self.covered();
        let mut entries = self.read(covered.next(), self.end());
        let readable = entries.last().map_or(covered, |entry| entry.slot);
        let decided = self.decided.clamp(covered, readable);
        entries.retain(|entry| entry.slot > decided);
        Recovered {
            membership: self.membership.clone(),
            promised: self.promised,
            accepted: self.accepted,
            snapshot: self.snapshot.clone(),
            first: self.first,
            decided,
            entries,
            claimed: self.end(),
        }
    }

    fn put(&mut self, entry: &Entry) {
        // A repair may be overtaken by the compaction of its slot.
        if entry.slot < self.first {
            return;
        }
        let index = self.index(entry.slot);
        assert!(index <= self.log.len(), "a write continues the log");
        self.damaged.retain(|slot| *slot != entry.slot);
        match self.log.get_mut(index) {
            Some(stored) => *stored = entry.clone(),
            None => self.log.push(entry.clone()),
        }
    }

    fn index(&self, slot: Slot) -> usize {
        let index = slot.0.checked_sub(self.first.0);
        index.expect("a write changes only slots of the log") as usize
    }
}
