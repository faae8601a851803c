//! Nodes that ask this replica for its log or its snapshot: the store read in progress for each,
//! and the progress of learners.

use std::collections::BTreeMap;

use crate::limits::LEARNERS_MAX;
use crate::message::FetchChunk;
use crate::types::{Ballot, LoadId, NodeId, Slot, Time};

/// Store reads in flight, at most one for each peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Loads {
    last_id: LoadId,
    open: BTreeMap<LoadId, (NodeId, Load)>,
}

/// The data that a read from the log store fetches: entries, or a chunk of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Load {
    Entries {
        first: Slot,
    },
    Chunk(FetchChunk),
    /// This replica's own log entries that follow a damaged one, as accepted under the ballot
    /// `accepted`.
    Own {
        accepted: Ballot,
    },
}

/// The progress of learners: non-voting nodes that ask this replica for the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Learners(BTreeMap<NodeId, (Slot, Time)>);

impl Loads {
    /// Returns the ID for a new read, or `None` if one for the same peer is in flight.
    pub(crate) fn begin(&mut self, node: NodeId, what: Load) -> Option<LoadId> {
        if self.open.values().any(|(open, _)| *open == node) {
            return None;
        }
        self.last_id = LoadId(self.last_id.0 + 1);
        self.open.insert(self.last_id, (node, what));
        Some(self.last_id)
    }

    pub(crate) fn finish(&mut self, id: LoadId) -> Option<(NodeId, Load)> {
        self.open.remove(&id)
    }
}

impl Learners {
    pub(crate) fn heard(&mut self, node: NodeId, durable: Slot, now: Time) {
        self.0.insert(node, (durable, now));
        if self.0.len() > LEARNERS_MAX {
            let silent = self.0.iter().min_by_key(|(_, (_, heard))| *heard);
            if let Some(node) = silent.map(|(node, _)| *node) {
                self.0.remove(&node);
            }
        }
    }

    /// Does not count `micros` of a process stall as the learners' silence.
    pub(crate) fn forgive_stall(&mut self, micros: u64) {
        for (_, heard) in self.0.values_mut() {
            *heard = heard.plus_micros(micros);
        }
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Returns a learner's last durable slot, if the learner has asked for entries since
    /// `earliest`.
    pub(crate) fn durable(&self, node: NodeId, earliest: Time) -> Option<Slot> {
        let (durable, heard) = self.0.get(&node)?;
        (*heard >= earliest).then_some(*durable)
    }

    /// Returns each learner with its last durable slot, ordered by node.
    pub(crate) fn all(&self) -> Vec<(NodeId, Slot)> {
        let each = self.0.iter();
        each.map(|(node, (durable, _))| (*node, *durable)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_load_for_each_peer_is_open_at_a_time() {
        let mut loads = Loads::default();
        let what = Load::Entries { first: Slot(3) };
        let first = loads.begin(NodeId(1), what).unwrap();
        assert_eq!(loads.begin(NodeId(1), what), None);
        assert!(loads.begin(NodeId(2), what).is_some());
        assert_eq!(loads.finish(first), Some((NodeId(1), what)));
        assert_eq!(loads.finish(first), None, "answered before");
        assert!(loads.begin(NodeId(1), what).is_some());
    }

    #[test]
    fn longest_silent_learner_is_evicted() {
        let mut learners = Learners::default();
        for node in 1..=LEARNERS_MAX as u64 + 1 {
            learners.heard(NodeId(node), Slot(node), Time(100 - node));
        }
        assert_eq!(learners.all().len(), LEARNERS_MAX);
        let last = NodeId(LEARNERS_MAX as u64 + 1);
        assert_eq!(learners.durable(last, Time(0)), None);
        assert_eq!(learners.durable(NodeId(1), Time(99)), Some(Slot(1)));
        assert_eq!(learners.durable(NodeId(1), Time(100)), None);
    }
}
