//! Replicas that are far behind or damaged: cut logs, snapshots, and repairs from peers' copies.

use paxos::message::Body;
use paxos::{Input, Role, Slot, SnapshotMeta};

use crate::cell::Cell;

/// Has the cell decide `count` more log entries.
fn decide(cell: &mut Cell, count: usize) {
    let leader = cell.wait_for_leader();
    for _ in 0..count {
        cell.propose(leader, b"x");
    }
}

fn all_agree(cell: &Cell) -> bool {
    let first = &cell.nodes[0].applied;
    cell.nodes.iter().all(|node| node.applied == *first)
}

/// Builds a cell in which one follower lacks entries that all other nodes have compacted out of
/// their logs.
fn one_far_behind() -> (Cell, usize) {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 3);
    let away = (leader + 1) % 3;
    cell.isolate(away);
    tighten(&mut cell);
    decide(&mut cell, 400);
    cell.run_for(1_000_000);
    for node in (0..3).filter(|node| *node != away) {
        cell.take_snapshot(node);
    }
    decide(&mut cell, 20);
    (cell, away)
}

/// Lowers the limits on the entries that logs keep, so that a few entries are enough for
/// compaction.
fn tighten(cell: &mut Cell) {
    for node in &mut cell.nodes {
        node.replica.tighten(paxos::limits::Bounds {
            tail_cache_entries: 10,
            tail_slots: 10,
            log_slots: 20,
            ..Default::default()
        });
    }
}

#[test]
fn follower_behind_the_cut_gets_a_snapshot() {
    let (mut cell, away) = one_far_behind();
    cell.cut.clear();
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].installed.len(), 1);
    cell.restart(away);
    cell.run_until(all_agree);
}

#[test]
fn installed_snapshot_ends_requests_for_damage() {
    let (mut cell, away) = one_far_behind();
    cell.restart(away);
    cell.input(away, Input::Damaged(Slot(2)));
    cell.cut.clear();
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].installed.len(), 1);
    assert_eq!(cell.nodes[away].repaired, [Slot(2)]);
}

#[test]
fn evicted_entries_are_served_from_disk() {
    let (mut cell, leader) = Cell::with_leader();
    let away = (leader + 1) % 3;
    cell.isolate(away);
    tighten(&mut cell);
    decide(&mut cell, 300);
    cell.cut.clear();
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].installed, []);
}

#[test]
fn accepts_continue_during_a_snapshot_transfer() {
    let (mut cell, away) = one_far_behind();
    let leader = cell.wait_for_leader();
    cell.cut.clear();
    // Only messages sent from here on are searched for snapshot chunks.
    let before = cell.sent.len();
    let payload = vec![7; 40_000];
    for _ in 0..30 {
        cell.propose(leader, &payload);
    }
    cell.run_until(all_agree);
    let chunks = cell.sent[before..].iter();
    let chunks = chunks.filter(|(_, _, message)| matches!(message.body, Body::Chunk(_)));
    assert!(chunks.count() > 0, "node {away} was given a snapshot");
}

#[test]
fn interrupted_snapshot_transfer_resumes() {
    let (mut cell, away, leader, meta) = half_way();
    assert_eq!(cell.nodes[away].installed, []);
    // The half of the snapshot that is already on disk survives the restart, and another node may
    // send the rest.
    cell.isolate(leader);
    cell.restart(away);
    cell.run_until(|cell| cell.nodes[away].applied.len() >= meta.slot.0 as usize);
    assert_eq!(cell.nodes[away].installed, [meta.slot]);
    assert!(cell.nodes[away].stored <= meta.bytes - meta.bytes / 2);
}

#[test]
fn an_older_snapshot_is_not_installed() {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 5);
    let follower = (leader + 1) % 3;
    cell.run_for(100_000);
    let meta = cell.take_snapshot(leader);
    let before = cell.nodes[follower].applied.clone();
    cell.input(follower, Input::SnapshotReady(meta));
    assert_eq!(cell.nodes[follower].installed, []);
    assert_eq!(cell.nodes[follower].applied, before);
}

