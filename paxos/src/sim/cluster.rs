//! The simulated cell: its nodes and network, and a run's phases of faults and recovery.

use crate::membership::{Membership, Quorums};
use crate::sim::coverage::Check;
use crate::sim::degradation::Degradation;
use crate::sim::dice::Dice;
use crate::sim::event::Event;
use crate::sim::fault::Fault;
use crate::sim::invariants::{Invariants, Violation, recovery};
use crate::sim::network::Network;
use crate::sim::node::Node;
use crate::sim::observe::Seen;
use crate::sim::plan::Plan;
use crate::sim::queue::Queue;
use crate::sim::slow::Slowness;
use crate::sim::story::{Story, TraceHash};
use crate::sim::{Options, Report};
use crate::types::{Ballot, Epoch, NodeId, Slot};

/// Commands that are proposed after all faults, to see that the cell serves.
const LAST_COMMANDS: u64 = 20;

/// The share of the runs that end with a slow period.
const SLOW_SHARE: f64 = 0.2;

/// The share of the other runs that end with a delay in a healthy cell.
const SLOW_NODE_SHARE: f64 = 0.25;

/// The share of the remaining runs that end with a congestion beside a distant node.
const DISTANT_NODE_SHARE: f64 = 0.15;

/// A limit on the events of one simulation run, higher than any correct run reaches.
const EVENTS_MAX: u32 = 5_000_000;

pub(super) struct Cluster {
    pub(super) options: Options,
    pub(super) plan: Plan,
    pub(super) dice: Dice,
    pub(super) now: u64,
    pub(super) nodes: Vec<Node>,
    /// The change of the membership that the simulated operator is trying to make, if any.
    pub(super) change: Option<Change>,
    pub(super) network: Network,
    pub(super) story: Story,
    pub(super) report: Report,
    pub(super) invariants: Invariants,
    pub(super) trace: TraceHash,
    /// Whether the simulation encodes and decodes every message, which costs more than all its
    /// other work.
    pub(super) encodes: bool,
    /// If given, only this node's pings arrive, so no other node can campaign.
    pub(super) sole_candidate: Option<usize>,
    pub(super) seen: Seen,
    /// Faults have ended, and [`Cluster::recover`] controls the load.
    pub(super) healed: bool,
    pub(super) slowness: Slowness,
    pub(super) degradation: Option<Degradation>,
    queue: Queue<Event>,
}

/// A change of the membership that the simulated operator has requested.
#[derive(Clone, Debug)]
pub(super) struct Change {
    /// The epoch that this change of the membership ends.
    pub(super) from: Epoch,
    pub(super) members: Vec<NodeId>,
    pub(super) quorums: Option<Quorums>,
}

impl Cluster {
    pub(super) fn new(options: Options, story: Story) -> Cluster {
        let mut dice = Dice::new(options.seed);
        let nodes = options.nodes.or(Plan::small_cell(options.seed));
        let mut plan = Plan::draw(&mut dice, nodes);
        plan.draw_marks(options.seed);
        plan.draw_growth();
        Cluster::with_plan(options, story, dice, plan)
    }

    pub(super) fn with_plan(options: Options, story: Story, dice: Dice, plan: Plan) -> Cluster {
        story.landmark(0, || format!("{plan:?}"));
        Cluster {
            options,
            plan,
            dice,
            now: 0,
            nodes: Vec::new(),
            change: None,
            network: Network::default(),
            story,
            report: Report::default(),
            invariants: Invariants::new(options.outcomes_only),
            trace: TraceHash::default(),
            encodes: options.seed.is_multiple_of(16),
            sole_candidate: None,
            seen: Seen::default(),
            healed: false,
            slowness: Slowness::default(),
            degradation: None,
            queue: Queue::default(),
        }
    }

    /// Runs faults and load, then heals the cell and waits for all nodes to catch up.
    pub(super) fn run(mut self) -> Result<Report, Violation> {
        self.begin()?;
        self.schedule_fault();
        let end = self.plan.faulty_micros;
        self.run_until(end, |_| false)?;
        self.now = end;
        self.healed = true;
        self.heal()?;
        self.recover()?;
        if self.dice.chance(SLOW_SHARE) {
            self.run_slow_period()?;
        } else if self.dice.chance(SLOW_NODE_SHARE) {
            self.run_slow_node()?;
        } else if self.dice.chance(DISTANT_NODE_SHARE) {
            self.run_distant_node()?;
        }
        self.report.decided = self.invariants.one_value.count();
        self.report.simulated_micros = self.now;
        self.report.trace_hash = self.trace.value();
        self.report.coverage.add(&self.invariants.coverage);
        recovery::check_not_vacuous(&self.report, self.nodes.len())?;
        Ok(self.report)
    }

