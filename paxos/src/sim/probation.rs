//! The last phase of some runs: the successor of a slow leader is delayed during its probation.
//!
//! If it is slow, it must stay, and warn once a minute. If only single writes are late, it must
//! not warn, and its probation must end.

use crate::sim::cluster::Cluster;
use crate::sim::coverage::{Branch, Check};
use crate::sim::degradation::Degradation;
use crate::sim::invariants::Violation;
use crate::sim::slow::SECOND;
use crate::sim::slow_node::noticed_at;

impl Cluster {
    pub(super) fn run_probation(&mut self, leader: usize) -> Result<(), Violation> {
        // Only a handover puts the successor on probation. So slow down the leader's disk, because
        // a slow network could cause an election instead.
        self.demand_fast_decisions(Degradation::late_writes(self.now, leader), 1)?;
        let successor = self.demand_leader()?;
        match self.dice.below(3) {
            0 => self.demand_warnings(Degradation::late_writes(self.now, successor)),
            1 => {
                let slow = Degradation::draw_congestion(&mut self.dice, self.now, successor);
                self.demand_warnings(slow.sudden())
            }
            _ => self.delay_single_writes(successor),
        }
    }

    fn demand_warnings(&mut self, slow: Degradation) -> Result<(), Violation> {
        let (allowed, earlier) = (self.degrade(slow), self.warnings());
        self.serve_until(noticed_at(slow))?;
        self.expect_warnings(earlier + 1)?;
        self.serve_until(noticed_at(slow) + 70 * SECOND)?;
        self.expect_warnings(earlier + 2)?;
        self.limit_hand_overs(Check::NoRotation, allowed)
    }

    fn delay_single_writes(&mut self, successor: usize) -> Result<(), Violation> {
        let earlier = self.warnings();
        for _ in 0..3 {
            self.degrade(Degradation::late_writes(self.now, successor));
            self.run_for(1)?;
            self.decides_within(SECOND)?;
            self.degradation = None;
            self.serve_until(self.now + 20 * SECOND)?;
        }
        self.expect_warnings(earlier)?;
        let slow = Degradation::draw(&mut self.dice, self.now, successor);
        self.demand_fast_decisions(slow, 1)
    }

    fn expect_warnings(&mut self, expected: u64) -> Result<(), Violation> {
        if self.warnings() != expected {
            let what = format!("{} warnings instead of {expected}", self.warnings());
            return Err(self.missed(Check::Probation, &what));
        }
        self.invariants.coverage.check(Check::Probation);
        Ok(())
    }

    fn warnings(&self) -> u64 {
        self.report.coverage.taken(Branch::SlowDuringProbation)
    }
}
