//! Notices that a leader alone is slow, and asks a follower to take over.
//!
//! A round trip or a write is *late* if it exceeds half the leader timeout. The times below are the
//! defaults.
//!
//! - **Link.** The leader cannot see the links between its followers. So after a second of late
//!   round trips it asks the nearest ones in turn, and each compares for itself (`comparison.rs`).
//! - **Disk.** The leader sees how fast its followers store the same entries (`disk.rs`), so that
//!   request is unconditional.
//!
//! The leader awaits no reply, and leads until it sees a higher ballot. An overloaded leader looks
//! slow too, and the load follows the leadership. So a leader that has replaced a slow one asks
//! nobody during a *probation* of 30 s. If it would ask, it warns and restarts the probation.
//!
//! A request can only start a campaign, which is safe at any time.

pub(crate) mod comparison;
mod disk;

use crate::core::Core;
use crate::interface::Output;
use crate::leader::Leader;
use crate::limits::{PROBATION_TIMEOUTS, PROBATION_WARNING_TIMEOUTS, SLOW_LINK_TIMEOUTS};
use crate::message::{Body, Slowness, TakeOver};
use crate::types::{NodeId, Time};
use disk::DiskMonitor;

/// A leader's measurements of itself, during one leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Monitor {
    /// When the probation last began, if this leader has replaced a slow one.
    probation: Option<Time>,
    /// When this leader last warned that it is slow during its probation.
    warned: Option<Time>,
    /// Present while all of the quorum's answers are late.
    slow_link: Option<SlowLink>,
    pub(crate) disk: DiskMonitor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SlowLink {
    next_request: Time,
    last_asked: Option<NodeId>,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Monitor {
    pub(crate) fn new(now: Time, replaces_slow_leader: bool) -> Monitor {
        Monitor {
            probation: replaces_slow_leader.then_some(now),
            ..Monitor::default()
        }
    }

    /// Judges the quorum's latest round trip, after a peer has answered a ping.
    pub(crate) fn on_pong(&mut self, core: &mut Core, leader: &Leader) {
        let round_trip_micros = core.trips.latest_micros().unwrap_or(0);
        if !core.timing.is_late(round_trip_micros) {
            self.slow_link = None;
            return;
        }
        let interval = core.timing.timeouts(SLOW_LINK_TIMEOUTS);
        let link = self.slow_link.get_or_insert(SlowLink {
            next_request: core.now.plus_micros(interval),
            last_asked: None,
        });
        if core.now < link.next_request {
            return;
        }
        let nearest = Monitor::nearest_followers(core, leader);
        let next = nearest.iter().find(|node| Some(**node) > link.last_asked);
        let Some(&follower) = next.or(nearest.first()) else {
            return;
        };
        link.next_request = core.now.plus_micros(interval);
        let cause = Slowness::Link { round_trip_micros };
        if self.must_stay(core, cause) {
            return;
        }
        if let Some(link) = &mut self.slow_link
            && link.last_asked.replace(follower).is_none()
        {
            core.output(Output::AskedToTakeOver(cause));
        }
        Monitor::ask(core, leader, follower, cause);
    }

    /// Judges a write of the leader that took `micros`.
    pub(crate) fn on_persisted(&mut self, core: &mut Core, leader: &Leader, micros: u64) {
        let late = core.timing.is_late(micros).then_some(micros);
        if let Some((follower, cause)) = self.disk.on_persisted(core, leader, late)
            && !self.must_stay(core, cause)
        {
            core.output(Output::AskedToTakeOver(cause));
            Monitor::ask(core, leader, follower, cause);
        }
    }

    /// Returns the followers that may replace a leader with a slow link, in the order of their IDs.
    ///
    /// These are the live ones among the nearest `members - quorum`, of which every quorum without
    /// the leader contains one. A distant follower would keep the leadership after the congestion,
    /// so it is asked only if none of the nearest has answered for 8 s.
    fn nearest_followers(core: &Core, leader: &Leader) -> Vec<NodeId> {
        let mut peers = core.peers.clone();
        peers.sort_by_key(|node| core.trips.distance(*node).unwrap_or(u64::MAX));
        peers.truncate(core.quorum.spare().max(1));
        let has_answered = |node: &NodeId| core.trips.has_answered(&core.timing, core.now, *node);
        let is_cut_off = !peers.iter().any(has_answered);
        let live = leader.live_followers(core).map(|(node, _)| node);
        Vec::from_iter(live.filter(|node| is_cut_off || peers.contains(node)))
    }

    /// Returns whether the probation forbids a hand-over. If so, restarts the probation, and warns.
    fn must_stay(&mut self, core: &mut Core, cause: Slowness) -> bool {
        let is_within = |time: Option<Time>, timeouts| {
            time.is_some_and(|it| core.now.micros_since(it) < core.timing.timeouts(timeouts))
        };
        if !is_within(self.probation, PROBATION_TIMEOUTS) {
            return false;
        }
        self.probation = Some(core.now);
        if !is_within(self.warned, PROBATION_WARNING_TIMEOUTS) {
            self.warned = Some(core.now);
            core.output(Output::SlowDuringProbation(cause));
        }
        true
    }

    fn ask(core: &mut Core, leader: &Leader, follower: NodeId, cause: Slowness) {
        let ballot = leader.ballot();
        let request = Body::TakeOver(TakeOver { ballot, cause });
        core.send(follower, request);
    }
}
