//! The undecided entries of every log are a contiguous piece of one ballot's log, and a leader only
//! appends to its log. `PROTOCOL.md` explains why agreement needs both.
//!
//! The checks read a replica's memory, so they find a spliced log at the step that splices it, long
//! before two nodes apply different entries. All simulators and models use them.

use std::collections::BTreeMap;

use crate::replica::{Replica, State};
use crate::sim::coverage::Check;
use crate::sim::invariants::Violation;
use crate::types::{Ballot, Entry, EntryKind, NodeId, Slot};

/// The properties of one replica's log that the checks need.
#[derive(Clone, Debug)]
pub struct LogView {
    node: NodeId,
    /// The ballot under which the replica leads.
    leadership: Option<Ballot>,
    end: Slot,
    /// The places where the ballot changes after an undecided entry, in the log or the stage.
    turns: Vec<Turn>,
    /// On a leader, the origin of the entry before its `NewLeader`, while that is undecided.
    adopted: Option<Ballot>,
    /// On a leader, the slot and origin of its last entry, if that is in memory.
    last: Option<(Slot, Ballot)>,
}

/// Two neighbouring entries of different ballots.
#[derive(Clone, Copy, Debug)]
struct Turn {
    /// The slot of the second entry.
    slot: Slot,
    before: Ballot,
    origin: Ballot,
    kind: EntryKind,
}

impl LogView {
    #[must_use]
    pub fn of(replica: &Replica) -> LogView {
        let acceptor = &replica.core.acceptor;
        let log = acceptor.log();
        let leadership = match &replica.state {
            State::Leader(leader) => Some(leader.ballot()),
            State::Follower | State::Candidate(_) => None,
        };
        let mut turns = Vec::new();
        add_turns(&mut turns, log.entries_from(log.decided().next()));
        add_turns(&mut turns, acceptor.staged());
        let adopted = leadership.and_then(|ballot| {
            let entries = log.entries_from(log.decided());
            let older = entries.take_while(|entry| entry.origin != ballot);
            older.last().map(|entry| entry.origin)
        });
        let last = leadership.and(log.origin(log.end()));
        LogView {
            node: replica.core.node,
            leadership,
            end: log.end(),
            turns,
            adopted,
            last: last.map(|origin| (log.end(), origin)),
        }
    }

    /// On a leader, returns its ballot and the origin of the entry that its `NewLeader` follows.
    #[must_use]
    pub fn start(&self) -> Option<(Ballot, Ballot)> {
        self.leadership.zip(self.adopted)
    }

    /// Checks that each entry follows the one after which it was proposed, or a decided one.
    /// `adopted_by` returns the origin of the last entry that a ballot's leader adopted, if known.
    ///
    /// # Errors
    /// If the log or the stage is spliced.
    pub fn check_chain(
        &self,
        adopted_by: impl Fn(Ballot) -> Option<Ballot>,
        is_decided: impl Fn(Slot, Ballot) -> bool,
    ) -> Result<(), Violation> {
        for turn in &self.turns {
            let Turn {
                slot,
                before,
                origin,
                kind,
            } = *turn;
            let follows = kind == EntryKind::NewLeader
                && before < origin
                && adopted_by(origin).is_none_or(|adopted| adopted == before);
            if !follows && !is_decided(slot.previous(), before) {
                let detail = format!(
                    "node {} has a {kind:?} of {origin} in slot {slot}, after an entry of {before}",
                    self.node
                );
                return Err(Violation::of(Check::Chain, detail));
            }
        }
        Ok(())
    }

    /// Checks that `replica`, if it has led since this view was taken, has removed no entry.
    ///
    /// # Errors
    /// If a leader has truncated its log.
    pub fn check_only_appended(&self, replica: &Replica) -> Result<(), Violation> {
        let State::Leader(leader) = &replica.state else {
            return Ok(());
        };
        let log = replica.core.acceptor.log();
        let is_replaced = |(slot, origin)| log.origin(slot).is_some_and(|now| now != origin);
        let is_cut = log.end() < self.end || self.last.is_some_and(is_replaced);
        if self.leadership == Some(leader.ballot()) && is_cut {
            let detail = format!("node {} has lost its entry in slot {}", self.node, self.end);
            return Err(Violation::of(Check::LeaderAppends, detail));
        }
        Ok(())
    }
}

fn add_turns<'a>(turns: &mut Vec<Turn>, mut entries: impl Iterator<Item = &'a Entry>) {
    let Some(mut before) = entries.next().map(|entry| entry.origin) else {
        return;
    };
    for entry in entries {
        if entry.origin != before {
            turns.push(Turn {
                slot: entry.slot,
                before,
                origin: entry.origin,
                kind: entry.kind,
            });
            before = entry.origin;
        }
    }
}

/// Checks both invariants over the steps of one run.
#[derive(Clone, Debug, Default)]
pub struct Chains {
    /// The log of each leader after its last step.
    leaders: BTreeMap<NodeId, LogView>,
    /// For each leadership, the origin of the last entry that it adopted.
    adopted: BTreeMap<Ballot, Ballot>,
}

impl Chains {
    /// Checks a replica after a step. `is_decided` says whether the entry with a slot and an origin
    /// is decided anywhere in the cell.
    ///
    /// # Errors
    /// If the log is spliced, or a leader has truncated it.
    pub fn check(
        &mut self,
        replica: &Replica,
        is_decided: impl Fn(Slot, Ballot) -> bool,
    ) -> Result<(), Violation> {
        let view = LogView::of(replica);
        if let Some(earlier) = self.leaders.get(&view.node) {
            earlier.check_only_appended(replica)?;
        }
        if let Some((ballot, adopted)) = view.start() {
            self.adopted.entry(ballot).or_insert(adopted);
        }
        view.check_chain(|ballot| self.adopted.get(&ballot).copied(), is_decided)?;
        if view.leadership.is_some() {
            self.leaders.insert(view.node, view);
        }
        Ok(())
    }
}
