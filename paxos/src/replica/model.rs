//! Hooks for a model checker: timers fire when the checker says so, and replicas with the same
//! future behaviour have the same hash.

use std::hash::{Hash, Hasher};

use super::{Replica, State};
use crate::candidate::Candidate;
use crate::types::{Ballot, NodeId, Time};

impl Replica {
    /// Campaigns in `round`, regardless of role and known leader. Returns `false` if this replica
    /// cannot vote or the ballot is not above its promise.
    pub fn campaign_now(&mut self, now: Time, round: u64) -> bool {
        let (epoch, node) = (self.core.epoch(), self.core.node);
        let ballot = Ballot { epoch, round, node };
        if !self.core.can_vote() || ballot <= self.core.acceptor.promised() {
            return false;
        }
        self.pass_time(now);
        self.step_down();
        self.election.start_over();
        self.state = State::Candidate(Candidate::begin(&mut self.core, ballot));
        self.tick();
        true
    }

    /// Fires a leader's heartbeat timer or a candidate's resend timer. Returns `false` on a
    /// follower.
    pub fn heartbeat_now(&mut self, now: Time) -> bool {
        self.pass_time(now);
        match &mut self.state {
            State::Follower => return false,
            State::Candidate(candidate) => candidate.resend_is_due(now),
            State::Leader(leader) => leader.heartbeat_is_due(now),
        }
        self.tick();
        true
    }

    /// Asks `node` for decided entries, as if all earlier requests had timed out. Returns `false`
    /// if `node` is this replica.
    pub fn ask_now(&mut self, now: Time, node: NodeId) -> bool {
        if node == self.core.node {
            return false;
        }
        self.pass_time(now);
        self.learning.ask_now(&mut self.core, node);
        self.tick();
        true
    }
}

/// Hashes the state that determines the replica's behaviour while time stands still and the checker
/// triggers campaigns. Omits the election, the measurements and the last report to the driver.
/// Outputs must be drained.
impl Hash for Replica {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let core = &self.core;
        (core.node, &core.membership, &core.seeds, core.now).hash(state);
        (&core.acceptor, &core.loads, &core.learners).hash(state);
        (&self.state, &self.learning, &self.removal, self.damaged).hash(state);
    }
}
