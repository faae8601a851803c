//! The whole cell as a state machine for `stateright`.

use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};

use lockd_models::checker::{Checked, Coverage, Kind, Network, Subsumption};
use paxos::limits::Bounds;
use paxos::{Ballot, EntryKind};
use stateright::{Model, Property};

use crate::catalog::{Catalog, Known, Step};
use crate::faults::Fault;
use crate::goals::Goal;
use crate::instance::Instance;
use crate::node::{Event, SetUp};
use crate::past::Past;

/// A state of the whole cell in the model checker. Large values are interned, and appear here only
/// as numbers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    nodes: Vec<u32>,
    network: Network,
    past: Past,
    crashes: u8,
    confirms: u8,
    heartbeats: u8,
    asks: u8,
    snapshots: u8,
    fault: Option<Fault>,
}

impl State {
    fn without_network(&self) -> impl Hash {
        let State {
            nodes,
            network: _,
            past,
            crashes,
            confirms,
            heartbeats,
            asks,
            snapshots,
            fault,
        } = self;
        let counts = [crashes, confirms, heartbeats, asks, snapshots];
        (nodes, past, counts, fault)
    }
}

/// One step of the model: an event that happens to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Action {
    node: usize,
    event: Event,
}

/// The model of a cell, within the bounds of one checked instance.
pub(crate) struct Cell {
    pub(crate) instance: Instance,
    pub(crate) catalog: Catalog,
    pub(crate) coverage: Coverage<Goal>,
    subsumption: Subsumption,
    /// Whether a safety violation was found. Only the first is reported, and the search stops
    /// there.
    found: AtomicBool,
}

impl Cell {
    pub(crate) fn new(instance: Instance) -> Cell {
        let mut bounds = Bounds::default();
        if instance.one_entry_per_message {
            bounds.message_entries_bytes = 1;
        }
        if instance.snapshots > 0 {
            // Keep no entries that a snapshot covers, so that peers need the snapshot.
            (bounds.tail_slots, bounds.log_slots) = (0, 0);
            bounds.tail_cache_entries = 0;
        }
        let set_up = SetUp {
            nodes: instance.nodes(),
            first: instance.first.clone(),
            next: instance.next.clone(),
            bounds,
            instant_disks: instance.instant_disks,
            first_disk_slow: instance.first_disk_slow,
            quiet: instance.quiet,
            greetings: instance.greetings,
            planted: instance.planted,
        };
        Cell {
            instance,
            catalog: Catalog::new(set_up),
            coverage: Coverage::default(),
            subsumption: Subsumption::default(),
            found: AtomicBool::new(false),
        }
    }

    fn offer(&self, state: &State, node: usize, actions: &mut Vec<Action>) {
        let known = self.catalog.node(state.nodes[node]);
        let mut offer = |event| actions.push(Action { node, event });
        let epoch = (known.epoch.0 as usize).checked_sub(1);
        let ballots = epoch.and_then(|epoch| self.instance.ballots.get(epoch));
        for (owner, round) in ballots.into_iter().flatten().zip(1u64..) {
            if *owner == node as u64 + 1 && round > known.promised.round {
                offer(Event::Campaign { round });
            }
        }
        if state.asks < self.instance.asks {
            for other in &self.catalog.set_up.nodes {
                offer(Event::Ask { node: *other });
            }
        }
        if known.position.ballot.is_some() && state.heartbeats < self.instance.heartbeats {
            offer(Event::Heartbeat);
        }
        if known.position.leads {
            if known.end.0 < self.instance.slots {
                for value in 1..=self.instance.values {
                    offer(Event::Propose { value });
                }
            }
            if known.epoch == self.instance.first.epoch && self.instance.next.is_some() {
                offer(Event::Reconfigure);
            }
            if state.confirms < self.instance.confirms {
                offer(Event::Confirm);
            }
        }
        if state.snapshots < self.instance.snapshots {
            offer(Event::Snapshot);
        }
        offer(Event::Loaded);
        if known.writing {
            offer(Event::Persisted);
        }
        if state.crashes < self.instance.crashes {
            offer(Event::Crash { written: false });
            offer(Event::Crash { written: true });
        }
    }

    /// Returns the cell's state after a node's step, before it is checked for violations.
    fn advance(&self, state: &State, node: usize, step: &Step) -> State {
        let mut next = state.clone();
        next.nodes[node] = step.node;
        for message in &step.sent {
            next.network.insert(*message);
        }
        if !self.instance.keeps_dead_messages() {
            let positions: Vec<_> = self
                .known(&next)
                .iter()
                .map(|known| known.position)
                .collect();
            self.catalog
                .tables
                .forget_dead(&mut next.network, node, &positions);
        }
        next
    }

    fn known(&self, state: &State) -> Vec<std::sync::Arc<Known>> {
        state
            .nodes
            .iter()
            .map(|node| self.catalog.node(*node))
            .collect()
    }

