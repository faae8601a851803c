//! The last phase of some runs: a part of a healthy cell becomes slow.
//!
//! If that is one node, and the others form a fast quorum, decisions must become fast again. If no
//! node would be a better leader, none may take over. An overload that follows the leadership may
//! not cause two hand-overs in a row.

use crate::limits::PROBATION_TIMEOUTS;
use crate::sim::cluster::Cluster;
use crate::sim::coverage::{Branch, Check};
use crate::sim::degradation::{Degradation, Part};
use crate::sim::invariants::Violation;
use crate::sim::slow::SECOND;

/// Decisions must be fast this long after a delay has reached its full length, in microseconds.
const LINK_REPLACED_WITHIN: u64 = 8 * SECOND;
const DISK_REPLACED_WITHIN: u64 = 20 * SECOND;

/// The longest time for a fast decision, in microseconds.
pub(super) const FAST: u64 = SECOND / 100;

impl Cluster {
    pub(super) fn run_slow_node(&mut self) -> Result<(), Violation> {
        self.use_defaults();
        let leader = self.stay_healthy()?;
        let members = self.members();
        let followers = Vec::from_iter(members.into_iter().filter(|node| *node != leader));
        if followers.is_empty() {
            return Ok(());
        }
        let follower = self.dice.pick(&followers);
        let mut slow = Degradation::draw(&mut self.dice, self.now, leader);
        let spare = self.spare_members();
        match self.dice.below(10) {
            0 => slow.part = Part::LinkTo(follower),
            1 => slow.part = Part::AllLinks,
            2 => slow.part = Part::AllDisks,
            3 => {
                for node in &followers[..spare] {
                    self.crash(*node, u64::MAX)?;
                }
            }
            _ if spare == 0 => {}
            4 => {
                slow.node = follower;
                return self.demand_fast_decisions(slow, 0);
            }
            5 => return self.overload_each_leader(slow),
            6 => return self.run_probation(leader),
            _ => {
                self.demand_fast_decisions(slow, 1)?;
                // The successor must hand over too, once it has been fast for long enough.
                let successor = self.stay_healthy()?;
                let slow = Degradation::draw(&mut self.dice, self.now, successor);
                return self.demand_fast_decisions(slow, 1);
            }
        }
        self.forbid_hand_over(slow)
    }

    /// Runs without delays until any probation of the leader is over, and returns the leader.
    pub(super) fn stay_healthy(&mut self) -> Result<usize, Violation> {
        self.degradation = None;
        self.run_for(self.plan.timing.timeouts(PROBATION_TIMEOUTS) + 5 * SECOND)?;
        self.demand_leader()
    }

    pub(super) fn demand_leader(&self) -> Result<usize, Violation> {
        let leader = self.leader().map(|(node, _)| node);
        leader.ok_or_else(|| self.missed(Check::FastMajority, "no node led"))
    }

    pub(super) fn demand_fast_decisions(
        &mut self,
        slow: Degradation,
        hand_overs_max: u64,
    ) -> Result<(), Violation> {
        let allowed = self.degrade(slow) + hand_overs_max;
        self.serve_until(noticed_at(slow))?;
        self.demand_decisions_within(FAST, Check::FastMajority)?;
        self.limit_hand_overs(Check::NoNeedlessHandOver, allowed)
    }

    pub(super) fn demand_decisions_within(
        &mut self,
        micros: u64,
        check: Check,
    ) -> Result<(), Violation> {
        for _ in 0..20 {
            if !self.decides_within(micros)? {
                return Err(self.missed(check, "a decision was slow"));
            }
            self.run_for(SECOND / 4)?;
        }
        self.invariants.coverage.check(check);
        Ok(())
    }

    /// Proposes a command. Returns whether it is decided in time, and the leader is ready again.
    pub(super) fn decides_within(&mut self, micros: u64) -> Result<bool, Violation> {
        let Some((leader, _)) = self.leader() else {
            return Ok(false);
        };
        self.propose_at(leader, 1)?;
        self.run_until(self.now + micros, |cluster| {
            let replica = cluster.nodes[leader].replica.as_ref();
            replica.is_some_and(|it| it.idle_for_proposals() && !it.has_undecided())
        })
    }

    /// Runs through a delay of random length, and through its sudden end.
    fn forbid_hand_over(&mut self, slow: Degradation) -> Result<(), Violation> {
        let allowed = self.degrade(slow);
        let lasts = self.dice.between(SECOND, DISK_REPLACED_WITHIN);
        self.serve_until(slow.complete_at() + lasts)?;
        self.degradation = None;
        self.serve_until(self.now + LINK_REPLACED_WITHIN)?;
        self.limit_hand_overs(Check::NoNeedlessHandOver, allowed)
    }

    /// Moves the delay to each new leader, for longer than a probation. A long delay also causes
    /// elections by timeout. Their winners know of no earlier hand-over, so each may ask once.
    fn overload_each_leader(&mut self, mut slow: Degradation) -> Result<(), Violation> {
        let allowed = self.degrade(slow) + 1;
        let earlier = self.elections_by_timeout();
        for _ in 0..60 {
            self.serve_until(self.now + SECOND)?;
            slow.node = self.leader().map_or(slow.node, |(node, _)| node);
            self.degradation = Some(slow);
        }
        let by_timeout = self.elections_by_timeout() - earlier;
        self.limit_hand_overs(Check::NoRotation, allowed + by_timeout)
    }

    /// Begins a delay, and returns the number of hand-overs before it.
    pub(super) fn degrade(&mut self, slow: Degradation) -> u64 {
        self.story.landmark(self.now, || format!("{slow:?}"));
        self.degradation = Some(slow);
        self.hand_overs()
    }

    pub(super) fn serve_until(&mut self, end: u64) -> Result<(), Violation> {
        while self.now < end {
            self.slow_step()?;
        }
        Ok(())
    }

    pub(super) fn limit_hand_overs(&mut self, check: Check, allowed: u64) -> Result<(), Violation> {
        if self.hand_overs() > allowed {
            return Err(self.missed(check, "a follower took over without need"));
        }
        self.invariants.coverage.check(check);
        Ok(())
    }

    pub(super) fn elections_by_timeout(&self) -> u64 {
        self.report.coverage.taken(Branch::Campaign) - self.hand_overs()
    }

    fn hand_overs(&self) -> u64 {
        let coverage = &self.report.coverage;
        coverage.taken(Branch::SlowLinkReplaced) + coverage.taken(Branch::SlowDiskReplaced)
    }
}

/// Returns the time by which a leader must have reacted to a delay.
pub(super) fn noticed_at(slow: Degradation) -> u64 {
    let within = match slow.part {
        Part::Disk => DISK_REPLACED_WITHIN,
        _ => LINK_REPLACED_WITHIN,
    };
    slow.complete_at() + within
}
