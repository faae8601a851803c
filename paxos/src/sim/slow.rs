//! The last phase of some runs: the recovered cell becomes slow, and stays so.
//!
//! With a server's default timing, it must settle on one leader that decides and confirms, and
//! replace a member. Soon after the slow period, it must replace its leader as fast as ever.

use crate::interface::Timing;
use crate::limits::Bounds;
use crate::sim::cluster::Cluster;
use crate::sim::coverage::Check;
use crate::sim::fault::Fault;
use crate::sim::invariants::Violation;

pub(super) const SECOND: u64 = 1_000_000;

/// The longest round trip, sync and period of turns, in microseconds.
const ROUND_TRIP_MAX: u64 = 2 * SECOND;
const SYNC_MAX: u64 = 5 * SECOND / 2;
const PERIOD_MAX: u64 = 2 * SECOND;

/// The lasting leadership must begin within this time, in microseconds.
const SETTLES_WITHIN: u64 = 25 * SECOND;

/// How long that leadership must last, in microseconds: longer than any measurement is kept.
const LASTS: u64 = 20 * SECOND;

/// The time after a slow period from which a failover must be fast again, in microseconds.
const FAST_AFTER: u64 = 10 * SECOND;

/// The resolution of the nodes' turns and of the clients' load, in microseconds.
const STEP: u64 = 10_000;

/// The lasting delays of a slow cell. All times are in microseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Slowness {
    /// The probability that a message is lost.
    pub(super) loss: f64,
    /// The delays of each node. A node that joins later has those of an earlier one.
    nodes: Vec<Delays>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delays {
    /// A message takes the longer `link` time of its sender and its receiver.
    pub(super) link: u64,
    pub(super) sync: u64,
    turns: Option<Turns>,
}

/// A node runs only for the first `length` of each `period`, shifted by `offset`.
#[derive(Clone, Copy, Debug)]
struct Turns {
    period: u64,
    offset: u64,
    length: u64,
}

impl Slowness {
    /// Returns a cell of `nodes` in which only the messages from and to `distant` take `link`.
    pub(super) fn with_distant(distant: usize, link: u64, nodes: usize) -> Slowness {
        let mut nodes = vec![Delays::default(); nodes];
        nodes[distant].link = link;
        Slowness { loss: 0.0, nodes }
    }

    pub(super) fn of(&self, node: usize) -> Delays {
        let index = node.checked_rem(self.nodes.len());
        index.map_or(Delays::default(), |index| self.nodes[index])
    }
}

impl Cluster {
    pub(super) fn run_slow_period(&mut self) -> Result<(), Violation> {
        self.use_defaults();
        self.slowness = self.draw_slowness();
        self.story
            .landmark(self.now, || format!("{:?}", self.slowness));
        let members = self.members();
        let first = self.dice.index(members.len());
        let down = self.dice.index(self.spare_members() + 1);
        let restarts = self.dice.chance(0.5);
        for (rank, node) in members.iter().cycle().skip(first).enumerate() {
            if rank < down {
                self.crash(*node, u64::MAX)?;
            } else if restarts && rank < members.len() {
                self.crash(*node, self.now)?;
            } else {
                break;
            }
        }
        self.demand_lasting_leader()?;
        if self.dice.chance(0.3) && self.want_change(Fault::ReplaceMember, members[first])? {
            self.demand_replacement()?;
        }
        self.slowness = Slowness::default();
        self.heal()?;
        self.run_for(FAST_AFTER)?;
        self.demand_fast_failover()
    }

    /// Gives all nodes a server's timing, message size and window.
    pub(super) fn use_defaults(&mut self) {
        let plan = &mut self.plan;
        plan.timing = Timing::default();
        plan.bounds.message_entries_bytes = Bounds::default().message_entries_bytes;
        plan.bounds.window_slots = Bounds::default().window_slots;
        (plan.disk_micros, plan.brief_leaders) = (100, false);
        // A server would not replace its snapshot after so few commands.
        plan.snapshot_every = 0;
        plan.scrub_every_micros = 60 * SECOND;
        for node in &mut self.nodes {
            node.late.clear();
            if let Some(replica) = &mut node.replica {
                replica.core.timing = plan.timing;
                replica.tighten(plan.bounds);
            }
        }
    }

    fn draw_slowness(&mut self) -> Slowness {
        let dice = &mut self.dice;
        // The bits select slow links, slow disks and turns.
        let kinds = dice.pick(&[1, 1, 2, 2, 3, 4, 4, 4]);
        let (is_uniform, share) = (dice.chance(0.5), dice.between(25, 120).min(100));
        let period = PERIOD_MAX * share / 100;
        let draw = |node: u64| {
            let (share, offset) = match is_uniform {
                true => (share, node * period / 4),
                false => (dice.pick(&[0, 30, share, 100]), dice.below(period)),
            };
            let part = |kind: u8, most: u64| u64::from(kinds & kind != 0) * most * share / 100;
            Delays {
                link: part(1, ROUND_TRIP_MAX / 2),
                sync: part(2, SYNC_MAX),
                turns: (kinds == 4 && share > 0).then_some(Turns {
                    period,
                    offset,
                    length: period / 4,
                }),
            }
        };
        Slowness {
            nodes: (0..self.nodes.len() as u64).map(draw).collect(),
            loss: dice.pick(&[0.0, 0.0, 0.01, 0.05]),
        }
    }

