//! Runs the production code on the model's interned nodes, and records the results in the form
//! that the model checker reads.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use lockd_models::checker::{Envelope, Position, Sent, Tables};
use paxos::message::{Body, SyncState};
use paxos::sim::invariants::chain::LogView;
use paxos::{Ballot, Entry, EntryKind, Epoch, Slot};

use crate::faults::Fault;
use crate::goals::Goal;
use crate::node::{Effects, Event, Node, SetUp};

/// An interned node state, with the properties that the model checker reads often.
pub(crate) struct Known {
    node: Node,
    pub(crate) position: Position,
    pub(crate) promised: Ballot,
    pub(crate) epoch: Epoch,
    pub(crate) applied: Slot,
    pub(crate) end: Slot,
    pub(crate) writing: bool,
    pub(crate) view: LogView,
    /// The number of slots before `log`, which only the node's snapshot has.
    pub(crate) compacted: usize,
    /// The log on the node's disk, as the interned numbers of its entries.
    pub(crate) log: Vec<u32>,
}

/// The cached effect of one event on one node in the model.
pub(crate) struct Step {
    pub(crate) node: u32,
    pub(crate) sent: Vec<u32>,
    /// The highest promised ballot in the messages that the node sent in this step.
    pub(crate) spoken: Ballot,
    pub(crate) applied: Vec<u32>,
    pub(crate) replayed: Option<Vec<u32>>,
    pub(crate) asked: Option<(Ballot, u64)>,
    pub(crate) confirmed: Vec<(Ballot, u64)>,
    pub(crate) fault: Option<Fault>,
    pub(crate) goals: Vec<Goal>,
}

pub(crate) struct Catalog {
    pub(crate) set_up: SetUp,
    pub(crate) tables: Tables<Known, Event, Step>,
}

impl Hash for Known {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.node.hash(state);
    }
}

impl Catalog {
    pub(crate) fn new(set_up: SetUp) -> Catalog {
        Catalog {
            set_up,
            tables: Tables::default(),
        }
    }

    /// Returns the interned initial state of every node.
    pub(crate) fn start(&self) -> Vec<u32> {
        let fresh = |id| self.know(Node::fresh(id, &self.set_up));
        self.set_up.nodes.iter().copied().map(fresh).collect()
    }

    pub(crate) fn node(&self, number: u32) -> Arc<Known> {
        self.tables.nodes.get(number)
    }

    pub(crate) fn message(&self, number: u32) -> Arc<Sent> {
        self.tables.messages.get(number)
    }

    pub(crate) fn entry(&self, number: u32) -> Arc<Entry> {
        self.tables.entries.get(number)
    }

    /// Returns the event's effect on the node, or `None` if it cannot happen.
    pub(crate) fn step(&self, node: u32, event: Event) -> Option<Arc<Step>> {
        self.tables.step(node, event, |before, envelope| {
            let (after, effects) = before.node.after(event, envelope, &self.set_up)?;
            let goals = goals(&before.node, &after, event, envelope);
            Some(self.record(after, effects, goals))
        })
    }

    fn record(&self, after: Node, effects: Effects, goals: Vec<Goal>) -> Step {
        let numbers = |entries: Vec<Entry>| self.tables.intern_entries(&entries);
        let spoken = effects.sent.iter().map(|sent| spoken(&sent.message.body));
        let spoken = spoken.max().unwrap_or(Ballot::NONE);
        let rounds = |(ballot, number): (Ballot, paxos::ConfirmNumber)| (ballot, number.0);
        Step {
            node: self.know(after),
            sent: self.tables.intern_messages(effects.sent),
            spoken,
            applied: numbers(effects.applied),
            replayed: effects.replayed.map(numbers),
            asked: effects.asked.map(rounds),
            confirmed: effects.confirmed.into_iter().map(rounds).collect(),
            fault: effects.fault,
            goals,
        }
    }

    fn know(&self, node: Node) -> u32 {
        let status = node.replica.status();
        self.tables.nodes.number(Known {
            position: Position::new(node.ballot(), node.leads(), &node.disk),
            promised: status.promised,
            epoch: status.membership.epoch,
            applied: node.applied,
            end: status.end,
            writing: node.writing.is_some(),
            view: LogView::of(&node.replica),
            compacted: node.disk.first.0 as usize - 1,
            log: self.tables.intern_entries(&node.disk.log),
            node,
        })
    }
}

/// Returns the ballot that a message shows its sender to have promised.
fn spoken(body: &Body) -> Ballot {
    match body {
        Body::Prepare(prepare) => prepare.ballot,
        Body::Promise(promise) => promise.ballot,
        Body::Accepted(accepted) if matches!(accepted.standing, SyncState::Synced { .. }) => {
            accepted.ballot
        }
        _ => Ballot::NONE,
    }
}

/// Returns the coverage goals that a step of the model reaches.
fn goals(before: &Node, after: &Node, event: Event, message: Option<&Envelope>) -> Vec<Goal> {
    let mut goals = Vec::new();
    let mut reach = |goal, reached| {
        if reached {
            goals.push(goal);
        }
    };
    let body = message.map(|envelope| &envelope.message.body);
    let elected = after.leads() && !before.leads();
    reach(
        Goal::LongerLogAdopted,
        elected && matches!(body, Some(Body::Entries(_))),
    );
    let under = after.disk.accepted;
    let is_older = |entry: &Entry| entry.slot > after.disk.decided && entry.origin < under;
    let reaccepted = under > before.disk.accepted && after.disk.log.iter().any(is_older);
    reach(Goal::Reaccepted, reaccepted);
    let lost = before.writing.is_some() && event == (Event::Crash { written: false });
    reach(Goal::WriteLost, lost);
    reach(Goal::WriteKept, event == (Event::Crash { written: true }));
    reach(
        Goal::LeaderCrashed,
        before.leads() && matches!(event, Event::Crash { .. }),
    );
    reach(Goal::Loaded, event == Event::Loaded);
    let is_replaced = |old: &&Entry| {
        let new = after.disk.read(old.slot, old.slot);
        old.slot >= after.disk.first && new.first() != Some(*old)
    };
    let replaced: Vec<&Entry> = before.disk.log.iter().filter(is_replaced).collect();
    reach(Goal::EntryReplaced, !replaced.is_empty());
    let learns = matches!(body, Some(Body::Learned(_)));
    let is_older = after.disk.promised == before.disk.promised;
    let contradicted = before.leads() && learns && is_older && !replaced.is_empty();
    reach(Goal::LeaderContradicted, contradicted);
    if let (Some(Body::Chunk(_)), Some(meta)) = (body, &after.disk.snapshot)
        && meta.slot > before.applied
        && let Some(own) = before.disk.read(meta.slot, meta.slot).first()
    {
        reach(Goal::SnapshotMatched, own.origin == meta.origin);
        reach(Goal::SnapshotContradicted, own.origin != meta.origin);
    }
    let ends = |entry: &Entry| entry.kind == EntryKind::Stop;
    let same_epoch = after.epoch() == before.epoch();
    let adopted = after.disk.log.last().is_some_and(ends);
    reach(Goal::StopAdopted, elected && adopted && same_epoch);
    reach(Goal::StopReplaced, replaced.into_iter().any(ends));
    let removed = before.leads() && !same_epoch && !after.votes();
    reach(Goal::LeaderRemoved, removed);
    goals
}
