//! Tests of batching: which commands share a log entry, and how long they wait for more.

use super::*;

const BATCH_MILLIS: u64 = 4;

/// Returns a test cell that batches commands, its leader, and one client with three sessions.
fn gathering() -> (Cell, NodeId, Client, [SessionId; 3]) {
    let mut cell = Cell::with(Timing {
        batch_micros: BATCH_MILLIS * 1000,
        ..Timing::default()
    });
    let leader = cell.elect();
    let mut client = cell.connect(leader);
    let sessions = [1, 2, 3].map(|nonce| cell.open_on(&mut client, nonce));
    (cell, leader, client, sessions)
}

fn entries(cell: &Cell, node: NodeId) -> u64 {
    cell.cores[&node].replica.status().end.0
}

#[test]
fn commands_wait_for_an_undecided_entry_but_not_for_long() {
    let (mut cell, leader, mut client, sessions) = gathering();
    let before = entries(&cell, leader);
    cell.paused = (1..=NODES).map(NodeId).filter(|id| *id != leader).collect();
    for session in sessions {
        cell.ask(&mut client, acquire(session, 1, Wait::Try));
        assert_eq!(entries(&cell, leader), before + 1);
    }
    cell.run(BATCH_MILLIS);
    assert_eq!(entries(&cell, leader), before + 2);
}

#[test]
fn queueing_acquisition_is_batched_with_the_release() {
    let (mut cell, leader, mut client, [holder, next, _]) = gathering();
    let token = granted(&cell.ask(&mut client, acquire(holder, 1, Wait::Forever)));
    let token = token.expect("a free lock is granted at once");
    let before = entries(&cell, leader);
    assert_eq!(cell.ask(&mut client, acquire(next, 1, Wait::Forever)), []);
    let acquire = Sequence(1);
    let release = request(holder, 2, Operation::Release { acquire, token });
    assert!(granted(&cell.ask(&mut client, release)) > Some(token));
    assert_eq!(entries(&cell, leader), before + 1);
}

#[test]
fn batching_delays_no_try_and_a_lone_waiter_briefly() {
    let (mut cell, leader, mut client, [holder, trying, waiting]) = gathering();
    cell.ask(&mut client, acquire(holder, 1, Wait::Try));
    assert_eq!(
        cell.ask(&mut client, acquire(trying, 1, Wait::Try)).len(),
        1
    );
    cell.run(BATCH_MILLIS);
    cell.ask(&mut client, acquire(waiting, 1, Wait::Forever));
    assert!(cell.cores[&leader].next_turn() <= cell.now.plus_micros(BATCH_MILLIS * 1000));
    cell.run(BATCH_MILLIS);
    assert!(cell.cores[&leader].state.is_waiting(waiting, Sequence(1)));
}

#[test]
fn acquisition_after_undecided_release_is_not_delayed() {
    let (mut cell, leader, mut client, [holder, next, _]) = gathering();
    let token = granted(&cell.ask(&mut client, acquire(holder, 1, Wait::Try))).expect("free");
    let release = Operation::Release {
        acquire: Sequence(1),
        token,
    };
    cell.send(&client, request(holder, 2, release));
    cell.turn(leader);
    assert!(granted(&cell.ask(&mut client, acquire(next, 1, Wait::Forever))) > Some(token));
}

#[test]
fn a_spare_follower_does_not_keep_a_leader_from_stopping() {
    let (cell, leader, ..) = gathering();
    let lags = |node| entries(&cell, NodeId(node)) < entries(&cell, leader);
    assert!((1..=NODES).any(lags));
    assert!(!cell.cores[&leader].is_indispensable());
}
