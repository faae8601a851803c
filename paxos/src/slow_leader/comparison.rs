//! A follower's test of whether it would be a much faster leader than its present one.
//!
//! The follower pings all peers in each round. It is faster if the leader answers no ping in time,
//! while other voters that complete both quorums answer all of them four times sooner:
//!
//! ```text
//! ping sent at (ms)       0   100   200   300   400
//! the leader takes      350   360     -     -     -    shortest: 350
//! the other follower      1     1    40     1     1    longest:   40, so this node campaigns
//! ```
//!
//! The test lasts a leader timeout, or the leader's round trip if that is longer. When a delay of
//! the whole cell ends, the leader's busy links need that long to empty their queues, while the
//! idle links between followers are fast at once.

use std::collections::BTreeMap;

use crate::core::Core;
use crate::limits::FASTER_FACTOR;
use crate::message::{Pong, TakeOver};
use crate::types::{NodeId, Time};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Comparison {
    pub(crate) request: TakeOver,
    pub(crate) ends: Time,
    began: Time,
    peers: BTreeMap<NodeId, Answers>,
}

/// One peer's answers to the pings of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Answers {
    /// When the oldest unanswered ping was due. An answer also counts for all earlier pings.
    awaited: Time,
    shortest_micros: u64,
    longest_micros: u64,
    can_vote: bool,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Comparison {
    /// Sends the first ping. `round_trip_micros` is the leader's own measurement.
    pub(crate) fn begin(core: &mut Core, request: TakeOver, round_trip_micros: u64) -> Comparison {
        let timing = core.timing;
        let lasts =
            round_trip_micros.clamp(timing.leader_timeout_micros, timing.longest_patience());
        core.ping();
        Comparison {
            request,
            ends: core.now.plus_micros(lasts),
            began: core.now,
            peers: BTreeMap::new(),
        }
    }

    pub(crate) fn on_pong(&mut self, core: &Core, from: NodeId, pong: Pong) {
        let sent = Time(pong.round);
        if !(self.began..=core.now).contains(&sent) {
            return;
        }
        let peer = self.peers.entry(from).or_insert(Answers {
            awaited: self.began,
            shortest_micros: u64::MAX,
            longest_micros: 0,
            can_vote: true,
        });
        peer.shortest_micros = peer.shortest_micros.min(core.now.micros_since(sent));
        peer.longest_micros = peer.longest_until(core.now);
        peer.awaited = peer.awaited.max(sent.plus_micros(core.timing.round_micros));
        peer.can_vote &= pong.can_vote;
    }

    /// Returns whether this node should campaign. An unanswered ping counts with its age.
    pub(crate) fn is_faster(&self, core: &Core, last_write_micros: u64) -> bool {
        let leader = self.request.ballot.node;
        let answered = self.peers.get(&leader).map(|it| it.shortest_micros);
        let leader_micros = answered.unwrap_or(self.ends.micros_since(self.began));
        let fast = leader_micros / FASTER_FACTOR;
        let voters = self.peers.iter().filter(|(node, peer)| {
            **node != leader && peer.can_vote && peer.longest_until(core.now) < fast
        });
        let has_quorum = voters.count() >= core.quorum.peers_needed();
        let write = last_write_micros.max(core.acceptor.durable().write_micros(core.now));
        let has_fast_disk = write < fast || !core.timing.is_late(write);
        core.timing.is_late(leader_micros) && has_quorum && has_fast_disk
    }
}

impl Answers {
    fn longest_until(self, now: Time) -> u64 {
        self.longest_micros.max(now.micros_since(self.awaited))
    }
}
