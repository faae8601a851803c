//! The history that the checker keeps, and the properties that it checks with that history.

use std::sync::Arc;

use paxos::Ballot;

use crate::catalog::{Catalog, Known, Step};

/// A violation of a safety property that the model checker can find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fault {
    /// The client still relies on its session although the log has ended it, so another client may
    /// hold its locks.
    TwoHolders,
    /// A session expired less than a TTL after the leader received a renewal that it acknowledged.
    ExpiredEarly,
    /// A query's answer reflects fewer log entries than some node had applied when the query
    /// arrived.
    StaleRead,
    /// An assertion in the node or its driver failed.
    Panicked,
}

impl Fault {
    /// Returns the name of the safety property that this violation breaks.
    pub(crate) const fn property(self) -> &'static str {
        match self {
            Fault::TwoHolders => "one holder",
            Fault::ExpiredEarly => "no early expiry",
            Fault::StaleRead => "linearizable reads",
            Fault::Panicked => "no assertion fails",
        }
    }
}

/// History that only the checker needs, to judge a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Past {
    /// Whether a log entry that ends the session is decided.
    pub(crate) ended: bool,
    /// Whether the log has decided an expiry of the session that had no effect.
    pub(crate) stale: bool,
    /// For each node and KeepAlive: 1 plus the clock ticks since that node received it, or 0 if it
    /// has not.
    received: [[u8; 4]; 3],
    /// The clock ticks since a leader received the last renewal that was acknowledged.
    acknowledged: u8,
    /// For each unanswered query: the node that received it, and the most sessions that any node
    /// had applied at that time.
    questions: [Option<(u8, u8)>; 2],
}

impl Past {
    /// Ages the recorded renewals by one clock tick; a TTL lasts `ticks` ticks.
    pub(crate) fn pass(&mut self, ticks: u8) {
        if self.ended {
            return;
        }
        self.acknowledged = ticks.min(self.acknowledged + 1);
        for since in self
            .received
            .iter_mut()
            .flatten()
            .filter(|since| **since > 0)
        {
            *since = (ticks + 1).min(*since + 1);
        }
    }

    /// Records that a node received this KeepAlive and waits for a quorum to confirm its
    /// leadership.
    pub(crate) fn receive(&mut self, node: usize, number: u8) {
        self.received[node][usize::from(number)] = 1;
    }

    /// Records a query's arrival at a node.
    pub(crate) fn ask(&mut self, id: u8, node: usize, nodes: &[Arc<Known>; 3]) {
        let applied = nodes.iter().map(|known| known.sessions).max();
        self.questions[usize::from(id)] = Some((node as u8, applied.unwrap_or(0)));
    }

    /// Updates the session's status from the decided log. Returns whether it expired too early.
    pub(crate) fn look(&mut self, catalog: &Catalog, nodes: &[Arc<Known>; 3], ticks: u8) -> bool {
        let ended = self.ended;
        for known in nodes {
            let decided = decided_under(catalog, nodes, known.accepted);
            let fate = catalog.fate(&known.log[..decided.min(known.log.len())]);
            self.ended |= fate.ended;
            self.stale |= fate.stale;
        }
        self.ended && !ended && self.acknowledged < ticks
    }

    /// Checks a node's answers to clients, and returns any safety violation.
    pub(crate) fn answer(&mut self, node: usize, step: &Step, ticks: Option<u8>) -> Option<Fault> {
        for (read, question) in step.read.iter().zip(&mut self.questions) {
            if let Some(read) = read
                && let Some((_, sessions)) = question.take_if(|(asked, _)| *asked == node as u8)
                && *read < sessions
            {
                return Some(Fault::StaleRead);
            }
        }
        let ticks = ticks?;
        for number in (1..4).filter(|number| step.told & 1 << number != 0) {
            let since = std::mem::take(&mut self.received[node][number]).saturating_sub(1);
            if self.ended && since < ticks {
                return Some(Fault::ExpiredEarly);
            }
            self.acknowledged = self.acknowledged.min(since);
        }
        None
    }
}

/// How many entries a quorum has durably accepted under this ballot.
fn decided_under(catalog: &Catalog, nodes: &[Arc<Known>; 3], ballot: Ballot) -> usize {
    let (voters, quorum) = catalog.set_up.voters(ballot);
    let voters = voters.iter().map(|voter| &nodes[voter.0 as usize - 1]);
    let under = voters.filter(|known| known.accepted == ballot);
    let mut ends: Vec<usize> = under.map(|known| known.log.len()).collect();
    ends.sort_unstable_by(|a, b| b.cmp(a));
    ends.get(quorum - 1).copied().unwrap_or(0)
}
