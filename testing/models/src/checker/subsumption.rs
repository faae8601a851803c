//! Skips states that cannot show anything new, so that large instances end.
//!
//! A message in flight forces nothing: it may be delivered, or never. So of two states that differ
//! only in their networks, the one with a superset of the messages can take every step of the
//! other, with the same effect on the nodes, and still has a superset afterwards. No property reads
//! the network. It is therefore enough to explore the states whose networks are maximal.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::arena::digest;
use super::network::Network;

/// The maximal sets of messages in flight among the states that the model checker has queued, keyed
/// by a digest of the rest of each state.
#[derive(Default)]
pub struct Subsumption(Mutex<HashMap<u128, Vec<Network>>>);

impl Subsumption {
    /// Records a state that the search is about to queue, given as its messages in flight and the
    /// `rest`. Returns `false`, and records nothing, if an earlier state with the same `rest` has
    /// all of those messages.
    pub fn insert(&self, rest: &impl Hash, network: &Network) -> bool {
        let rest = digest(rest);
        let mut all = self.lock();
        let maximal = all.entry(rest).or_default();
        if maximal.iter().any(|other| other.includes(network)) {
            return false;
        }
        maximal.retain(|other| !network.includes(other));
        maximal.reserve_exact(1);
        maximal.push(*network);
        true
    }

    /// Whether the search has since queued a state with the same `rest` and a strict superset of
    /// the messages in `network`.
    pub fn is_superseded(&self, rest: &impl Hash, network: &Network) -> bool {
        let rest = digest(rest);
        let all = self.lock();
        all.get(&rest)
            .is_some_and(|maximal| !maximal.contains(network))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u128, Vec<Network>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
