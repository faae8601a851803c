//! The durable state of one node. Batches are atomic. There are no snapshots, so the log is never
//! cut.

use paxos::{Ballot, Entry, Membership, Recovered, Slot, WriteBatch};

/// The contents of a node's disk in the model.
#[derive(Clone, Debug, Hash)]
pub struct Disk {
    pub membership: Membership,
    pub promised: Ballot,
    pub accepted: Ballot,
    pub decided: Slot,
    pub log: Vec<Entry>,
}

impl Disk {
    pub fn fresh(membership: Membership) -> Disk {
        let floor = Ballot::floor(membership.epoch);
        Disk {
            membership,
            promised: floor,
            accepted: floor,
            decided: Slot::NONE,
            log: Vec::new(),
        }
    }

    pub fn end(&self) -> Slot {
        Slot(self.log.len() as u64)
    }

    /// Applies a write batch to the model's disk, atomically and durably.
    pub fn write(&mut self, batch: &WriteBatch) {
        assert!(batch.snapshot.is_none() && !batch.restart, "no snapshots");
        self.promised = batch.promised.unwrap_or(self.promised);
        self.accepted = batch.accepted.unwrap_or(self.accepted);
        if let Some(membership) = &batch.membership {
            self.membership = membership.clone();
        }
        self.decided = self.decided.max(batch.decided);
        if let Some(from) = batch.truncate_from {
            self.log.truncate(from.0 as usize - 1);
        }
        for entry in &batch.entries {
            assert_eq!(entry.slot, self.end().next(), "a write continues the log");
            self.log.push(entry.clone());
        }
        assert!(self.decided <= self.end(), "what is decided is in the log");
    }

    pub fn read(&self, first: Slot, last: Slot) -> Vec<Entry> {
        let last = (last.0 as usize).min(self.log.len());
        self.log[first.0 as usize - 1..last].to_vec()
    }

    /// Returns the state that a restarted node recovers.
    pub fn recovered(&self) -> Recovered {
        Recovered {
            promised: self.promised,
            accepted: self.accepted,
            decided: self.decided,
            entries: self.log[self.decided.0 as usize..].to_vec(),
            claimed: self.end(),
            ..Recovered::fresh(self.membership.clone())
        }
    }
}
