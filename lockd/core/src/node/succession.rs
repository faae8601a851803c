//! Chooses the successor of a leader that is shutting down or has died.
//!
//! Neither case has to wait for the election timeout. A leader that is told to stop asks the
//! nearest up-to-date follower to campaign at once. And after 0.1 s without a message from its
//! leader, a follower asks the leader's machine whether the port is still open, which detects a
//! process that has died.
//!
//! The replica itself replaces a slow leader; this file only logs that.

use std::time::Duration;

use lockd_protocol::NodeId;
use paxos::message::{Slowness, TakeOver};
use paxos::{Input, PeerStatus, Time};

use super::{Core, DOUBT_MICROS};
use crate::limits::SPARE_ENTRIES_MAX;

impl Core {
    /// Returns the nearest node that is up to date, for a leader that is about to stop.
    #[must_use]
    pub fn successor(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let successor = self.replica.successor(|node| is_reachable(NodeId(node.0)));
        successor.map(|node| NodeId(node.0))
    }

    /// Returns how long this node now waits for a quorum, which is longer in a slow cell.
    #[must_use]
    pub fn patience(&self) -> Duration {
        Duration::from_micros(self.replica.patience_micros())
    }

    /// Whether the cell would lose its quorum without this leader until one more node, perhaps just
    /// restarted, has caught up.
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

    /// Handles the request of the stopping leader `from` that this node take over.
    pub fn take_over(&mut self, now: Time, from: NodeId) {
        let from = paxos::NodeId(from.0);
        self.replica.handle(now, Input::TakeOver { from });
    }

    /// Reports that a probe of the peer's machine found its process gone.
    pub fn peer_ended(&mut self, now: Time, peer: NodeId) {
        let peer = paxos::NodeId(peer.0);
        self.replica.handle(now, Input::PeerEnded(peer));
    }
}

/// Logs why this leader asks for a successor.
pub(super) fn log_request(cause: Slowness) {
    match cause {
        Slowness::Link { round_trip_micros } => tracing::warn!(
            round_trip_ms = round_trip_micros / 1000,
            "this leader's round trips to its followers are slow, so it asks the nearest of them \
             to take over if they are faster; check the network and the load of this machine"
        ),
        Slowness::Disk {
            write_micros,
            followers_micros,
        } => tracing::warn!(
            write_ms = write_micros / 1000,
            followers_ms = followers_micros / 1000,
            "this leader's disk is much slower than its followers' disks, so it asks a follower to \
             take over; check this machine's disk"
        ),
    }
}

/// Logs that this leader is slow, but may not ask for a successor.
pub(super) fn log_probation(cause: Slowness) {
    let (part, delay_ms) = describe(cause);
    tracing::warn!(
        delay_ms,
        "this leader's {part} are slow, but it does not hand over, because it has replaced a slow \
         leader and an overload would follow the leadership; if the cell is overloaded, reduce the \
         load; otherwise check with `lockd status` that all nodes run, and then restart this node \
         to move the leadership"
    );
}

/// Logs why this follower campaigns although it has a leader.
pub(super) fn log_take_over(request: TakeOver) {
    let (part, delay_ms) = describe(request.cause);
    tracing::warn!(
        leader = request.ballot.node.0,
        delay_ms,
        "this node takes over, because the leader's {part} are much slower than its own; check \
         that leader's machine"
    );
}

/// Returns the name of the slow operations, and their duration in milliseconds.
fn describe(cause: Slowness) -> (&'static str, u64) {
    match cause {
        Slowness::Link { round_trip_micros } => ("round trips", round_trip_micros / 1000),
        Slowness::Disk { write_micros, .. } => ("disk writes", write_micros / 1000),
    }
}
