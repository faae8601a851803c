//! The last phase of some runs: the leader of a healthy cell gets slow links or a slow disk, while
//! the clients keep working. Another node must then lead, and grant locks.

use paxos::limits::PROBATION_TIMEOUTS;
use paxos::sim::Degradation;

use super::World;
use crate::invariants::{Verdict, live, must};

/// The time for the hand-over after the delay has reached its full length, in microseconds.
const REPLACED_WITHIN: u64 = 15_000_000;

/// A leader notices its slow disk only by writing, so it also has time for this many entries.
const ENTRIES: u64 = 8;

const NAME: &str = "a slow leader is replaced";

impl World {
    pub(super) fn slow_down_leader(&mut self) -> Verdict {
        let probation = self.plan.timing.timeouts(PROBATION_TIMEOUTS + 10);
        self.run_until(self.now + probation, |_| false)?;
        let running = |node: &&usize| self.nodes[**node].core.is_some();
        let running = self.members.iter().filter(running).count();
        let others_are_majority = running > self.members.len() / 2 + 1;
        let Some(leader) = self.leader().filter(|_| others_are_majority) else {
            return Ok(());
        };
        let slow = Degradation::draw(&mut self.dice, self.now, leader);
        self.story.landmark(self.now, || format!("{slow:?}"));
        self.degradation = Some(slow);
        self.run_until(slow.complete_at(), |_| false)?;
        let waiters = (self.plan.users * self.plan.tasks) as u64;
        let bound = live::bound(self.plan.ttl(), self.plan.hold, waiters);
        let enough = self.decided_at(leader) + ENTRIES;
        self.run_until(self.now + REPLACED_WITHIN, |_| false)?;
        self.run_until(self.now + bound, |it| it.decided_at(leader) >= enough)?;
        must(!self.nodes[leader].leads, NAME, || {
            format!("node {leader} still leads under {slow:?}")
        })?;
        let grants = self.coverage.count("grant");
        let serves = self.run_until(self.now + bound, |it| it.coverage.count("grant") > grants)?;
        self.coverage.hit("slow leader replaced");
        must(serves, NAME, || "its successor grants no lock".to_owned())
    }

    fn decided_at(&self, node: usize) -> u64 {
        let core = self.nodes[node].core.as_ref();
        core.map_or(0, |core| core.replica().status().decided.0)
    }
}