    fn demand_lasting_leader(&mut self) -> Result<(), Violation> {
        let served = |it: &Cluster| (it.invariants.one_value.count(), it.report.confirms);
        let end = self.now + SETTLES_WITHIN;
        'leaderships: while self.now < end {
            self.slow_step()?;
            let Some(leader) = self.leader() else {
                continue;
            };
            let (since, before) = (self.now, served(self));
            while self.now < since + LASTS {
                self.slow_step()?;
                if self.leader() != Some(leader) {
                    continue 'leaderships;
                }
            }
            let after = served(self);
            if after.0 == before.0 || after.1 == before.1 {
                return Err(self.missed(Check::SlowCell, "the leader did not serve"));
            }
            self.invariants.coverage.check(Check::SlowCell);
            return Ok(());
        }
        Err(self.missed(Check::SlowCell, "no leadership lasted"))
    }

    /// Waits until the requested change is done, and the new member has applied an entry that was
    /// decided after it.
    fn demand_replacement(&mut self) -> Result<(), Violation> {
        let mut decided = self.invariants.one_value.count();
        // Each message of the catch-up has at least 200 entries.
        let end = self.now + 3 * SETTLES_WITHIN + decided / 200 * (ROUND_TRIP_MAX + SYNC_MAX);
        let new = self.nodes.len() - 1;
        while self.nodes[new].machine.applied.0 <= decided {
            if self.now >= end {
                return Err(self.missed(Check::SlowJoin, "the new member did not catch up"));
            }
            self.slow_step()?;
            if !self.members().contains(&new) {
                decided = self.invariants.one_value.count();
            }
        }
        self.invariants.coverage.check(Check::SlowJoin);
        Ok(())
    }

    /// Pauses three leaders in a row, or one just after an outage that has delayed all messages.
    fn demand_fast_failover(&mut self) -> Result<(), Violation> {
        if self.spare_members() == 0 {
            return Ok(());
        }
        let pauses = self.dice.pick(&[1, 3]);
        if pauses == 1 {
            let outage = self.dice.between(SECOND, 6 * SECOND);
            for from in self.members() {
                for to in self.members() {
                    self.network.congest(from, to, self.now + outage);
                }
            }
            self.run_for(outage)?;
            // The delayed heartbeats of the deposed leader restart its followers' timeouts.
            self.run_until(self.now + 2 * SECOND, |it| it.leader().is_some())?;
            self.run_for(STEP)?;
        }
        let timing = self.plan.timing;
        // A follower may wait for a peer's timeout, and then for a peer with a better log.
        let bound =
            timing.leader_timeout_micros + 3 * timing.round_micros + 2 * timing.jitter_micros;
        for _ in 0..pauses {
            let Some((old, _)) = self.leader() else {
                return Err(self.missed(Check::FastFailover, "no node led"));
            };
            self.pause(old, self.now + bound + STEP);
            self.run_for(bound)?;
            if self.leader().is_none_or(|(new, _)| new == old) {
                return Err(self.missed(Check::FastFailover, "the leader was not replaced"));
            }
            self.run_for(SECOND / 5)?;
        }
        self.invariants.coverage.check(Check::FastFailover);
        Ok(())
    }

    /// Pauses the nodes whose turn is over, makes an occasional request, and runs for one step.
    pub(super) fn slow_step(&mut self) -> Result<(), Violation> {
        for node in 0..self.nodes.len() {
            let runs = self.nodes[node].replica.is_some() && self.nodes[node].paused_until == 0;
            if let Some(turns) = self.slowness.of(node).turns.filter(|_| runs) {
                let phase = (self.now + turns.offset) % turns.period;
                if phase >= turns.length {
                    self.pause(node, self.now + turns.period - phase);
                }
            }
        }
        if let Some(node) = self.draw_leader() {
            // Followers answer a confirm without a sync, so frequent ones would hide slow disks.
            if self.dice.chance(0.01) {
                self.confirm_at(node)?;
            } else if self.dice.chance(0.04) {
                self.propose_at(node, 1)?;
            }
        }
        self.run_for(STEP)
    }

    pub(super) fn members(&self) -> Vec<usize> {
        let members = self.invariants.epochs.newest().members.iter();
        members.map(|member| member.0 as usize - 1).collect()
    }

    /// Returns how many members may be down while the others still form both quorums.
    pub(super) fn spare_members(&self) -> usize {
        let present = self.invariants.epochs.newest();
        present.members.len() - usize::from(present.quorums.prepare.max(present.quorums.accept))
    }

    pub(super) fn missed(&self, check: Check, what: &str) -> Violation {
        Violation::of(check, format!("{what}: {}", self.how_it_is()))
    }
}
