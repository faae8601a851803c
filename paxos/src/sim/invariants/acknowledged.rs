//! Acknowledged entries survive: a node acknowledges only durable state, and a decided entry never
//! leaves a disk that held it.
//!
//! (Liskov, Cowling, *Viewstamped Replication Revisited*, 2012, section 4: what a quorum has is
//! in every later view.)

use crate::message::{Body, SyncState};
use crate::sim::coverage::Check;
use crate::sim::invariants::{PerNode, Violation, one_value::OneValue};
use crate::sim::shadow::Shadow;
use crate::stored::{Recovered, WriteBatch};
use crate::types::{Ballot, NodeId, Slot};

/// The latest acknowledgement of log entries that each node has sent.
#[derive(Debug, Default)]
pub struct AcknowledgedSurvives {
    spoken: PerNode<(Ballot, Slot)>,
}

impl AcknowledgedSurvives {
    /// Checks that anything a message acknowledges is on the sender's disk. Returns whether it
    /// acknowledges anything.
    pub(crate) fn on_send(
        &mut self,
        node: NodeId,
        body: &Body,
        disk: &Shadow,
        decided: &OneValue,
    ) -> Result<bool, Violation> {
        let spoken = match body {
            Body::Promise(promise) => (promise.accepted, promise.end),
            Body::Accepted(accepted) => match accepted.standing {
                SyncState::Synced { persisted, .. } => (accepted.ballot, persisted),
                SyncState::Unsynced { .. } => return Ok(false),
            },
            _ => return Ok(false),
        };
        let before = self.spoken.of(node);
        *before = spoken.max(*before);
        let there = (disk.promised(), disk.accepted(), disk.end());
        check(node, spoken, there, decided)?;
        Ok(true)
    }

    /// Checks a starting node's recovered state against its acknowledgements.
    pub(crate) fn on_start(
        &mut self,
        node: NodeId,
        disk: &Recovered,
        decided: &OneValue,
    ) -> Result<(), Violation> {
        let spoken = *self.spoken.of(node);
        let there = (disk.promised, disk.accepted, disk.claimed);
        check(node, spoken, there, decided)
    }

    /// Checks that a write removes no decided entry, unless it puts the same one back. A node may
    /// drop a learnt entry that its disk damaged if no peer counts on that copy: the node has not
    /// acknowledged it and does not lead. A deposed leader may replace an entry that only a later
    /// ballot has decided.
    pub(crate) fn on_write(
        &mut self,
        node: NodeId,
        disk: &Shadow,
        batch: &WriteBatch,
        decided: &OneValue,
    ) -> Result<(), Violation> {
        let removed = match batch.truncate_from {
            _ if batch.restart => disk.first(),
            Some(from) => from,
            None => return Ok(()),
        };
        let ballot = disk.accepted();
        let spoken = *self.spoken.of(node);
        let counts = |slot| ballot.node == node || spoken.0 == ballot && slot <= spoken.1;
        let decided_by_now = decided.decided_up_to(batch.accepted.unwrap_or(ballot));
        let covered = batch.snapshot.as_ref().map_or(Slot::NONE, |meta| meta.slot);
        let from = removed.max(covered.next());
        for slot in from.0..=disk.end().0.min(decided.count()) {
            let slot = Slot(slot);
            let held = disk.entry(slot);
            let first = batch.entries.first().map_or(slot, |entry| entry.slot);
            let put = slot.0.checked_sub(first.0);
            let put = put.and_then(|index| batch.entries.get(index as usize));
            let kept = slot <= disk.decided() || (counts(slot) && slot <= decided_by_now);
            if kept && held == decided.get(slot) && put != held {
                let detail = format!("node {node} removes {held:?}, which is decided");
                return Err(Violation::of(Check::Acknowledged, detail));
            }
        }
        Ok(())
    }
}

fn check(
    node: NodeId,
    (ballot, end): (Ballot, Slot),
    (promised, accepted, there): (Ballot, Ballot, Slot),
    decided: &OneValue,
) -> Result<(), Violation> {
    // The acknowledged end of an older log may be replaced if the node has promised a higher
    // ballot, or if a later ballot's entry is known to be decided there.
    let last = Slot(decided.count()).min(end);
    let lost = decided.get(last).is_some_and(|entry| entry.origin > ballot);
    let replaced = promised > ballot || lost;
    if accepted < ballot || (accepted == ballot && there < end && !replaced) {
        let detail = format!(
            "node {node} acknowledged {ballot} to slot {end}; its disk has {accepted} to {there}"
        );
        return Err(Violation::of(Check::Acknowledged, detail));
    }
    Ok(())
}
