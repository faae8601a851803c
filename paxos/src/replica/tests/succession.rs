//! Tests of which node leads after a leader steps down.

use super::*;
use crate::planted::{Planted, plant};

#[test]
fn follower_takes_over_only_from_its_own_leader() {
    let mut replica = replica(recovered(commands(1..=3, 1), 1));
    let take_over = |replica: &mut Replica, from| {
        replica.handle(replica.core.now, Input::TakeOver { from });
        said(replica)
    };
    assert_eq!(take_over(&mut replica, NodeId(2)), [], "no node leads");
    gets(&mut replica, heartbeat(2));
    assert_eq!(take_over(&mut replica, NodeId(3)), [], "node 2 leads");
    let asks = Body::Prepare(Prepare {
        ballot: ballot_of(3, 1),
    });
    let said = take_over(&mut replica, NodeId(2));
    assert_eq!(said, [(2, asks.clone()), (3, asks)]);
    assert_eq!(take_over(&mut replica, NodeId(2)), [], "asked twice");
}

#[test]
fn the_follower_with_the_longest_log_succeeds() {
    let mut replica = leading(commands(1..=3, 1));
    accept(&mut replica, 3, Slot(2));
    assert_eq!(replica.successor(|_| true), Some(NodeId(2)));
    assert_eq!(replica.successor(|node| node == NodeId(3)), Some(NodeId(3)));
    replica.step_down();
    assert_eq!(replica.successor(|_| true), None);
}

/// Plants a bug in which a candidate that sees a higher ballot campaigns again at once, instead of
/// stepping down.
#[test]
fn planted_candidate_outbids_every_rival() {
    let mut replica = campaigning(Vec::new());
    let _planted = plant(Some(Planted::Duel));
    for round in [10, 12, 14, 16] {
        let bids = gets(&mut replica, prepare(round));
        let higher = |(_, body): &(u64, Body)| match body {
            Body::Prepare(prepare) => prepare.ballot.round > round,
            _ => false,
        };
        assert!(!bids.is_empty() && bids.iter().all(higher), "{bids:?}");
    }
}
