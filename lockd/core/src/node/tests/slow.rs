//! Tests of a cell whose nodes answer late, or not at all.

use super::*;

fn slow_cell(round_trip_ms: u64) -> Cell {
    let mut cell = Cell::new();
    cell.distances = (1..=NODES)
        .map(|node| (NodeId(node), round_trip_ms / 2))
        .collect();
    cell
}

#[test]
fn a_dead_holders_lock_expires_in_a_slow_cell() {
    let (mut cell, leader) = Cell::led();
    let (mut holder, session) = cell.open(leader, 1);
    assert!(granted(&cell.ask(&mut holder, acquire(session, 1, Wait::Try))).is_some());
    cell.distances = slow_cell(2000).distances;
    cell.paused.push(leader);
    let next = cell.elect();
    assert_eq!(cell.cores[&next].state.lock_count(), 1);
    cell.run(TTL.0 + 4000);
    assert_eq!(cell.cores[&next].state.lock_count(), 0);
}

#[test]
fn a_rolling_restart_never_chooses_the_distant_node() {
    for distant in (1..=NODES).map(NodeId) {
        let mut cell = Cell::new();
        cell.distances.insert(distant, 15);
        for _ in 0..6 {
            let leader = cell.elect();
            cell.run(200);
            let successor = cell.cores[&leader].successor(|_| true).unwrap();
            assert_ne!(successor, distant);
            cell.cores
                .get_mut(&successor)
                .unwrap()
                .take_over(cell.now, leader);
            // The old leader is away meanwhile, and so catches up later than the distant node.
            cell.paused.push(leader);
            cell.run(300);
            cell.paused.clear();
            cell.run(100);
        }
    }
}

#[test]
fn a_node_without_a_leader_warns_rarely_and_blames_only_silent_peers() {
    let mut cell = slow_cell(6000);
    cell.paused.push(NodeId(3));
    let warned = |cell: &Cell| cell.cores[&NodeId(1)].leaderless.unwrap().warned;
    let why = |cell: &Cell| cell.cores[&NodeId(1)].why_no_leader(cell.now);
    cell.run(4999);
    assert_eq!(warned(&cell), None);
    assert!(why(&cell).unwrap().contains("too few nodes answer"));
    cell.run(1);
    let first = Some(cell.now);
    cell.run(10_000);
    assert_eq!(warned(&cell), first);
    assert_eq!(
        why(&cell).unwrap(),
        "node 1 has had no leader for 15 s: node 2 answers after 6000 ms and hears no leader; node \
         3 does not answer; the answers are too late for an election, so check the load of \
         machines and network"
    );
    cell.run(50_000);
    assert_eq!(warned(&cell), Some(cell.now));
    cell.distances.clear();
    cell.elect();
    assert_eq!(why(&cell), None);
}
