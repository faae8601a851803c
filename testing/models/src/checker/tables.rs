//! Interns every distinct node state, message and log entry that a model check meets, and caches
//! each event's effect on each node.
//!
//! The production code is deterministic, so it runs once for every distinct (node, event). Most
//! steps of the checker are then look-ups of integers.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::{Arc, PoisonError};

use paxos::Entry;

use super::arena::{Arena, Memory, recall};
use super::network::{Envelope, Label, Network, Position, Sent};

/// An event that the model checker can make happen at one node.
pub trait NodeEvent: Copy + Debug + Eq + Hash {
    /// Returns the interned number of the peer's message that the event delivers, if any.
    fn delivered(self) -> Option<u32>;
}

/// The interned values of a model with node states `N`, events `E`, and effects of events `S`.
pub struct Tables<N, E, S> {
    pub nodes: Arena<N>,
    pub messages: Arena<Sent>,
    pub entries: Arena<Entry>,
    steps: Memory<(u32, E), Option<Arc<S>>>,
}

impl<N, E, S> Default for Tables<N, E, S> {
    fn default() -> Tables<N, E, S> {
        Tables {
            nodes: Arena::default(),
            messages: Arena::default(),
            entries: Arena::default(),
            steps: Memory::default(),
        }
    }
}

impl<N: Hash, E: NodeEvent, S> Tables<N, E, S> {
    /// Returns an event's effect on a node, or `None` if the event cannot happen there. Unless the
    /// effect is cached, `run` computes it from the node and the delivered message.
    pub fn step(
        &self,
        node: u32,
        event: E,
        run: impl FnOnce(&N, Option<&Envelope>) -> Option<S>,
    ) -> Option<Arc<S>> {
        recall(&self.steps, &(node, event), || {
            let sent = event.delivered().map(|number| self.messages.get(number));
            let envelope = sent.as_ref().map(|sent| &sent.envelope);
            run(&self.nodes.get(node), envelope).map(Arc::new)
        })
    }

    /// Interns the messages that a node has sent, and returns their numbers.
    pub fn intern_messages(&self, sent: Vec<Envelope>) -> Vec<u32> {
        let number = |envelope| {
            let label = Label::of(&envelope);
            self.messages.number(Sent { envelope, label })
        };
        sent.into_iter().map(number).collect()
    }

    /// Interns log entries, and returns their numbers.
    pub fn intern_entries(&self, entries: &[Entry]) -> Vec<u32> {
        let number = |entry: &Entry| self.entries.number(entry.clone());
        entries.iter().map(number).collect()
    }

    /// Removes the messages to and from `node` that can no longer have an effect. `node` is an
    /// index into `positions`, which describes all nodes.
    pub fn forget_dead(&self, network: &mut Network, node: usize, positions: &[Position]) {
        for number in network.clone().messages() {
            let label = self.messages.get(number).label;
            let (from, to) = (label.from.0 as usize - 1, label.to.0 as usize - 1);
            let concerned = from == node || to == node;
            if concerned && label.is_dead(positions[from], positions[to]) {
                network.remove(number);
            }
        }
    }

    /// Returns how many distinct node states the model checker has met, and how often the
    /// production code ran.
    pub fn sizes(&self) -> (usize, usize) {
        let steps = self.steps.read().unwrap_or_else(PoisonError::into_inner);
        (self.nodes.len(), steps.len())
    }

    /// Describes an event in words, for a counterexample.
    pub fn describe(&self, event: E) -> String {
        let Some(number) = event.delivered() else {
            return format!("{event:?}");
        };
        let Envelope { from, message, .. } = &self.messages.get(number).envelope;
        format!("gets from {from}: {:?}", message.body)
    }
}
