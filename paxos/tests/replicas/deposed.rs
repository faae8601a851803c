//! A deposed leader and its follower learn that a later leader decided an older ballot's entry.

use paxos::message::{Behind, Body, Learned};
use paxos::planted::{Planted, plant};
use paxos::{Entry, Epoch, Input, Message, NodeId, Role};

use crate::cell::Cell;

/// A cell of five, split in two. `leader` and `follower` share a log that ends with the leader's
/// first entry, while the other three nodes have decided `entry` in that slot.
struct Split {
    cell: Cell,
    leader: usize,
    follower: usize,
    /// The previous leader, which proposed `entry`.
    proposer: usize,
    entry: Entry,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl Split {
    fn new() -> Split {
        let mut cell = Cell::of(5);
        let proposer = cell.wait_for_leader();
        cell.run_for(500_000);
        let [leader, follower, third, fourth] = [1, 2, 3, 4].map(|step| (proposer + step) % 5);
        cell.isolate(proposer);
        let slot = cell.propose(proposer, b"only on the proposer");
        // The next leader is elected without the proposer's entry, and then reaches only one
        // follower.
        cell.input(leader, Input::TakeOver { from: id(proposer) });
        let status = |cell: &Cell, node: usize| cell.nodes[node].replica.status();
        cell.run_steps_until(|cell| matches!(status(cell, leader).role, Role::Leader { .. }));
        cell.forget_messages();
        cell.cut.clear();
        for minority in [leader, follower].map(|node| id(node).0) {
            for majority in [proposer, third, fourth].map(|node| id(node).0) {
                cell.cut
                    .extend([(minority, majority), (majority, minority)]);
            }
        }
        cell.run_until(|cell| status(cell, follower).end == slot);
        // Pause the leader and its follower while the majority elects a third leader, which adopts
        // the proposer's entry.
        for paused in [true, false] {
            cell.nodes[leader].down = paused;
            cell.nodes[follower].down = paused;
            cell.run_until(|cell| status(cell, proposer).decided > slot);
        }
        let entry = cell.nodes[proposer].applied[slot.0 as usize - 1].clone();
        assert!(entry.origin < status(&cell, leader).ballot);
        assert!(matches!(status(&cell, leader).role, Role::Leader { .. }));
        Split {
            cell,
            leader,
            follower,
            proposer,
            entry,
        }
    }

    /// Delivers only the majority's decided `entry` to `node`, as if no further entries fitted into
    /// the `Learned` message.
    fn learn_entry(&mut self, node: usize) {
        let decided = self.cell.nodes[self.proposer].replica.status().decided;
        let entries = vec![self.entry.clone()];
        let (from, epoch) = (id(self.proposer), Epoch::FIRST);
        for body in [
            Body::Behind(Behind { decided }),
            Body::Learned(Learned { entries, decided }),
        ] {
            let message = Message { epoch, body };
            self.cell.input(node, Input::Message { from, message });
        }
        assert_eq!(self.cell.nodes[node].applied.last(), Some(&self.entry));
    }

    /// Whether the follower has applied only entries that the majority has decided.
    fn follower_agrees(&self) -> bool {
        let decided = &self.cell.nodes[self.proposer].applied;
        decided.starts_with(&self.cell.nodes[self.follower].applied)
    }

    fn heal_and_check(mut self) {
        self.cell.cut.clear();
        self.cell.run_until(|cell| {
            let mut nodes = cell.nodes.iter();
            nodes.all(|node| node.applied == cell.nodes[0].applied)
        });
    }
}

#[test]
fn contradicted_leader_steps_down() {
    let mut split = Split::new();
    split.learn_entry(split.leader);
    split.cell.run_for(200_000);
    assert!(split.follower_agrees());
    split.heal_and_check();
}

#[test]
fn planted_leader_makes_its_follower_decide_a_wrong_entry() {
    let _planted = plant(Some(Planted::ContradictedGoesOn));
    let mut split = Split::new();
    split.learn_entry(split.leader);
    split.cell.run_for(200_000);
    assert!(!split.follower_agrees());
}

#[test]
fn contradicted_follower_decides_nothing_of_the_deposed_leader() {
    let mut split = Split::new();
    split.learn_entry(split.follower);
    split.cell.propose(split.leader, b"never decided");
    split.cell.run_for(200_000);
    assert!(split.follower_agrees());
    split.heal_and_check();
}
