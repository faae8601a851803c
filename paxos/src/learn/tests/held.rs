//! Tests of a catch-up whose node holds the entries, but does not know them to be decided.

use super::*;

/// Builds a voter with 3000 undecided entries, which has asked node 2 from the last of them.
fn asking() -> (Core, Learning) {
    let mut core = core(recovered(commands(1..=3000, 1), 1));
    let mut learning = Learning::new(core.now, Slot(3000));
    learning.on_behind(&mut core, NodeId(2), Slot(5000));
    assert_eq!(asked(&mut core), [request_from(3000)]);
    (core, learning)
}

fn request_from(first: u64) -> (u64, u64, u64) {
    (2, first, first + OPEN_SLOTS_MAX)
}

#[test]
fn held_entries_are_decided_in_one_round_trip() {
    let (mut core, mut learning) = asking();
    learning.on_learned(&mut core, NodeId(2), answer(commands(3000..=3005, 1), 5000));
    assert_eq!(core.acceptor.log().decided(), Slot(3005));
    assert_eq!(asked(&mut core), [request_from(3006)]);
}

#[test]
fn peer_with_another_entry_is_asked_from_the_start() {
    let (mut core, mut learning) = asking();
    learning.on_learned(&mut core, NodeId(2), answer(commands(3000..=3005, 2), 5000));
    assert_eq!(core.acceptor.log().decided(), Slot::NONE);
    assert_eq!(asked(&mut core), [request_from(1)]);
    learning.on_behind(&mut core, NodeId(2), Slot(5000));
    learning.on_learned(&mut core, NodeId(2), answer(commands(1..=5, 1), 5000));
    assert_eq!(asked(&mut core), [request_from(6)]);
}

#[test]
fn peer_that_has_decided_less_is_asked_from_its_last_decided_slot() {
    let (mut core, mut learning) = asking();
    learning.on_learned(&mut core, NodeId(2), answer(Vec::new(), 2000));
    assert_eq!(asked(&mut core), [request_from(2000)]);
}

#[test]
fn peer_that_cannot_read_the_entry_is_not_asked_again_at_once() {
    let (mut core, mut learning) = asking();
    learning.on_learned(&mut core, NodeId(2), answer(Vec::new(), 5000));
    assert_eq!(asked(&mut core), []);
}
