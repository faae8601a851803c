//! From one membership to the next: the stop entry, the step over it, and news of a removal.
//!
//! A leader ends its epoch with an entry that names the next one (Lamport, Malkhi, Zhou: *Stoppable
//! Paxos*, 2008). Nothing follows it in its epoch. A replica that knows it to be decided, and has
//! the log up to it durably, enters the next epoch: it promises that epoch's lowest ballot, which
//! is above all of the old one. So each slot is decided by one membership only.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::interface::{NotLeader, Output, ReconfigureError};
use crate::membership::{Membership, Quorums};
use crate::removal::{self, Removal};
use crate::replica::{Replica, State};
use crate::serve;
use crate::stored::SnapshotMeta;
use crate::types::{Epoch, NodeId, Slot, Time};

impl Replica {
    /// Proposes to end the present epoch and continue with these voters. [`Output::Membership`]
    /// reports the completed change. `quorums` default to majorities.
    ///
    /// # Errors
    ///
    /// If this replica does not lead, another change is on its way, or the next membership would
    /// not do.
    pub fn reconfigure(
        &mut self,
        now: Time,
        mut members: Vec<NodeId>,
        quorums: Option<Quorums>,
        context: Bytes,
    ) -> Result<Slot, ReconfigureError> {
        self.pass_time(now);
        let leader = self.election.leader();
        let State::Leader(state) = &mut self.state else {
            return Err(NotLeader { leader }.into());
        };
        if !state.is_established() {
            return Err(NotLeader { leader: None }.into());
        }
        members.sort_unstable();
        let present = &self.core.membership;
        let highest = members.last().copied().unwrap_or_default();
        let next = Membership {
            epoch: present.epoch.next(),
            quorums: quorums.unwrap_or(Quorums::majority(members.len())),
            newest: present.newest.max(highest),
            members,
            context,
        };
        state.stop(&mut self.core, &next)
    }

    /// Enters the next epoch once the present one's stop entry is decided and durable here.
    pub(crate) fn change_epoch(&mut self) {
        while let Some((_, next)) = self.core.acceptor.stopped().cloned() {
            let led = match &mut self.state {
                State::Leader(leader) => {
                    leader.farewell(&mut self.core);
                    true
                }
                State::Candidate(_) | State::Follower => false,
            };
            self.enter_epoch(next);
            if led && self.core.can_vote() {
                // The previous epoch's leader campaigns at once: it is as up to date as any node,
                // and the others are waiting for a candidate.
                self.campaign();
            }
            self.learning.go_on(&mut self.core);
        }
    }

    /// Replaces the log with a peer's snapshot that the driver has received and verified.
    pub(crate) fn install(&mut self, meta: SnapshotMeta) {
        // A node whose disk lost its snapshot may need one from before the present epoch, so accept
        // an older snapshot then.
        let lost = self.core.acceptor.damaged().is_some();
        if meta.membership.epoch < self.core.epoch() && !lost {
            return;
        }
        self.step_down();
        let membership = meta.membership.clone();
        self.core.apply_decided();
        self.core.acceptor.install_snapshot(meta.clone());
        self.core.output(Output::Install(meta.clone()));
        self.dispense_with_damaged(meta.slot);
        if membership.epoch > self.core.epoch() {
            self.enter_epoch(membership);
        }
        self.core.acceptor.promise_origin(meta.origin);
        self.learning.go_on(&mut self.core);
    }

    pub(crate) fn enter_epoch(&mut self, next: Membership) {
        let was_member = self.core.is_member();
        self.step_down();
        self.core.acceptor.enter_epoch(&next);
        self.core.set_membership(next.clone());
        self.election.enter_epoch(self.core.now);
        let epoch = next.epoch;
        self.core.output(Output::Membership(next));
        if was_member && !self.core.is_member() {
            self.removal = Some(Removal::begin(&mut self.core, epoch));
        }
    }

    /// Tells the sender of a message of an earlier epoch that it is behind, or not needed.
    pub(crate) fn answer_outdated(&mut self, from: NodeId) {
        if self.core.membership.contains(from) {
            serve::hint(&mut self.core, from);
        } else if self.core.membership.has_removed(from) {
            removal::tell(&mut self.core, from);
        }
    }

    /// Handles a peer's report that this node has been removed.
    pub(crate) fn on_removed(&mut self, from: NodeId, epoch: Epoch) {
        let known = self.core.peers.contains(&from) || self.core.seeds.contains(&from);
        if let Some(removal) = &mut self.removal {
            removal.said_by(&mut self.core, from);
        } else if known && self.may_have_ended_before(epoch) {
            // This removed node may hold the epoch's last entries, so it learns how the epoch ended
            // before it leaves.
            self.learning.offered(&mut self.core, from);
        } else if known && epoch > self.core.epoch() {
            // This node was away when it was removed, so no peer needs its log.
            self.step_down();
            let mut removal = Removal::begin(&mut self.core, epoch);
            removal.retire(&mut self.core);
            self.removal = Some(removal);
        }
    }

    /// Whether this node's vote may have decided the end of the present epoch, with `epoch` the
    /// next one. If so, the decided entries may exist only here and on a few nodes that could lose
    /// them.
    ///
    /// Logs have no gaps, so a node that accepted an epoch's last entry has all earlier ones. A
    /// node that did not accept it is not needed for those entries; nor is a node that is two or
    /// more epochs behind, because a quorum of later voters has accepted more.
    fn may_have_ended_before(&self, epoch: Epoch) -> bool {
        let acceptor = &self.core.acceptor;
        let accepted = acceptor.log().stop().is_some() || acceptor.damaged().is_some();
        self.core.is_member() && epoch == self.core.epoch().next() && accepted
    }
}
