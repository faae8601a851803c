//! The history of a walk, and the invariants that are checked against it.

use lockd_models::checker::Disk;
use paxos::message::{Body, SyncState};
use paxos::sim::invariants::chain::Chains;
use paxos::sim::{Check, Violation};
use paxos::{Ballot, ConfirmNumber, Entry, EntryKind, NodeId, Quorums, Replica, Slot};

use super::node::State;

pub(super) type Verdict = Result<(), Violation>;

#[derive(Clone, Default)]
pub(super) struct History {
    /// Each decided entry, with the hash of the state after it.
    decided: Vec<(Entry, u32)>,
    chains: Chains,
    highest_leader: Ballot,
    questions: Vec<Question>,
}

/// A request to confirm a leadership, and the state of the cell when it was made.
#[derive(Clone, Copy)]
struct Question {
    leadership: Ballot,
    number: ConfirmNumber,
    highest_leader: Ballot,
    decided: Slot,
}

impl History {
    pub(super) fn decided(&self) -> Slot {
        Slot(self.decided.len() as u64)
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&Entry> {
        entry_in(&self.decided, slot)
    }

    pub(super) fn on_step(&mut self, replica: &Replica) -> Verdict {
        let origin_in = |slot| entry_in(&self.decided, slot).map(|entry| entry.origin);
        let is_decided = |slot, origin| origin_in(slot) == Some(origin);
        self.chains.check(replica, is_decided)
    }

    pub(super) fn on_leading(&mut self, leadership: Ballot) {
        self.highest_leader = self.highest_leader.max(leadership);
    }

    /// Checks an entry that a node has applied, which led to `state`.
    pub(super) fn on_applied(&mut self, node: NodeId, entry: Entry, state: &State) -> Verdict {
        if let Some(known) = self.get(entry.slot) {
            return must(*known == entry, Check::OneValue, || {
                format!("node {node} applies {entry:?}, but decided is {known:?}")
            });
        }
        let last = self.decided.last().map(|(last, _)| last);
        let before = last.map_or(Ballot::NONE, |last| last.origin);
        let starts = entry.kind == EntryKind::NewLeader;
        let follows = entry.origin >= before && starts == (entry.origin > before);
        let detail = || format!("node {node} applies {entry:?} after {last:?}");
        must(follows, Check::NoGhost, detail)?;
        let stops = last.is_some_and(|last| last.kind == EntryKind::Stop);
        let is_next_epoch = entry.origin.epoch > before.epoch;
        must(!stops || is_next_epoch, Check::Stop, detail)?;
        self.decided.push((entry, state.hash));
        Ok(())
    }

    pub(super) fn on_installed(&self, node: NodeId, state: &State) -> Verdict {
        let known = self.decided.get(state.slot.0 as usize - 1);
        let is_same = known.is_some_and(|(_, hash)| *hash == state.hash);
        must(is_same, Check::Snapshots, || {
            format!("node {node} installs another state of slot {}", state.slot)
        })
    }

    pub(super) fn on_asked(&mut self, leadership: Ballot, number: ConfirmNumber) {
        self.questions.push(Question {
            leadership,
            number,
            highest_leader: self.highest_leader,
            decided: self.decided(),
        });
    }

    pub(super) fn on_confirmed(
        &mut self,
        leadership: Ballot,
        number: ConfirmNumber,
        applied: Slot,
    ) -> Verdict {
        let answers =
            |asked: &mut Question| asked.leadership == leadership && asked.number <= number;
        let mut answered = self.questions.extract_if(.., answers);
        let is_current =
            answered.all(|asked| asked.highest_leader <= leadership && asked.decided <= applied);
        must(is_current, Check::Confirm, || {
            format!("{leadership} is confirmed after a later leader began")
        })
    }
}

/// Checks that a message reports no promise or acceptance that its sender's disk lacks.
pub(super) fn on_send(node: NodeId, body: &Body, disk: &Disk) -> Verdict {
    let is_durable = match body {
        Body::Prepare(prepare) => disk.promised >= prepare.ballot,
        Body::Promise(promise) => disk.promised >= promise.ballot,
        Body::Accepted(accepted) => {
            disk.accepted >= accepted.ballot
                || matches!(accepted.standing, SyncState::Unsynced { .. })
        }
        _ => true,
    };
    must(is_durable, Check::DurableBeforeSpoken, || {
        format!("node {node} sends {body:?}")
    })
}

/// Checks that an entry is on an accept quorum of its members' disks when it is first applied.
pub(super) fn on_decided<'a>(
    entry: &Entry,
    disks: impl Iterator<Item = &'a Disk>,
    quorums: Quorums,
) -> Verdict {
    let copies = disks.filter(|disk| disk.log.contains(entry)).count();
    must(
        copies >= quorums.accept.into(),
        Check::AppliedIsDecided,
        || format!("{entry:?} is applied, but only {copies} disks have it"),
    )
}

/// Checks that each prepare quorum of these disks would adopt a log with the decided entry. A disk
/// on which the entry is damaged promises nothing until it is repaired.
pub(super) fn every_quorum_keeps(entry: &Entry, disks: &[&Disk], quorums: Quorums) -> Verdict {
    let rank = |disk: &Disk| (disk.accepted, disk.end());
    disks.iter().try_for_each(|disk| {
        let has_entry = disk.covered() >= entry.slot
            || disk.log.contains(entry)
            || disk.damaged.contains(&entry.slot);
        let not_better = disks.iter().filter(|other| rank(other) <= rank(disk));
        must(
            has_entry || not_better.count() < quorums.prepare.into(),
            Check::Acknowledged,
            || format!("a quorum would adopt {:?}, without {entry:?}", disk.log),
        )
    })
}

fn entry_in(decided: &[(Entry, u32)], slot: Slot) -> Option<&Entry> {
    let (entry, _) = decided.get(slot.0.checked_sub(1)? as usize)?;
    Some(entry)
}

fn must(holds: bool, check: Check, detail: impl FnOnce() -> String) -> Verdict {
    match holds {
        true => Ok(()),
        false => Err(Violation::new(check.words(), detail())),
    }
}