    /// Starts all simulated nodes and the clients' load.
    pub(super) fn begin(&mut self) -> Result<(), Violation> {
        let ids = (1..=self.plan.nodes as u64).map(NodeId);
        let mut membership = Membership::first(ids.clone())
            .map_err(|error| Violation::new("a plan is sound", error.to_string()))?;
        if self.plan.flexible_quorums {
            membership.quorums = self.draw_quorums(self.plan.nodes);
        }
        self.invariants.epochs.found(membership.clone());
        for id in ids {
            self.new_node(id, &membership)?;
        }
        for node in 0..self.nodes.len() {
            self.start(node)?;
        }
        self.schedule_operator();
        self.schedule(1, Event::Propose);
        self.schedule(1, Event::Confirm);
        if self.plan.bounds != crate::limits::Bounds::default() {
            self.report.coverage.fault(Fault::TinyBounds);
        }
        Ok(())
    }

    /// Runs the recovery phase after all faults: within a time bound, a leader must serve and every
    /// node must catch up.
    fn recover(&mut self) -> Result<(), Violation> {
        let healed = self.now;
        let bound = recovery::bound_micros(&self.plan, self.most_behind()) + self.extra_patience();
        let (decided, confirms) = (self.invariants.one_value.count(), self.report.confirms);
        let served = |cluster: &Cluster| {
            cluster.invariants.one_value.count() >= decided + LAST_COMMANDS
                && cluster.report.confirms >= confirms + LAST_COMMANDS
        };
        // Keep proposing until enough commands are decided, because a node that believes it leads
        // may already be deposed.
        while !served(self) || !self.is_settled() {
            if self.now >= healed + bound {
                let what = format!("no leader served: {}", self.how_it_is());
                return Err(recovery::too_late(&what, bound));
            }
            if let Some(node) = self.draw_leader() {
                self.propose_at(node, 1)?;
                self.confirm_at(node)?;
            }
            // Proposals continue while a node joins. Limit their rate so that the node can catch up
            // even if it fetches one entry per message from a slow disk.
            let mut pause = self.plan.timing.heartbeat_micros;
            if served(self) {
                pause = pause.max(recovery::entry_micros(&self.plan));
            }
            self.run_for(pause)?;
        }
        self.report.recovery_micros = self.now - healed;
        self.invariants.coverage.check(Check::Recovery);
        let caught_up = self.now + bound;
        if !self.run_until(caught_up, Cluster::all_are_equal)? {
            let what = format!("not everyone caught up: {}", self.how_it_is());
            return Err(recovery::too_late(&what, bound));
        }
        self.invariants.coverage.check(Check::UpToDate);
        Ok(())
    }

    /// Returns by how much the faults' delays have lengthened a replica's wait for a dead leader.
    fn extra_patience(&self) -> u64 {
        let replicas = self.nodes.iter().filter_map(|node| node.replica.as_ref());
        let longest = replicas.map(|replica| replica.patience_micros()).max();
        longest.map_or(0, |it| it - self.plan.timing.leader_timeout_micros)
    }

    /// Returns how many entries the furthest-behind node still needs: decided ones, undecided ones
    /// in any log, and the commands yet to be proposed.
    fn most_behind(&self) -> u64 {
        let end = |node: &Node| {
            let replica = node.replica.as_ref();
            replica.map_or(node.shadow.end(), |replica| replica.status().end)
        };
        let end = self.nodes.iter().map(end).max().unwrap_or_default();
        // A new member may have to learn the whole log.
        end.0 + LAST_COMMANDS
    }

    /// Whether every member has applied all decided entries, and has an undamaged disk.
    fn all_are_equal(&self) -> bool {
        let decided = Slot(self.invariants.one_value.count());
        let present = self.invariants.epochs.newest();
        let equal = |member: &NodeId| {
            let node = &self.nodes[member.0 as usize - 1];
            node.machine.applied == decided && !node.storage.doubtful
        };
        self.is_settled() && present.members.iter().all(equal)
    }