    /// Records the coverage goals that a step of the model reaches.
    fn cover(&self, before: &State, action: Action, step: &Step, nodes: &[std::sync::Arc<Known>]) {
        for goal in &step.goals {
            self.coverage.reach(*goal);
        }
        if nodes.iter().filter(|known| known.position.leads).count() > 1 {
            self.coverage.reach(Goal::TwoLeaders);
        }
        let leading = nodes.iter().filter(|known| known.position.leads);
        let mut epochs = leading.map(|known| known.epoch);
        if let Some(epoch) = epochs.next()
            && epochs.any(|other| other != epoch)
        {
            self.coverage.reach(Goal::BothEpochsLed);
        }
        let joiner = action.node >= self.instance.first.members.len();
        if joiner && step.spoken > Ballot::NONE {
            self.coverage.reach(Goal::JoinerVotes);
        }
        for entry in &step.applied {
            let entry = self.catalog.entry(*entry);
            if entry.origin.epoch > self.instance.first.epoch {
                self.coverage.reach(Goal::SecondEpochDecided);
            }
            if entry.kind == EntryKind::Command {
                self.coverage.reach(Goal::CommandApplied);
            }
        }
        if let Event::Deliver(message) = action.event {
            let label = self.catalog.message(message).label;
            let late = label.kind == Kind::Log && label.ballot < before.past.highest_leader();
            if late && step.node != before.nodes[action.node] {
                self.coverage.reach(Goal::LateMessage);
            }
        }
        for (ballot, _) in &step.confirmed {
            self.coverage.reach(Goal::Confirmed);
            if ballot.round > 1 {
                self.coverage.reach(Goal::ConfirmedBySuccessor);
            }
        }
    }
}

impl Checked for Cell {
    type Goal = Goal;

    fn name(&self) -> &str {
        self.instance.name
    }

    fn bugs(&self) -> Option<String> {
        self.instance.planted.map(|bug| format!("{bug:?}"))
    }

    fn coverage(&self) -> &Coverage<Goal> {
        &self.coverage
    }

    fn sizes(&self) -> (usize, usize) {
        self.catalog.tables.sizes()
    }
}

impl Model for Cell {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let nodes = self.catalog.start();
        vec![State {
            past: Past::new(nodes.len()),
            nodes,
            network: Network::default(),
            crashes: 0,
            confirms: 0,
            heartbeats: 0,
            asks: 0,
            snapshots: 0,
            fault: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.fault.is_some() || self.is_superseded(state) {
            return;
        }
        for message in state.network.messages() {
            let node = self.catalog.message(message).label.to.0 as usize - 1;
            actions.push(Action {
                node,
                event: Event::Deliver(message),
            });
        }
        for node in 0..state.nodes.len() {
            self.offer(state, node, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let node = action.node;
        let step = self.catalog.step(state.nodes[node], action.event)?;
        let mut next = self.advance(state, node, &step);
        match action.event {
            Event::Crash { .. } => next.crashes += 1,
            Event::Confirm => next.confirms += 1,
            Event::Heartbeat => next.heartbeats += 1,
            Event::Ask { .. } => next.asks += 1,
            Event::Snapshot => next.snapshots += 1,
            _ => {}
        }
        let nodes = self.known(&next);
        self.cover(state, action, &step, &nodes);
        let fault = next.past.judge(&self.catalog, node, &step, &nodes);
        next.fault = step
            .fault
            .or(fault)
            .filter(|fault| self.instance.minds(*fault));
        (next != *state).then_some(next)
    }

    fn within_boundary(&self, state: &State) -> bool {
        !self.instance.reduced
            || self
                .subsumption
                .insert(&state.without_network(), &state.network)
    }

    fn format_action(&self, action: &Action) -> String {
        format!(
            "node {} {}",
            action.node + 1,
            self.catalog.tables.describe(action.event)
        )
    }

    fn properties(&self) -> Vec<Property<Cell>> {
        macro_rules! holds {
            ($($fault:ident),*) => {
                vec![$(Property::always(Fault::$fault.property(), |cell: &Cell, state: &State| {
                    cell.holds(state, Fault::$fault)
                })),*]
            };
        }
        holds![
            TwoValues,
            NotDurable,
            Ghost,
            Spliced,
            LeaderTruncated,
            PromiseLowered,
            PromiseNotDurable,
            AcceptanceNotDurable,
            NotAMember,
            StaleConfirm,
            Panicked
        ]
    }
}

impl Cell {
    /// Whether the search may skip a queued state. After a violation it may not, because the
    /// checker replays the steps that led there.
    fn is_superseded(&self, state: &State) -> bool {
        let may_skip = self.instance.reduced && !self.found.load(Ordering::Relaxed);
        may_skip
            && self
                .subsumption
                .is_superseded(&state.without_network(), &state.network)
    }

    /// Returns `false` only for the first state with this safety violation, so that the checker
    /// reports the path to it.
    fn holds(&self, state: &State, fault: Fault) -> bool {
        state.fault != Some(fault) || self.found.swap(true, Ordering::Relaxed)
    }
}