#[test]
fn a_snapshot_ahead_of_the_disk_does_not_cut_the_log() {
    let (mut cell, leader) = Cell::with_leader();
    cell.nodes[(leader + 1) % 3].stuck = true;
    decide(&mut cell, 5);
    let slow = (leader + 1) % 3;
    cell.run_for(100_000);
    cell.take_snapshot(slow);
    assert_eq!(cell.nodes[slow].replica.status().snapshot, None);
}

#[test]
fn a_leader_keeps_what_its_slowest_live_follower_lacks() {
    let (mut cell, leader) = Cell::with_leader();
    let slow = (leader + 1) % 3;
    tighten(&mut cell);
    cell.nodes[slow].stuck = true;
    decide(&mut cell, 15);
    cell.take_snapshot(leader);
    decide(&mut cell, 1);
    assert!(cell.nodes[leader].disk.log.contains_key(&Slot(2)));
    decide(&mut cell, 100);
    cell.take_snapshot(leader);
    decide(&mut cell, 1);
    let first = cell.nodes[leader].disk.log.keys().next();
    assert!(*first.unwrap() > Slot(50), "it is not kept for ever");
    cell.nodes[slow].stuck = false;
    cell.run_until(all_agree);
}

#[test]
fn damaged_entry_is_repaired_from_a_peer() {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 20);
    cell.run_for(100_000);
    let node = (leader + 1) % 3;
    tighten(&mut cell);
    decide(&mut cell, 40);
    cell.nodes[node].disk.damaged.push(Slot(7));
    cell.input(node, Input::Damaged(Slot(7)));
    cell.run_until(|cell| cell.nodes[node].repaired == [Slot(7)]);
    assert_eq!(cell.nodes[node].disk.read(Slot(1), Slot(60)).len(), 60);
}

#[test]
fn repair_does_not_overtake_pending_writes() {
    let (mut cell, leader) = Cell::with_leader();
    let node = (leader + 1) % 3;
    cell.nodes[node].stuck = true;
    decide(&mut cell, 3);
    let last = cell.propose(leader, b"last");
    cell.run_until(|cell| cell.nodes[node].applied.len() as u64 == last.0);
    // Report damage in a slot for which the disk still has a superseded entry, because the new one
    // is not written yet.
    cell.input(node, Input::Damaged(last));
    cell.nodes[node].stuck = false;
    cell.run_for(1_000_000);
    assert_eq!(cell.nodes[node].repaired, []);
    let written = cell.nodes[node].disk.read(Slot(1), last);
    assert_eq!(written, cell.nodes[node].applied);
}

#[test]
fn damage_found_at_start_is_repaired_by_any_peer() {
    for damaged in [2, 7, 20] {
        let (mut cell, leader) = Cell::with_leader();
        decide(&mut cell, 20);
        cell.run_for(100_000);
        let node = (leader + 1) % 3;
        cell.kill(node);
        cell.nodes[node].disk.damaged.push(Slot(damaged));
        cell.isolate(leader);
        cell.restart(node);
        cell.run_until(|cell| !cell.nodes[node].repaired.is_empty());
        cell.cut.clear();
        decide(&mut cell, 1);
        cell.run_until(all_agree);
        assert_eq!(cell.nodes[node].disk.read(Slot(1), Slot(21)).len(), 21);
    }
}

#[test]
fn node_missing_acknowledged_entries_does_not_vote() {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 5);
    cell.run_for(100_000);
    let (node, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // One more entry is decided by the leader and `node` only; then the copy on `node` is damaged.
    cell.isolate(other);
    let last = cell.propose(leader, b"precious");
    cell.kill(node);
    cell.nodes[node].disk.damaged.push(last);
    cell.cut.clear();
    cell.isolate(leader);
    cell.restart(node);
    cell.run_for(5_000_000);
    for node in [node, other] {
        let role = cell.nodes[node].replica.role();
        assert!(
            !matches!(role, Role::Leader { .. }),
            "the entry would be lost"
        );
    }
    assert_eq!(cell.nodes[node].replica.status().damaged, Some(last));
    cell.cut.clear();
    decide(&mut cell, 1);
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[node].repaired, [last]);
    assert!(cell.nodes[other].payloads().contains(&&b"precious"[..]));
}