    /// Describes the state of each node, for error messages.
    pub(super) fn how_it_is(&self) -> String {
        let present = self.invariants.epochs.newest();
        let mut how = format!("{:?} of {}", present.members, present.epoch);
        for node in self
            .nodes
            .iter()
            .filter(|node| !node.gone || present.contains(node.id))
        {
            let (id, applied) = (node.id, node.machine.applied);
            let (doubtful, gone) = (node.storage.doubtful, node.gone);
            how += &format!("; node {id} {:?} at {applied}", node.role);
            if doubtful || gone {
                how += &format!(" doubtful {doubtful} gone {gone}");
            }
            let damaged = node
                .replica
                .as_ref()
                .and_then(|replica| replica.status().damaged);
            if let Some(slot) = damaged {
                how += &format!(" damaged to {slot}");
            }
        }
        how
    }

    /// Runs the simulation until `done` holds or the time `end` is reached. Returns whether `done`
    /// held.
    pub(super) fn run_until(
        &mut self,
        end: u64,
        done: impl Fn(&Cluster) -> bool,
    ) -> Result<bool, Violation> {
        while !done(self) {
            match self.queue.next_at() {
                Some(at) if at <= end => {}
                _ => return Ok(false),
            }
            let Some((at, event)) = self.queue.pop() else {
                return Ok(false);
            };
            self.now = at.max(self.now);
            if self.queue.pushed() > EVENTS_MAX {
                let detail = format!("{EVENTS_MAX} events and no end");
                return Err(Violation::new("work is bounded", detail));
            }
            self.happen(event)?;
        }
        Ok(true)
    }

    pub(super) fn run_for(&mut self, micros: u64) -> Result<(), Violation> {
        let end = self.now + micros;
        self.run_until(end, |_| false)?;
        self.now = end;
        Ok(())
    }

    /// Returns the established leader with the highest ballot.
    pub(super) fn leader(&self) -> Option<(usize, Ballot)> {
        let nodes = self.nodes.iter().enumerate();
        let leaders = nodes.filter_map(|(index, node)| Some((index, node.established()?)));
        leaders.max_by_key(|(_, ballot)| *ballot)
    }

    pub(super) fn schedule(&mut self, at: u64, event: Event) {
        self.queue.push(at, event);
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Fault | Event::Propose | Event::Confirm if self.healed => Ok(()),
            Event::Fault => {
                self.inject_fault()?;
                self.schedule_fault();
                Ok(())
            }
            Event::Propose => self.propose_somewhere(),
            Event::Confirm => {
                if let Some(node) = self.draw_leader() {
                    self.confirm_at(node)?;
                }
                let delay = self.dice.around(self.plan.confirm_every_micros);
                self.schedule(self.now + delay, Event::Confirm);
                Ok(())
            }
            Event::Operate => self.operate(),
            Event::Wake { node } => self.wake(node),
            Event::Restart { node } => self.restart(node),
            Event::Deliver { node, .. }
            | Event::Timer { node, .. }
            | Event::Drain { node, .. }
            | Event::Written { node, .. }
            | Event::Loaded { node, .. }
            | Event::FoundDamaged { node, .. }
            | Event::ChunkLoaded { node, .. }
            | Event::ChunkStored { node, .. }
            | Event::SnapshotDone { node, .. }
            | Event::Scrub { node, .. }
            | Event::Mark { node, .. } => {
                if self.nodes[node].paused_until > self.now {
                    self.nodes[node].hold(event);
                    return Ok(());
                }
                self.happen_at(node, event)
            }
        }
    }

    /// Picks a random node among the ones that believe they are the leader.
    pub(super) fn draw_leader(&mut self) -> Option<usize> {
        let leads = |node: &&Node| node.paused_until <= self.now && node.leads();
        let count = self.nodes.iter().filter(leads).count();
        if count == 0 {
            return None;
        }
        let nth = if count == 1 {
            0
        } else {
            self.dice.index(count)
        };
        let found = self.nodes.iter().filter(leads).nth(nth)?;
        Some(found.id.0 as usize - 1)
    }
}
