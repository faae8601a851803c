//! Choosing the successor of a leader that stops or has ended.

use lockd_protocol::NodeId;
use paxos::{Input, PeerStatus, Time};

use super::{Core, DOUBT_MICROS};
use crate::limits::SPARE_ENTRIES_MAX;

impl Core {
    /// If this node leads and is about to stop: the reachable node that can lead soonest in its
    /// place.
    #[must_use]
    pub fn successor(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let successor = self.replica.successor(|node| is_reachable(NodeId(node.0)));
        successor.map(|node| NodeId(node.0))
    }

    /// Whether the cell would stand still without this leader until one more node has caught up,
    /// which may just have been started again.
    #[must_use]
    pub fn is_indispensable(&self) -> bool {
        let status = self.replica.status();
        let keeps_up = |peer: &&PeerStatus| {
            let lacks = status.decided.0.saturating_sub(peer.persisted.0);
            let is_spare = peer.persisted.next() == peer.next && lacks <= SPARE_ENTRIES_MAX;
            peer.synced && (lacks == 0 || is_spare) && peer.silent_micros <= DOUBT_MICROS
        };
        let others = status.peers.iter().filter(keeps_up).count();
        let quorums = status.membership.quorums;
        let quorum = usize::from(quorums.accept.max(quorums.prepare));
        others + 1 == quorum && status.peers.len() >= quorum
    }

    /// The leader `from` stops and wants this node in its place.
    pub fn take_over(&mut self, now: Time, from: NodeId) {
        let from = paxos::NodeId(from.0);
        self.replica.handle(now, Input::TakeOver { from });
    }

    /// The process of this peer has ended, as its machine says.
    pub fn peer_ended(&mut self, now: Time, peer: NodeId) {
        let peer = paxos::NodeId(peer.0);
        self.replica.handle(now, Input::PeerEnded(peer));
    }
}
