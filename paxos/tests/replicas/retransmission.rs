//! A leader resends lost entries promptly, and late or repeated answers do not multiply them.

use paxos::limits::{Bounds, INFLIGHT_MESSAGES_MAX};
use paxos::message::Body;
use paxos::sim::Dice;
use paxos::{Input, Message, NodeId, Slot, Timing};

use crate::cell::Cell;

/// The number of entries that a follower has to catch up on.
const ENTRIES: usize = 40;

/// The number of random orders in which a test delivers its messages.
const ORDERS: u64 = 50;

/// Builds a cell whose messages carry one entry each. Returns it with a leader and a follower.
fn cell() -> (Cell, usize, usize) {
    let (mut cell, leader) = Cell::with_leader();
    for node in &mut cell.nodes {
        node.replica.tighten(Bounds {
            message_entries_bytes: 1,
            ..Bounds::default()
        });
    }
    (cell, leader, (leader + 1) % 3)
}

fn end(cell: &Cell, node: usize) -> Slot {
    cell.nodes[node].replica.status().end
}

/// Proposes an entry whose message to `follower` is lost.
fn propose_and_lose(cell: &mut Cell, leader: usize, follower: usize) {
    cell.isolate(follower);
    cell.propose(leader, b"lost");
    cell.cut.clear();
}

/// Begins a confirm round, whose message shows each follower whether it lacks entries.
fn confirm(cell: &mut Cell, leader: usize) {
    let asked = cell.nodes[leader].replica.confirm(cell.now);
    asked.expect("an established leader confirms");
}

fn has_entries((.., message): &(NodeId, NodeId, Message)) -> bool {
    matches!(&message.body, Body::Accept(accept) if !accept.entries.is_empty())
}

fn entries_sent(cell: &Cell) -> usize {
    cell.sent.iter().filter(|sent| has_entries(sent)).count()
}

/// Delivers the messages of replication in a random order, and some of them again, until none is
/// left. No time passes. Fails if the leader sends more than a probe and a window per entry.
fn reorder_and_duplicate(cell: &mut Cell, seed: u64) {
    let mut dice = Dice::new(seed);
    cell.sent.clear();
    let mut in_flight = cell.take_messages();
    while !in_flight.is_empty() {
        let index = dice.index(in_flight.len());
        let (from, to, message) = match dice.chance(0.1) {
            true => in_flight[index].clone(),
            false => in_flight.swap_remove(index),
        };
        // Requests to learn are dropped, so that the entries come from replication alone.
        if matches!(message.body, Body::Accept(_) | Body::Accepted(_)) {
            cell.input(to.0 as usize - 1, Input::Message { from, message });
        }
        in_flight.extend(cell.take_messages());
        let sent = entries_sent(cell);
        assert!(
            sent <= (1 + INFLIGHT_MESSAGES_MAX) * ENTRIES,
            "seed {seed}: {sent} messages for {ENTRIES} entries"
        );
    }
}

#[test]
fn late_copies_of_answers_resend_nothing() {
    let (mut cell, leader, follower) = cell();
    cell.sent.clear();
    for _ in 0..2 {
        propose_and_lose(&mut cell, leader, follower);
        cell.propose(leader, b"shows the gap");
    }
    let mut answers = std::mem::take(&mut cell.sent);
    answers.retain(|(from, ..)| from.0 as usize == follower + 1);
    let is_gap = |body: &Body| matches!(body, Body::Accepted(accepted) if accepted.gap);
    assert!(answers.iter().any(|(.., message)| is_gap(&message.body)));
    for (from, _, message) in answers.into_iter().cycle().take(100) {
        cell.input(leader, Input::Message { from, message });
        cell.settle();
    }
    assert_eq!(entries_sent(&cell), 0);
}

#[test]
fn reordered_answers_do_not_flood_a_lagging_follower() {
    for seed in 0..ORDERS {
        let (mut cell, leader, follower) = cell();
        for _ in 0..ENTRIES {
            propose_and_lose(&mut cell, leader, follower);
        }
        confirm(&mut cell, leader);
        reorder_and_duplicate(&mut cell, seed);
        assert_eq!(end(&cell, follower), end(&cell, leader), "seed {seed}");
    }
}

/// A follower that refills a damaged log reports a gap in every answer, even to a repeated entry.
#[test]
fn reordered_answers_do_not_flood_a_damaged_follower() {
    for seed in 0..ORDERS {
        let (mut cell, leader, follower) = cell();
        let slots = (0..ENTRIES).map(|_| cell.propose(leader, b"x")).collect();
        cell.nodes[follower].disk.damaged = slots;
        cell.restart(follower);
        assert_eq!(end(&cell, follower), Slot(1));
        confirm(&mut cell, leader);
        reorder_and_duplicate(&mut cell, seed);
        assert_eq!(end(&cell, follower), end(&cell, leader), "seed {seed}");
    }
}

#[test]
fn successive_losses_are_repaired_without_a_heartbeat() {
    let (mut cell, leader, follower) = cell();
    for _ in 0..ENTRIES {
        propose_and_lose(&mut cell, leader, follower);
        let last = cell.propose(leader, b"shows the gap");
        assert_eq!(end(&cell, follower), last);
    }
}

#[test]
fn lost_retransmission_is_repeated_with_the_next_heartbeat() {
    let (mut cell, leader, follower) = cell();
    propose_and_lose(&mut cell, leader, follower);
    confirm(&mut cell, leader);
    cell.sent.clear();
    cell.run_steps_until(|cell| entries_sent(cell) > 0);
    cell.forget_messages();
    cell.settle();
    assert!(end(&cell, follower) < end(&cell, leader));
    cell.run_for(Timing::default().heartbeat_micros);
    assert_eq!(end(&cell, follower), end(&cell, leader));
}
