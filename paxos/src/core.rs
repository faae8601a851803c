//! State shared by all roles of a replica: its identity, the acceptor, and the queue of outputs.

use std::collections::VecDeque;

use crate::acceptor::{Acceptor, Answer};
use crate::askers::{Learners, Loads};
use crate::interface::{Config, Output, Role, Timing};
use crate::limits::APPLY_ENTRIES_MAX;
use crate::membership::Membership;
use crate::message::{Body, Message, Ping, Pong};
use crate::quorum::Quorum;
use crate::round_trips::RoundTrips;
use crate::stored::Recovered;
use crate::types::{Epoch, NodeId, Time};

/// The part of a replica's state that is kept when its role changes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Core {
    pub(crate) node: NodeId,
    /// The voters of the present epoch.
    pub(crate) membership: Membership,
    pub(crate) peers: Vec<NodeId>,
    pub(crate) quorum: Quorum,
    /// The nodes to ask for the log while this replica knows no voter.
    pub(crate) seeds: Vec<NodeId>,
    pub(crate) timing: Timing,
    pub(crate) now: Time,
    pub(crate) acceptor: Acceptor,
    pub(crate) loads: Loads,
    pub(crate) learners: Learners,
    /// Whether this node must let its peers elect a leader without its promise, because it cannot
    /// read a decided entry: see `Learning::leaves_the_lead`.
    pub(crate) leaves_the_lead: bool,
    pub(crate) trips: RoundTrips,
    /// When the last ping was sent.
    pub(crate) pinged: Time,
    /// Whether a new measurement is needed, for example because a request is overdue.
    pub(crate) wants_ping: bool,
    outputs: VecDeque<Output>,
    announced: Role,
}

impl Core {
    pub(crate) fn new(config: &Config, recovered: Recovered, now: Time) -> Core {
        let mut seeds = config.seeds.clone();
        seeds.retain(|seed| *seed != config.node);
        Core {
            node: config.node,
            quorum: Quorum::of(&recovered.membership),
            peers: others(&recovered.membership, config.node),
            membership: recovered.membership.clone(),
            seeds,
            timing: config.timing,
            now,
            acceptor: Acceptor::new(recovered),
            loads: Loads::default(),
            learners: Learners::default(),
            leaves_the_lead: false,
            trips: RoundTrips::default(),
            pinged: now,
            wants_ping: false,
            outputs: VecDeque::new(),
            announced: Role::Follower { leader: None },
        }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.membership.epoch
    }

    /// Whether this node is a voting member of the cell.
    pub(crate) fn is_member(&self) -> bool {
        self.membership.contains(self.node)
    }

    /// Whether this node can promise: it is a member, and its disk is responsive and intact.
    pub(crate) fn can_vote(&self) -> bool {
        self.is_member() && self.disk_ok() && self.is_whole()
    }

    /// Whether the log is undamaged, or peers can supply the damaged entries.
    pub(crate) fn is_whole(&self) -> bool {
        self.acceptor.damaged().is_none() && !self.leaves_the_lead
    }

    /// Switches to the voters of `membership`.
    pub(crate) fn set_membership(&mut self, membership: Membership) {
        self.quorum = Quorum::of(&membership);
        self.peers = others(&membership, self.node);
        self.trips.keep(&self.peers);
        for member in &membership.members {
            self.learners.forget(*member);
        }
        self.membership = membership;
    }

    pub(crate) fn pop_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn output(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let message = Message {
            epoch: self.epoch(),
            body,
        };
        self.outputs.push_back(Output::Send { to, message });
    }

    pub(crate) fn send_to_all(&mut self, body: &Body) {
        for index in 0..self.peers.len() {
            self.send(self.peers[index], body.clone());
        }
    }

    /// Returns how long to wait for a quorum, in microseconds.
    pub(crate) fn patience(&self) -> u64 {
        self.trips.patience(&self.timing)
    }

    /// Returns how long to wait for an answer from `node`, in microseconds.
    pub(crate) fn patience_with(&self, node: NodeId) -> u64 {
        self.trips.patience_with(&self.timing, self.now, node)
    }

    pub(crate) fn ping(&mut self) {
        (self.pinged, self.wants_ping) = (self.now, false);
        for node in Vec::from_iter(self.measured()) {
            self.send(node, Body::Ping(Ping { round: self.now.0 }));
        }
    }

    pub(crate) fn ping_answered(&mut self, from: NodeId, pong: Pong) {
        if self.measured().any(|node| node == from) {
            let needed = self.quorum.peers_needed();
            self.trips
                .answered(&self.timing, self.now, (from, pong), needed);
        }
    }

    /// Returns the nodes to ping: the peers, and also the seeds while this node is not a member.
    fn measured(&self) -> impl Iterator<Item = NodeId> {
        let is_extra = |seed: &&NodeId| !self.is_member() && !self.peers.contains(seed);
        self.peers
            .iter()
            .chain(self.seeds.iter().filter(is_extra))
            .copied()
    }

    /// Sends a message once the current in-memory state is durable.
    pub(crate) fn send_when_durable(&mut self, to: NodeId, body: Body) {
        if let Some((to, body)) = self.acceptor.hold((to, body)) {
            self.send(to, body);
        }
    }

    pub(crate) fn answer(&mut self, to: NodeId, answer: Answer) {
        if let Some(accepted) = answer.now {
            self.send(to, Body::Accepted(accepted));
        }
        if let Some(accepted) = answer.durable {
            self.send_when_durable(to, Body::Accepted(accepted));
        }
    }

    /// Hands newly decided entries to the driver.
    pub(crate) fn apply_decided(&mut self) {
        let mut decided = self.acceptor.take_decided();
        while decided.len() > APPLY_ENTRIES_MAX {
            let rest = decided.split_off(APPLY_ENTRIES_MAX);
            self.output(Output::Apply(std::mem::replace(&mut decided, rest)));
        }
        if !decided.is_empty() {
            self.output(Output::Apply(decided));
        }
    }

    /// Reports the role to the driver if it has changed.
    pub(crate) fn announce(&mut self, role: Role) {
        if self.announced != role {
            self.announced = role;
            self.output(Output::RoleChanged(role));
        }
    }

    pub(crate) fn disk_ok(&self) -> bool {
        self.acceptor.durable().write_micros(self.now) <= self.timing.disk_timeout_micros
    }
}

fn others(membership: &Membership, node: NodeId) -> Vec<NodeId> {
    let mut others = membership.members.clone();
    others.retain(|member| *member != node);
    others
}
