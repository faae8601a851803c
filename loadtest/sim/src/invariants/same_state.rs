//! Invariant 4: replicas that applied the same log slot have the same entry in that slot, and the
//! same state.

use lockd_core::state::State;
use paxos::sim::TraceHash;
use paxos::sim::invariants::chain::Chains;
use paxos::{Ballot, Entry, Replica, Slot};

use super::{Verdict, must};

pub(crate) const NAME: &str = "4 same state on replicas";

/// The state digest and entry origin at the first replica to apply each slot.
#[derive(Debug, Default)]
pub(crate) struct SameState {
    digests: Vec<u64>,
    origins: Vec<Ballot>,
    chains: Chains,
    pub(crate) checked: u64,
}

impl SameState {
    /// A digest of everything that is replicated, and its size in bytes.
    pub(crate) fn digest(&mut self, state: &State) -> (u64, usize) {
        let mut hash = TraceHash::default();
        let mut bytes = 0;
        for chunk in state.encode() {
            hash.add_bytes(&chunk);
            bytes += chunk.len();
        }
        (hash.value(), bytes)
    }

    /// Records the entry and state digest of the next log slot, from the first replica that applies
    /// it.
    pub(crate) fn first(&mut self, entry: &Entry, digest: u64) {
        self.digests.push(digest);
        self.origins.push(entry.origin);
    }

    /// Whether this entry is the one that was applied in its slot.
    pub(crate) fn is_decided(&self, entry: &Entry) -> bool {
        self.origins.get(entry.slot.0 as usize - 1) == Some(&entry.origin)
    }

    /// Checks that a replica's log is not spliced, and that a leader has only appended to it.
    pub(crate) fn on_step(&mut self, replica: &Replica) -> Verdict {
        let origins = &self.origins;
        let is_decided = |slot: Slot, origin| origins.get(slot.0 as usize - 1) == Some(&origin);
        self.chains.check(replica, is_decided)
    }

    /// Checks that a replica applies the same entry in a log slot as the first replica did.
    pub(crate) fn again(&mut self, node: u64, entry: &Entry) -> Verdict {
        let first = self.origins.get(entry.slot.0 as usize - 1);
        must(first == Some(&entry.origin), NAME, || {
            let slot = entry.slot;
            format!("node {node} applies {entry:?} in {slot:?}, another applied {first:?}")
        })
    }

    /// Checks that a replica's state at a log slot equals that of the first replica to apply the
    /// slot.
    pub(crate) fn at(&mut self, node: u64, slot: u64, state: &State) -> Verdict {
        let (digest, _) = self.digest(state);
        self.checked += 1;
        let first = self.digests.get(slot as usize - 1).copied();
        must(first == Some(digest), NAME, || {
            format!(
                "node {node} has another state at slot {slot} than who applied it first: {state:?}"
            )
        })
    }
}
