//! Handles a leader's request that this replica take over, because the leader stops or is slow.

use super::{Replica, State};
use crate::interface::Output;
use crate::message::{Slowness, TakeOver};
use crate::slow_leader::Monitor;
use crate::slow_leader::comparison::Comparison;
use crate::types::{Ballot, NodeId};

/// The measurements that can move the leadership away from a slow node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Succession {
    /// Used while this replica leads.
    pub(super) monitor: Monitor,
    pub(super) comparison: Option<Comparison>,
    pub(super) last_write_micros: u64,
    /// The ballot of this replica's last campaign to replace a slow leader.
    pub(super) requested: Option<Ballot>,
}

impl Replica {
    /// On a leader that is about to stop, the nearest follower that is up to date: see
    /// [`Input::TakeOver`](crate::Input::TakeOver).
    #[must_use]
    pub fn successor(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        match &self.state {
            State::Leader(leader) => leader.successor(&self.core, is_reachable),
            State::Follower | State::Candidate(_) => None,
        }
    }

    pub(super) fn take_over(&mut self, from: NodeId) {
        if self.can_succeed(from) {
            self.campaign();
        }
    }

    pub(super) fn on_take_over(&mut self, request: TakeOver) {
        match request.cause {
            Slowness::Disk { .. } => self.replace_slow_leader(request),
            Slowness::Link { round_trip_micros } => {
                if self.is_current(request) && self.succession.comparison.is_none() {
                    let comparison = Comparison::begin(&mut self.core, request, round_trip_micros);
                    self.succession.comparison = Some(comparison);
                }
            }
        }
    }

    /// Ends the comparison with the leader when it is due, and campaigns if this node is faster.
    pub(super) fn finish_comparison(&mut self) {
        let (core, succession) = (&self.core, &mut self.succession);
        if let Some(comparison) = succession.comparison.take_if(|it| it.ends <= core.now)
            && comparison.is_faster(core, succession.last_write_micros)
        {
            self.replace_slow_leader(comparison.request);
        }
    }

    fn replace_slow_leader(&mut self, request: TakeOver) {
        if self.is_current(request) {
            self.core.output(Output::TakingOver(request));
            self.campaign();
            self.succession.requested = Some(self.core.acceptor.promised());
        }
    }

    fn is_current(&self, request: TakeOver) -> bool {
        self.core.acceptor.promised() == request.ballot && self.can_succeed(request.ballot.node)
    }

    fn can_succeed(&self, leader: NodeId) -> bool {
        matches!(self.state, State::Follower)
            && self.election.leader() == Some(leader)
            && self.core.can_vote()
    }
}
