//! Compares a leader's writes with its followers' writes of the same entries.
//!
//! One proposal at a time is the sample. The followers' time for it runs from the proposal until
//! enough of them for both quorums have stored it, and so includes a round trip.

use std::cmp::Reverse;

use crate::core::Core;
use crate::leader::Leader;
use crate::limits::{FASTER_FACTOR, SLOW_DISK_TIMEOUTS, SLOW_WRITES_MIN};
use crate::message::Slowness;
use crate::types::{NodeId, Slot, Time};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DiskMonitor {
    sample: Option<Sample>,
    late: Option<LateWrites>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Sample {
    slot: Slot,
    proposed: Time,
    /// The followers' time in microseconds, and the fastest follower.
    stored: Option<(u64, NodeId)>,
}

/// The sums over consecutive samples that the leader wrote late. Sums are compared, so that one
/// hiccup of a follower does not keep a slow leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LateWrites {
    since: Time,
    count: u64,
    own_micros: u64,
    followers_micros: u64,
}

impl DiskMonitor {
    pub(crate) fn on_proposed(&mut self, now: Time, slot: Slot) {
        self.sample.get_or_insert(Sample {
            slot,
            proposed: now,
            stored: None,
        });
    }

    pub(crate) fn on_accepted(&mut self, core: &Core, leader: &Leader) {
        let Some(sample) = self.sample.as_mut().filter(|it| it.stored.is_none()) else {
            return;
        };
        let slot = sample.slot;
        let stored = || {
            let followers = leader.live_followers(core);
            followers.filter(move |(_, it)| it.persisted >= slot)
        };
        if stored().count() > core.quorum.peers_needed() {
            let fastest = stored().min_by_key(|(_, it)| (Reverse(it.persisted), it.persisted_at));
            let micros = core.now.micros_since(sample.proposed);
            sample.stored = fastest.map(|(node, _)| (micros, node));
        }
    }

    /// Records a write of the leader, with its duration if it was late. Returns the follower that
    /// should take over, if any.
    pub(super) fn on_persisted(
        &mut self,
        core: &Core,
        leader: &Leader,
        late_micros: Option<u64>,
    ) -> Option<(NodeId, Slowness)> {
        let durable = core.acceptor.durable().end_under(leader.ballot());
        let sample = self.sample.take_if(|sample| Some(sample.slot) <= durable);
        let Some(own) = late_micros else {
            self.late = None;
            return None;
        };
        let sample = sample?;
        let late = self.late.get_or_insert(LateWrites {
            since: sample.proposed,
            count: 0,
            own_micros: 0,
            followers_micros: 0,
        });
        late.count += 1;
        late.own_micros += own;
        late.followers_micros += sample.stored.map_or(own, |(micros, _)| micros);
        let enough = core.timing.timeouts(SLOW_DISK_TIMEOUTS);
        let late = self.late.take_if(|late| {
            late.count >= SLOW_WRITES_MIN && core.now.micros_since(late.since) >= enough
        })?;
        let (_, follower) = sample.stored?;
        let cause = Slowness::Disk {
            write_micros: late.own_micros / late.count,
            followers_micros: late.followers_micros / late.count,
        };
        (late.followers_micros < late.own_micros / FASTER_FACTOR).then_some((follower, cause))
    }
}
