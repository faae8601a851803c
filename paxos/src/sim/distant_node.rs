//! The last phase of some runs: one follower is distant, and the leader's links become congested.
//!
//! The leadership does not move back by itself, so the congestion must not give it to the distant
//! node. Only an election by timeout may do that, or the lasting silence of all near followers.

use crate::limits::{FASTER_FACTOR, MEASURED_TIMEOUTS};
use crate::sim::cluster::Cluster;
use crate::sim::coverage::Check;
use crate::sim::degradation::Degradation;
use crate::sim::invariants::Violation;
use crate::sim::slow::{SECOND, Slowness};
use crate::sim::slow_node::{FAST, noticed_at};

/// The round trip to the distant node, in microseconds.
const DISTANCE: u64 = 80_000;

impl Cluster {
    pub(super) fn run_distant_node(&mut self) -> Result<(), Violation> {
        self.use_defaults();
        let leader = self.stay_healthy()?;
        let spare = self.spare_members();
        if spare == 0 {
            return Ok(());
        }
        let followers = Vec::from_iter(self.members().into_iter().filter(|node| *node != leader));
        let distant = self.dice.pick(&followers);
        self.slowness = Slowness::with_distant(distant, DISTANCE / 2, self.nodes.len());
        self.story
            .landmark(self.now, || format!("node index {distant} is distant"));
        self.stay_healthy()?;
        self.demand_decisions_within(FAST, Check::FastMajority)?;

        let by_timeout = self.elections_by_timeout();
        let slow = Degradation::draw_congestion(&mut self.dice, self.now, leader);
        let allowed = self.degrade(slow) + 1;
        let is_brief = self.dice.chance(0.5);
        let near = self.dice.pick(&followers);
        if near != distant && self.dice.chance(0.5) {
            self.silence_near_follower(slow, near, is_brief)?;
            if !is_brief && spare == 1 {
                // The distant node was the only possible successor.
                return Ok(());
            }
        } else if is_brief {
            let lasts = self.dice.between(SECOND, 5 * SECOND);
            self.serve_until(slow.complete_at() + lasts)?;
        } else {
            self.serve_until(noticed_at(slow))?;
            if slow.delay > FASTER_FACTOR * (DISTANCE + FAST / 2) {
                self.demand_decisions_within(DISTANCE + FAST, Check::FastMajority)?;
            }
        }
        self.degradation = None;
        self.serve_until(self.now + 3 * SECOND)?;
        if self.elections_by_timeout() > by_timeout {
            return Ok(());
        }
        self.demand_decisions_within(FAST, Check::FastAsBefore)?;
        self.limit_hand_overs(Check::NoNeedlessHandOver, allowed)
    }

    /// Cuts the link between the congested leader and `near`. If the cut lasts, the leader must
    /// still hand over.
    fn silence_near_follower(
        &mut self,
        slow: Degradation,
        near: usize,
        is_brief: bool,
    ) -> Result<(), Violation> {
        let slow = slow.sudden();
        self.degradation = Some(slow);
        let end = match is_brief {
            true => self.now + self.dice.between(SECOND, 5 * SECOND),
            false => noticed_at(slow) + self.plan.timing.timeouts(MEASURED_TIMEOUTS),
        };
        self.story
            .landmark(self.now, || format!("node index {near} is silent"));
        let links = [(slow.node, near), (near, slow.node)];
        for (from, to) in links {
            self.network.sever(from, to, true);
        }
        self.serve_until(end)?;
        if !is_brief && slow.delay > FASTER_FACTOR * (DISTANCE + FAST / 2) {
            self.demand_decisions_within(DISTANCE + FAST, Check::FastMajority)?;
        }
        for (from, to) in links {
            self.network.sever(from, to, false);
        }
        Ok(())
    }
}
