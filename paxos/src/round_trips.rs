//! Measures round trips with pings, so that the waits of a slow cell can follow its delays.
//!
//! A ping carries its send time, which the answer repeats. The *quorum's round trip* is the time
//! until enough peers have answered a ping. It is *late* if it exceeds half the leader timeout, and
//! a replica then waits twice that round trip instead of the timeout. Silence measures nothing.
//!
//! After an outage, all queued pings are answered at once, the oldest first:
//!
//! ```text
//! sent at      0.0  0.5  1.0     2.0  2.5  3.0
//! answered at  1.1  1.1  1.1     3.1  3.1  3.1
//! round trip   1.1  0.6  0.1     1.1  0.6  0.1
//! ```
//!
//! At 1.1 s only the latest round trip counts, so one outage does not slow the next failover. But
//! the ping at 2.0 s was sent after a late answer, and is late again: the delay recurs, as with a
//! node that runs only in turns. Such a round trip counts for 8 s, despite faster ones after it.
//!
//! No promise, vote or confirm depends on these times.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use crate::interface::{PeerAnswer, Timing};
use crate::limits::{DISTANCE_STEP_MICROS, LATE_TRIPS_MAX, MEASURED_TIMEOUTS};
use crate::message::Pong;
use crate::types::{NodeId, Time};

/// A replica's measurements. All durations are in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RoundTrips {
    peers: BTreeMap<NodeId, Peer>,
    /// The newest ping that a quorum has answered.
    latest: Option<Trip>,
    slow: Option<SlowPeriod>,
    /// The last request of a catch-up that was answered after its timeout.
    late_request: Option<Trip>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Trip {
    sent: Time,
    micros: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Peer {
    latest: Trip,
    pong: Pong,
    /// The round trip without hiccups: it falls at once, and at most doubles with each answer.
    usual_micros: u64,
    /// The round trip without congestion: it falls at once, and rises by at most 1 ms with each
    /// answer that is not late. So a peer that has moved gets its new place, but a congestion keeps
    /// the peers' order, even if some of them are silent.
    distance_micros: u64,
}

/// A period in which the quorum's answers keep being late.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SlowPeriod {
    /// When the first late answer arrived.
    began: Time,
    last_late: Trip,
    /// The late round trips of pings sent since `began`, without any that a newer one exceeds. So
    /// the first is the oldest and the longest.
    recurring: VecDeque<Trip>,
}

impl Trip {
    fn is_recent(self, timing: &Timing, now: Time) -> bool {
        now.micros_since(self.sent) <= timing.timeouts(MEASURED_TIMEOUTS)
    }
}

impl RoundTrips {
    /// Records an answer. `needed` is the number of peers that complete a quorum.
    pub(crate) fn answered(
        &mut self,
        timing: &Timing,
        now: Time,
        (from, pong): (NodeId, Pong),
        needed: usize,
    ) {
        let trip = |sent| Trip {
            sent,
            micros: now.micros_since(sent),
        };
        let (latest, known) = (trip(Time(pong.round)), self.peers.get(&from));
        if latest.sent > now || known.is_some_and(|known| known.latest.sent >= latest.sent) {
            return;
        }
        let most = known.map_or(u64::MAX, |known| {
            known.usual_micros.max(1).saturating_mul(2)
        });
        let step = match timing.is_late(latest.micros) {
            true => 0,
            false => DISTANCE_STEP_MICROS,
        };
        let farthest = known.map_or(u64::MAX, |it| it.distance_micros.saturating_add(step));
        let peer = Peer {
            latest,
            pong,
            usual_micros: latest.micros.min(most),
            distance_micros: latest.micros.min(farthest),
        };
        self.peers.insert(from, peer);
        let answered = || self.peers.values().map(|peer| peer.latest.sent);
        let has_quorum = |sent: &Time| answered().filter(|it| it >= sent).count() >= needed;
        if let Some(sent) = answered().filter(has_quorum).max()
            && self.latest.is_none_or(|latest| latest.sent < sent)
        {
            self.quorum_answered(timing, now, trip(sent));
        }
    }

