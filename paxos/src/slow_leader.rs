//! Notices that a leader alone is slow, and asks a follower to take over.
//!
//! A round trip or a write is *late* if it exceeds half the leader timeout. The times below are the
//! defaults.
//!
//! - **Link.** The leader cannot see the links between its followers. So after a second of late
//!   round trips it asks them in turn, and each compares for itself (`comparison.rs`).
//! - **Disk.** The leader sees how fast its followers store the same entries (`disk.rs`), so that
//!   request is unconditional.
//!
//! The leader awaits no reply, and leads until it sees a higher ballot. An overloaded leader looks
//! slow too, and the load follows the leadership. So a leader that has replaced a slow one asks
//! nobody until it has been fast for 30 s.
//!
//! A request can only start a campaign, which is safe at any time.

pub(crate) mod comparison;
mod disk;

use crate::core::Core;
use crate::interface::Output;
use crate::leader::Leader;
use crate::limits::{PROBATION_TIMEOUTS, SLOW_LINK_TIMEOUTS};
use crate::message::{Body, Slowness, TakeOver};
use crate::types::{NodeId, Time};
use disk::DiskMonitor;

/// A leader's measurements of itself, during one leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Monitor {
    /// Since when this leader has been fast, while it has yet to prove that.
    probation: Option<Time>,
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
        if !self.counts_as_late(core, round_trip_micros) {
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
        let followers = || leader.live_followers(core).map(|(node, _)| node);
        let next = followers().find(|node| Some(*node) > link.last_asked);
        let Some(follower) = next.or_else(|| followers().next()) else {
            return;
        };
        link.next_request = core.now.plus_micros(interval);
        let cause = Slowness::Link { round_trip_micros };
        if link.last_asked.replace(follower).is_none() {
            core.output(Output::AskedToTakeOver(cause));
        }
        Monitor::ask(core, leader, follower, cause);
    }

    /// Judges a write of the leader that took `micros`.
    pub(crate) fn on_persisted(&mut self, core: &mut Core, leader: &Leader, micros: u64) {
        let late = self.counts_as_late(core, micros).then_some(micros);
        if let Some((follower, cause)) = self.disk.on_persisted(core, leader, late) {
            core.output(Output::AskedToTakeOver(cause));
            Monitor::ask(core, leader, follower, cause);
        }
    }

    /// Returns whether a measurement is a reason to hand over. During the probation, a late one
    /// restarts the probation instead.
    fn counts_as_late(&mut self, core: &Core, micros: u64) -> bool {
        let is_late = core.timing.is_late(micros);
        let enough = core.timing.timeouts(PROBATION_TIMEOUTS);
        self.probation = self
            .probation
            .map(|since| if is_late { core.now } else { since })
            .filter(|since| core.now.micros_since(*since) < enough);
        is_late && self.probation.is_none()
    }

    fn ask(core: &mut Core, leader: &Leader, follower: NodeId, cause: Slowness) {
        let ballot = leader.ballot();
        let request = Body::TakeOver(TakeOver { ballot, cause });
        core.send(follower, request);
    }
}
