//! The history that the model checker needs to check each step, and the checks themselves.

use std::sync::Arc;

use paxos::{Ballot, EntryKind, Slot};

use crate::catalog::{Catalog, Known, Step};
use crate::faults::Fault;

/// The history of a run, which only the model checker's safety checks need.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Past {
    /// The entries applied by any node, by slot.
    applied: Vec<u32>,
    /// The highest ballot under which any node has led.
    highest_leader: Ballot,
    /// The highest promise that each node has sent.
    spoken: Vec<Ballot>,
    questions: Vec<Question>,
}

/// A pending request to confirm a leadership, and the state of the cell when it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Question {
    ballot: Ballot,
    number: u64,
    applied: Slot,
    highest_leader: Ballot,
}

impl Past {
    pub(crate) fn new(nodes: usize) -> Past {
        Past {
            applied: Vec::new(),
            highest_leader: Ballot::NONE,
            spoken: vec![Ballot::NONE; nodes],
            questions: Vec::new(),
        }
    }

    pub(crate) fn highest_leader(&self) -> Ballot {
        self.highest_leader
    }

    /// Records a step of `node` in the history, and returns the safety violation that it causes, if
    /// any.
    pub(crate) fn judge(
        &mut self,
        catalog: &Catalog,
        node: usize,
        step: &Step,
        nodes: &[Arc<Known>],
    ) -> Option<Fault> {
        let known = &nodes[node];
        self.spoken[node] = self.spoken[node].max(step.spoken);
        let lowered = known.promised < self.spoken[node];
        let replayed = step.replayed.as_deref().unwrap_or_default();
        let decided = self.applied.len();
        let rewritten = self.apply(catalog, replayed) || self.applied.len() > decided;
        let contradicts = self.apply(catalog, &step.applied);
        let stale = self.confirm(known, step);
        self.look_at_leaders(nodes);
        if let Some((ballot, number)) = step.asked {
            self.ask(ballot, number);
        }
        let faults = [
            (rewritten || contradicts, Fault::TwoValues),
            (stale, Fault::StaleConfirm),
            (self.has_ghost(catalog), Fault::Ghost),
            (!self.is_durable(catalog, nodes), Fault::NotDurable),
            (self.is_spliced(catalog, known, nodes), Fault::Spliced),
            (lowered, Fault::PromiseLowered),
        ];
        faults
            .into_iter()
            .find(|(broken, _)| *broken)
            .map(|(_, fault)| fault)
    }

    /// Records applied entries. Returns whether they contradict earlier entries in the same slots.
    fn apply(&mut self, catalog: &Catalog, entries: &[u32]) -> bool {
        let mut contradicts = false;
        for entry in entries {
            let index = catalog.entry(*entry).slot.0 as usize - 1;
            match self.applied.get(index) {
                Some(applied) => contradicts |= applied != entry,
                None => self.applied.push(*entry),
            }
        }
        contradicts
    }

    /// Whether a node's log is spliced, judged by the logs of the present leaders.
    fn is_spliced(&self, catalog: &Catalog, known: &Known, nodes: &[Arc<Known>]) -> bool {
        let adopted_by = |ballot| {
            let mut starts = nodes.iter().filter_map(|known| known.view.start());
            starts.find_map(|(leader, adopted)| (leader == ballot).then_some(adopted))
        };
        let is_decided = |slot: Slot, origin| {
            let entry = self.applied.get(slot.0 as usize - 1);
            entry.is_some_and(|entry| catalog.entry(*entry).origin == origin)
        };
        known.view.check_chain(adopted_by, is_decided).is_err()
    }

    /// Whether this step confirms a leadership that is stale.
    fn confirm(&mut self, known: &Known, step: &Step) -> bool {
        let mut stale = false;
        for (ballot, number) in &step.confirmed {
            let answers = |asked: &Question| asked.ballot == *ballot && asked.number <= *number;
            stale |= self
                .questions
                .iter()
                .filter(|asked| answers(asked))
                .any(|asked| known.applied < asked.applied || *ballot < asked.highest_leader);
            self.questions.retain(|asked| !answers(asked));
        }
        stale
    }

    fn ask(&mut self, ballot: Ballot, number: u64) {
        let same = |asked: &Question| asked.ballot == ballot && asked.number == number;
        // Of two requests that the same leadership check answers, keep only the later one, whose
        // conditions are stricter.
        self.questions.retain(|asked| !same(asked));
        self.questions.push(Question {
            ballot,
            number,
            applied: Slot(self.applied.len() as u64),
            highest_leader: self.highest_leader,
        });
        self.questions
            .sort_unstable_by_key(|asked| (asked.ballot, asked.number));
    }

    fn look_at_leaders(&mut self, nodes: &[Arc<Known>]) {
        let leading = |ballot| {
            nodes
                .iter()
                .any(|known| known.position.ballot == Some(ballot))
        };
        self.questions.retain(|asked| leading(asked.ballot));
        let leaders = nodes.iter().filter(|known| known.position.leads);
        let highest = leaders.filter_map(|known| known.position.ballot).max();
        self.highest_leader = self.highest_leader.max(highest.unwrap_or(Ballot::NONE));
    }

    /// Whether an applied entry comes from another leader than the one that wrote the last
    /// `NewLeader` entry before it.
    fn has_ghost(&self, catalog: &Catalog) -> bool {
        let mut leader = Ballot::NONE;
        self.applied.iter().any(|number| {
            let entry = catalog.entry(*number);
            match entry.kind {
                EntryKind::NewLeader => {
                    let older = entry.origin < leader;
                    leader = entry.origin;
                    older
                }
                EntryKind::Command | EntryKind::Stop => entry.origin != leader,
            }
        })
    }

    /// Whether every entry is on the disks of an accept quorum of the membership that decided last.
    fn is_durable(&self, catalog: &Catalog, nodes: &[Arc<Known>]) -> bool {
        let Some(last) = self.applied.last() else {
            return true;
        };
        let epoch = catalog.entry(*last).origin.epoch;
        let Some(membership) = catalog.set_up.membership(epoch) else {
            return false;
        };
        let members = membership.members.iter();
        let disks: Vec<_> = members.map(|id| &nodes[id.0 as usize - 1]).collect();
        self.applied.iter().enumerate().all(|(index, entry)| {
            let holders = disks.iter().filter(|known| {
                let in_log = index.checked_sub(known.compacted);
                in_log.is_none_or(|index| known.log.get(index) == Some(entry))
            });
            holders.count() >= usize::from(membership.quorums.accept)
        })
    }
}