#[test]
fn damage_in_two_nodes_at_different_places_loses_nothing() {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 20);
    cell.run_for(100_000);
    let healthy = leader;
    for (node, slot) in [((leader + 1) % 3, 5), ((leader + 2) % 3, 9)] {
        cell.kill(node);
        cell.nodes[node].disk.damaged.push(Slot(slot));
        cell.restart(node);
    }
    cell.restart(healthy);
    decide(&mut cell, 1);
    cell.run_until(all_agree);
    assert!(cell.nodes.iter().all(|node| node.disk.damaged.is_empty()));
    assert_eq!(cell.nodes[0].payloads().len(), 21);
}

#[test]
fn peers_snapshot_replaces_unrepairable_entries() {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 100);
    cell.run_for(100_000);
    let node = (leader + 1) % 3;
    tighten(&mut cell);
    decide(&mut cell, 40);
    for other in (0..3).filter(|other| *other != node) {
        cell.take_snapshot(other);
    }
    decide(&mut cell, 1);
    cell.nodes[node].disk.damaged.push(Slot(7));
    cell.input(node, Input::Damaged(Slot(7)));
    cell.run_until(|cell| cell.nodes[node].repaired == [Slot(7)]);
    assert_eq!(cell.nodes[node].installed, [], "its state is newer");
    decide(&mut cell, 1);
    cell.run_until(all_agree);
    cell.restart(node);
    decide(&mut cell, 1);
    cell.run_until(all_agree);
}

/// Builds a cell in which a node has received half of a large snapshot. Also returns that node, the
/// leader that sends the snapshot, and its meta.
fn half_way() -> (Cell, usize, usize, SnapshotMeta) {
    let (mut cell, leader) = Cell::with_leader();
    let away = (leader + 1) % 3;
    cell.isolate(away);
    tighten(&mut cell);
    for _ in 0..40 {
        cell.propose(leader, &vec![7; 40_000]);
    }
    cell.run_for(500_000);
    let meta = cell.take_snapshot(leader);
    assert_eq!(cell.take_snapshot((leader + 2) % 3), meta);
    decide(&mut cell, 20);
    cell.cut.clear();
    cell.run_steps_until(|cell| cell.nodes[away].stored >= meta.bytes / 2);
    (cell, away, leader, meta)
}

#[test]
fn a_part_that_was_lost_is_asked_for_again() {
    let (mut cell, away, _, meta) = half_way();
    cell.forget_messages();
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].installed.len(), 1);
    assert_eq!(
        cell.nodes[away].stored, meta.bytes,
        "nothing was sent twice"
    );
}

#[test]
fn transfer_moves_to_another_source_after_silence() {
    let (mut cell, away, leader, meta) = half_way();
    cell.isolate(leader);
    cell.run_until(|cell| !cell.nodes[away].installed.is_empty());
    assert_eq!(cell.nodes[away].stored, meta.bytes);
    cell.cut.clear();
    cell.run_until(all_agree);
}

#[test]
fn transfer_restarts_when_the_snapshot_is_replaced() {
    let (mut cell, away, leader, _) = half_way();
    let newer = cell.nodes[leader].applied.len() as u64;
    cell.take_snapshot(leader);
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].installed, [Slot(newer)]);
}

