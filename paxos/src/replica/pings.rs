//! Sends the pings that measure round trips, and answers the pings of other nodes.
//!
//! A leader pings once in each leader timeout, to know its nearest successor. Any replica pings in
//! each round while its quorum is slow, while one of its requests is overdue, or while it compares
//! itself with a slow leader.

use super::{Replica, State};
use crate::interface::PeerAnswer;
use crate::message::{Body, Message, Ping, Pong};
use crate::types::{NodeId, Time};

impl Replica {
    /// Returns how long this replica now waits for a quorum, in microseconds: the leader timeout,
    /// or more in a slow cell.
    #[must_use]
    pub fn patience_micros(&self) -> u64 {
        self.core.patience()
    }

    /// Returns a peer's latest answer to a ping.
    #[must_use]
    pub fn last_answer(&self, peer: NodeId) -> Option<PeerAnswer> {
        self.core.trips.last_answer(peer)
    }

    /// Whether this node can promise: it is a member, and its disk is responsive and intact.
    #[must_use]
    pub fn can_vote(&self) -> bool {
        self.core.can_vote()
    }

    pub(super) fn next_ping(&self) -> Option<Time> {
        let core = &self.core;
        let interval = match self.state {
            _ if core.wants_ping || core.trips.is_slow() => core.timing.round_micros,
            _ if self.succession.comparison.is_some() => core.timing.round_micros,
            State::Leader(_) => core.timing.leader_timeout_micros,
            State::Follower | State::Candidate(_) => return None,
        };
        Some(core.pinged.plus_micros(interval))
    }

    /// Answers a ping, or measures its answer. This also serves nodes that join or have missed an
    /// epoch, because their catch-up needs the round trip. Elections count no such answer.
    pub(super) fn measure(&mut self, from: NodeId, message: &Message) {
        let core = &mut self.core;
        let is_answered = message.epoch <= core.epoch() && !core.membership.has_removed(from);
        match message.body {
            Body::Ping(ping) if is_answered && core.is_member() => self.on_ping(from, ping),
            Body::Pong(pong) => core.ping_answered(from, pong),
            _ => {}
        }
    }

    pub(super) fn on_pong(&mut self, from: NodeId, pong: Pong) {
        self.election.on_pong(&self.core, from, pong);
        let (core, succession) = (&mut self.core, &mut self.succession);
        match (&mut self.state, &mut succession.comparison) {
            (State::Follower, None) => {}
            (State::Follower, Some(comparison)) => comparison.on_pong(core, from, pong),
            (State::Candidate(candidate), _) => candidate.on_pong(core, from, pong),
            (State::Leader(leader), _) => succession.monitor.on_pong(core, leader),
        }
    }

    fn on_ping(&mut self, from: NodeId, ping: Ping) {
        let happy = match &self.state {
            State::Follower => self.election.is_happy(&self.core),
            State::Candidate(_) | State::Leader(_) => true,
        };
        let pong = Pong {
            round: ping.round,
            promised: self.core.acceptor.promised(),
            accepted: self.core.acceptor.accepted(),
            end: self.core.acceptor.log().end(),
            happy,
            can_vote: self.core.can_vote(),
        };
        self.core.send(from, Body::Pong(pong));
    }
}
