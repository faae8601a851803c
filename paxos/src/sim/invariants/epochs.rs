//! A node votes in an epoch only if a decided stop entry began that epoch, the node has the state
//! up to that entry durably, and it is a member. A removed node neither votes nor leads.
//!
//! (Lamport, Malkhi, Zhou, *Reconfiguring a State Machine*, 2010, section 3; section 4 requires
//! that the state is there first.)

use std::collections::BTreeMap;

use crate::membership::Membership;
use crate::message::{Body, SyncState};
use crate::sim::coverage::{Check, Coverage};
use crate::sim::invariants::Violation;
use crate::sim::shadow::Shadow;
use crate::types::{Ballot, Entry, EntryKind, Epoch, NodeId, Slot};

/// The membership epochs that have begun so far in the simulation.
#[derive(Debug, Default)]
pub struct Epochs {
    /// For each epoch, its voters and the last log slot before it began.
    known: BTreeMap<Epoch, (Membership, Slot)>,
}

impl Epochs {
    pub(crate) fn found(&mut self, membership: Membership) {
        self.known
            .insert(membership.epoch, (membership, Slot::NONE));
    }

    /// Returns the membership of the newest epoch that has begun.
    pub(crate) fn newest(&self) -> &Membership {
        let newest = self.known.last_key_value();
        &newest.expect("a cell has a first epoch").1.0
    }

    /// Returns the voting members of a membership epoch, if that epoch has begun.
    pub(crate) fn members(&self, epoch: Epoch) -> Option<&Membership> {
        self.known.get(&epoch).map(|(membership, _)| membership)
    }

    /// Records a decided entry, which begins a new epoch if it is a stop entry.
    pub(crate) fn on_decided(&mut self, entry: &Entry) {
        if entry.kind == EntryKind::Stop
            && let Some(next) = Membership::decode(&entry.payload)
        {
            self.known.insert(next.epoch, (next, entry.slot));
        }
    }

    /// Checks the membership that a replica reports having entered.
    pub(crate) fn on_entered(
        &self,
        node: NodeId,
        membership: &Membership,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        coverage.check(Check::Epochs);
        if self.members(membership.epoch) != Some(membership) {
            let detail = format!("node {node} enters {membership:?}, which nobody decided");
            return Err(Violation::of(Check::Epochs, detail));
        }
        Ok(())
    }

    /// Checks that the sender of a vote may vote in its epoch.
    pub(crate) fn on_send(
        &self,
        node: NodeId,
        body: &Body,
        disk: &Shadow,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let ballot = match body {
            Body::Prepare(prepare) => prepare.ballot,
            Body::Promise(promise) => promise.ballot,
            Body::Accepted(accepted) => match accepted.standing {
                SyncState::Synced { .. } => accepted.ballot,
                SyncState::Unsynced { .. } => return Ok(()),
            },
            _ => return Ok(()),
        };
        coverage.check(Check::Members);
        self.check_member(node, ballot)?;
        let began = self
            .known
            .get(&ballot.epoch)
            .map_or(Slot::NONE, |known| known.1);
        if began > Slot::NONE {
            coverage.check(Check::Epochs);
        }
        if disk.end().max(disk.covered()) < began || disk.membership().epoch < ballot.epoch {
            let (end, epoch) = (disk.end(), disk.membership().epoch);
            let detail = format!(
                "node {node} votes for {ballot}; its disk has slot {end} of {began}, epoch {epoch}"
            );
            return Err(Violation::of(Check::Epochs, detail));
        }
        Ok(())
    }

    /// Checks that a node that votes or leads under this ballot is a member in the ballot's epoch.
    pub(crate) fn check_member(&self, node: NodeId, ballot: Ballot) -> Result<(), Violation> {
        let members = self.members(ballot.epoch);
        if members.is_some_and(|members| members.contains(node)) {
            return Ok(());
        }
        let detail = format!("node {node} votes or leads under {ballot}, and is no member");
        Err(Violation::of(Check::Members, detail))
    }
}

/// Checks that the sender of `Removed` has stored a membership that removes the receiver, so that
/// the sender cannot forget the removal in a restart.
pub(crate) fn on_removal_told(node: NodeId, to: NodeId, disk: &Shadow) -> Result<(), Violation> {
    let stored = disk.membership();
    if stored.has_removed(to) {
        return Ok(());
    }
    let detail = format!("node {node} tells node {to} that it is removed; its disk has {stored:?}");
    Err(Violation::of(Check::DurableBeforeSpoken, detail))
}