#[test]
fn parts_that_were_not_asked_for_are_dropped() {
    let (mut cell, away, leader, meta) = half_way();
    let chunks = cell
        .sent
        .iter()
        .filter(|(_, to, _)| to.0 == away as u64 + 1);
    let mut chunks = chunks.filter(|(_, _, message)| matches!(message.body, Body::Chunk(_)));
    let (from, _, old) = chunks.next().expect("half of it was sent").clone();
    let stored = cell.nodes[away].stored;
    cell.input(away, Input::Message { from, message: old });
    let body = Body::Chunk(paxos::message::Chunk {
        slot: cell.nodes[leader].replica.status().snapshot.unwrap().slot,
        crc: 0,
        offset: stored,
        bytes: vec![0; 100].into(),
    });
    let epoch = paxos::Epoch::FIRST;
    let message = paxos::Message { epoch, body };
    cell.input(away, Input::Message { from, message });
    assert_eq!(cell.nodes[away].stored, stored);
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].stored, meta.bytes);
}

#[test]
fn unhelpful_peer_is_left_for_another() {
    let (mut cell, leader) = Cell::with_leader();
    let away = (leader + 1) % 3;
    cell.isolate(away);
    tighten(&mut cell);
    decide(&mut cell, 100);
    // The leader offers entries to the lagging node, but its disk has lost one that no node has
    // needed so far.
    cell.nodes[leader].disk.damaged.push(Slot(30));
    cell.cut.clear();
    cell.run_until(all_agree);
    assert_eq!(cell.nodes[away].disk.read(Slot(1), Slot(100)).len(), 100);
    assert_eq!(
        cell.nodes[leader].repaired,
        [Slot(30)],
        "it noticed when it was asked"
    );
}

#[test]
fn leader_yields_if_it_lost_a_decision_only_it_knows() {
    let (mut cell, leader) = Cell::with_leader();
    decide(&mut cell, 5);
    cell.run_for(100_000);
    for node in &mut cell.nodes {
        node.replica.tighten(paxos::limits::Bounds {
            tail_cache_entries: 0,
            ..Default::default()
        });
    }
    // One more entry is decided by the leader and one follower, but that follower does not hear of
    // the decision.
    let (has_it, lacks_it) = ((leader + 1) % 3, (leader + 2) % 3);
    cell.isolate(lacks_it);
    let last = cell.propose(leader, b"precious");
    (0..3).for_each(|node| cell.isolate(node));
    cell.run_for(2_000_000);
    let decided = |cell: &Cell, node: usize| cell.nodes[node].replica.status().decided;
    assert_eq!(decided(&cell, leader), last);
    assert!(decided(&cell, has_it) < last);
    assert_eq!(cell.nodes[has_it].replica.status().end, last);
    // The leader's disk loses the last entry, which it has no copy of in memory. It is then elected
    // again without the promise of the follower that has the entry.
    cell.nodes[leader].disk.damaged.push(last);
    for way in [(leader, lacks_it), (lacks_it, leader)] {
        cell.cut.remove(&(way.0 as u64 + 1, way.1 as u64 + 1));
    }
    let leads = |cell: &Cell| matches!(cell.nodes[leader].replica.role(), Role::Leader { .. });
    cell.run_until(leads);
    cell.cut.clear();
    cell.run_until(|cell| cell.nodes[leader].repaired == [last]);
    decide(&mut cell, 1);
    cell.run_until(all_agree);
    assert!(cell.nodes[lacks_it].payloads().contains(&&b"precious"[..]));
}

#[test]
fn candidate_behind_the_cut_lets_others_lead() {
    let (mut cell, away) = one_far_behind();
    let leader = cell.wait_for_leader();
    let other = 3 - leader - away;
    // Only the lagging node reaches both others, so no other node can be elected at first.
    let (leader_number, other_number) = (leader as u64 + 1, other as u64 + 1);
    cell.cut.clear();
    cell.cut.insert((leader_number, other_number));
    cell.cut.insert((other_number, leader_number));
    cell.run_until(|cell| cell.nodes[away].applied.len() >= cell.nodes[other].applied.len());
    assert_eq!(cell.nodes[away].installed.len(), 1);
    decide(&mut cell, 1);
    cell.cut.clear();
    cell.run_until(all_agree);
}
