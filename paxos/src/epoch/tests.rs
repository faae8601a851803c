//! Changes of membership, and how a node handles its own removal.

use super::*;
use crate::interface::{Config, Timing};
use crate::message::Body;
use crate::stored::Recovered;
use crate::testing::{OWN, ballot, commands, membership, recovered, snapshot, stop};

/// Builds the state of node 1 of three in the second epoch, decided up to `decided`.
fn second(decided: u64) -> Recovered {
    Recovered {
        decided: Slot(decided),
        claimed: Slot(decided),
        ..Recovered::fresh(membership(2))
    }
}

fn replica(recovered: Recovered) -> Replica {
    let config = Config {
        node: OWN,
        seeds: vec![NodeId(2)],
        timing: Timing::default(),
        seed: 1,
    };
    Replica::new(config, recovered, Time(0)).expect("sound")
}

fn outputs(replica: &mut Replica) -> Vec<Output> {
    std::iter::from_fn(|| replica.core.pop_output()).collect()
}

fn of_epoch(slot: u64, epoch: u32) -> SnapshotMeta {
    SnapshotMeta {
        membership: membership(epoch),
        ..snapshot(slot, 1)
    }
}

#[test]
fn a_snapshot_brings_its_epoch_with_it() {
    for (epoch, entered) in [(2, false), (3, true)] {
        let mut replica = replica(second(3));
        replica.install(of_epoch(9, epoch));
        let said = outputs(&mut replica);
        assert!(
            said.iter()
                .any(|output| matches!(output, Output::Install(_)))
        );
        let told = said
            .iter()
            .any(|output| matches!(output, Output::Membership(_)));
        assert_eq!(told, entered);
        assert_eq!(replica.status().membership.epoch, Epoch(epoch));
    }
}

#[test]
fn only_a_damaged_node_installs_an_old_epochs_snapshot() {
    let mut whole = replica(second(3));
    whole.install(of_epoch(9, 1));
    assert_eq!(outputs(&mut whole), []);
    let mut damaged = replica(Recovered {
        claimed: Slot(20),
        ..second(3)
    });
    damaged.install(of_epoch(9, 1));
    assert!(!outputs(&mut damaged).is_empty());
    assert_eq!(
        damaged.status().membership.epoch,
        Epoch(2),
        "epochs only rise"
    );
}

/// Builds the second epoch's membership: nodes 2 to 4, without node 1.
fn without_own() -> Membership {
    Membership {
        members: [2, 3, 4].map(NodeId).to_vec(),
        newest: NodeId(4),
        ..membership(2)
    }
}

fn retired(replica: &mut Replica) -> bool {
    outputs(replica).contains(&Output::Retired)
}

#[test]
fn removed_node_stays_until_a_quorum_knows() {
    let mut replica = replica(recovered(commands(1..=3, 1), 1));
    replica.enter_epoch(without_own());
    assert!(outputs(&mut replica).contains(&Output::Removed(Epoch(2))));
    replica.on_removed(NodeId(2), Epoch(2));
    replica.on_removed(NodeId(2), Epoch(2));
    replica.on_removed(NodeId(9), Epoch(2));
    assert!(!retired(&mut replica), "one of three, and a stranger");
    replica.on_removed(NodeId(4), Epoch(2));
    assert!(retired(&mut replica));
    replica.on_removed(NodeId(3), Epoch(2));
    assert!(!retired(&mut replica), "once");
}

#[test]
fn removal_survives_a_restart() {
    let mut replica = replica(Recovered::fresh(without_own()));
    assert!(outputs(&mut replica).contains(&Output::Removed(Epoch(2))));
    assert!(replica.removal.is_some());
}

#[test]
fn absent_node_retires_when_told_of_its_removal() {
    let away = || replica(recovered(commands(1..=3, 1), 1));
    for (from, epoch, ends) in [(3, 2, true), (2, 2, true), (9, 2, false), (3, 1, false)] {
        let mut replica = away();
        replica.on_removed(NodeId(from), Epoch(epoch));
        assert_eq!(retired(&mut replica), ends, "node {from}, epoch {epoch}");
    }
    let mut learner = Membership::none();
    learner.context = Bytes::new();
    let mut unknown = replica(Recovered::fresh(learner));
    unknown.on_removed(NodeId(2), Epoch(2));
    assert!(retired(&mut unknown), "a seed is believed, too");
}

#[test]
fn node_that_accepted_stop_asks_before_retiring() {
    let mut ending = commands(1..=3, 1);
    ending.push(stop(4, 1));
    let ended = recovered(ending, 1);
    // An unreadable entry may be the one that ends the epoch, so a node with a damaged log must not
    // leave at once either.
    let damaged = Recovered {
        claimed: Slot(4),
        ..recovered(commands(1..=3, 1), 1)
    };
    for last in [ended, damaged] {
        let mut replica = replica(last);
        replica.on_removed(NodeId(3), Epoch(2));
        let said = outputs(&mut replica);
        assert!(!said.contains(&Output::Removed(Epoch(2))), "{said:?}");
        let asked = said.iter().any(|output| {
            matches!(output, Output::Send { to: NodeId(3), message }
                if matches!(message.body, Body::Learn(_)))
        });
        assert!(asked, "{said:?}");
        // A removed node that is two epochs behind may leave at once: the later voters have all
        // entries of earlier epochs.
        replica.on_removed(NodeId(3), Epoch(3));
        assert!(retired(&mut replica));
    }
}

#[test]
fn new_epoch_resets_open_entries_and_promise() {
    let mut replica = replica(recovered(commands(1..=3, 1), 1));
    assert_eq!(replica.status().promised, ballot(1));
    replica.enter_epoch(membership(2));
    let status = replica.status();
    assert_eq!(status.promised, crate::types::Ballot::floor(Epoch(2)));
    assert_eq!((status.end, status.membership), (Slot::NONE, membership(2)));
    assert!(!outputs(&mut replica).contains(&Output::Removed(Epoch(2))));
}