    /// Records an answer that a catch-up had stopped waiting for. Pings can miss that delay, for
    /// example if the peer's disk is slow to read.
    pub(crate) fn answered_too_late(&mut self, sent: Time, now: Time) {
        let micros = now.micros_since(sent);
        self.late_request = Some(Trip { sent, micros });
    }

    /// Forgets the late round trips that are too old to count.
    pub(crate) fn pass_time(&mut self, timing: &Timing, now: Time) {
        self.slow
            .take_if(|slow| !slow.last_late.is_recent(timing, now));
        if let Some(slow) = &mut self.slow {
            slow.recurring.retain(|trip| trip.is_recent(timing, now));
        }
    }

    /// Forgets all nodes but `peers`.
    pub(crate) fn keep(&mut self, peers: &[NodeId]) {
        self.peers.retain(|node, _| peers.contains(node));
    }

    /// Whether the quorum has answered late recently.
    pub(crate) fn is_slow(&self) -> bool {
        self.slow.is_some()
    }

    /// Returns the round trip of the newest ping that a quorum has answered.
    pub(crate) fn latest_micros(&self) -> Option<u64> {
        self.latest.map(|trip| trip.micros)
    }

    /// Returns how long to wait for a quorum.
    pub(crate) fn patience(&self, timing: &Timing) -> u64 {
        let longest = self.slow.as_ref().and_then(|slow| {
            let trips = slow.recurring.front().into_iter().chain(&self.latest);
            trips.map(|trip| trip.micros).max()
        });
        patience_for(timing, longest.unwrap_or(0))
    }

    /// Returns how long a catch-up waits for one node, which may be slower than the quorum.
    pub(crate) fn patience_with(&self, timing: &Timing, now: Time, node: NodeId) -> u64 {
        let own = self.peers.get(&node).map(|peer| peer.latest);
        let trips = own.into_iter().chain(self.late_request);
        let recent = trips.filter(|trip| trip.is_recent(timing, now));
        let longest = recent.map(|trip| trip.micros).max();
        patience_for(timing, longest.unwrap_or(0)).max(self.patience(timing))
    }

    /// Returns a node's usual round trip, if it has ever answered.
    pub(crate) fn usual(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node).map(|peer| peer.usual_micros)
    }

    /// Returns a node's round trip without congestion, if it has ever answered.
    pub(crate) fn distance(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node).map(|peer| peer.distance_micros)
    }

    /// Returns whether a node has answered a ping of the last 8 s.
    pub(crate) fn has_answered(&self, timing: &Timing, now: Time, node: NodeId) -> bool {
        let peer = self.peers.get(&node);
        peer.is_some_and(|peer| peer.latest.is_recent(timing, now))
    }

    pub(crate) fn last_answer(&self, node: NodeId) -> Option<PeerAnswer> {
        self.peers.get(&node).map(|peer| PeerAnswer {
            at: peer.latest.sent.plus_micros(peer.latest.micros),
            round_trip_micros: peer.latest.micros,
            happy: peer.pong.happy,
            can_vote: peer.pong.can_vote,
        })
    }

    fn quorum_answered(&mut self, timing: &Timing, now: Time, trip: Trip) {
        self.latest = Some(trip);
        if !timing.is_late(trip.micros) {
            return;
        }
        let slow = self.slow.get_or_insert(SlowPeriod {
            began: now,
            last_late: trip,
            recurring: VecDeque::new(),
        });
        slow.last_late = trip;
        slow.recurring.retain(|older| older.micros > trip.micros);
        if trip.sent >= slow.began && slow.recurring.len() < LATE_TRIPS_MAX {
            slow.recurring.push_back(trip);
        }
    }
}

fn patience_for(timing: &Timing, round_trip: u64) -> u64 {
    let most = timing.longest_patience();
    round_trip
        .saturating_mul(2)
        .clamp(timing.leader_timeout_micros, most)
}
