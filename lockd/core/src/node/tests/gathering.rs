//! Tests of batching: which commands share a log entry, and how long they wait for more.

use super::*;
use crate::limits::PROMPT_BACKOFF_MAX;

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

/// The virtual time of one step of the cell. An entry is decided in about four steps.
const STEP_MICROS: u64 = 100;

/// A client on its own connection that asks again some steps after each answer.
struct Worker {
    client: Client,
    session: SessionId,
    pause: u64,
    /// The step at which the next request is sent, or the unanswered one was sent.
    asks_at: u64,
    /// The number of steps that each request has taken.
    latencies: Vec<u64>,
}

/// Runs workers with these pauses, which start one after the other. Returns their latencies, and
/// the number of log entries.
fn work(pauses: &[u64], steps: u64) -> (Vec<Vec<u64>>, u64) {
    let (mut cell, leader, ..) = gathering();
    let mut workers = Vec::new();
    for (number, &pause) in (0..).zip(pauses) {
        let (client, session) = cell.open(leader, u128::from(100 + number));
        let (asks_at, latencies) = (number, Vec::new());
        workers.push(Worker {
            client,
            session,
            pause,
            asks_at,
            latencies,
        });
    }
    let before = entries(&cell, leader);
    for step in 0..steps {
        for worker in workers.iter().filter(|it| it.asks_at == step) {
            let sequence = worker.latencies.len() as u64 + 1;
            cell.send(&worker.client, acquire(worker.session, sequence, Wait::Try));
        }
        cell.step();
        for worker in &mut workers {
            if !cell.received_so_far(&mut worker.client).is_empty() {
                worker.latencies.push(step - worker.asks_at);
                worker.asks_at = step + worker.pause;
            }
        }
        cell.now = cell.now.plus_micros(STEP_MICROS);
    }
    let latencies = workers.into_iter().map(|worker| worker.latencies);
    (latencies.collect(), entries(&cell, leader) - before)
}

#[test]
fn a_lone_busy_client_never_waits() {
    for pause in 1..20 {
        let (latencies, _) = work(&[pause], 1000);
        let first = latencies[0][0];
        assert!(latencies[0].iter().all(|it| *it <= first), "{latencies:?}");
    }
}

#[test]
fn busy_clients_come_to_share_each_entry() {
    let (latencies, entries) = work(&[1; 6], 2000);
    for own in latencies {
        assert!(own.len() as u64 > entries * 9 / 10, "{own:?} in {entries}");
    }
}

#[test]
fn a_client_that_misses_its_waves_is_seldom_awaited() {
    let (alone, _) = work(&[1], 100);
    let decision = alone[0][0];
    for pause in 1..6 * decision {
        let (latencies, _) = work(&[pause, 23], 10_000);
        // Without waves, a request waits for at most one other entry.
        let delayed = latencies[1].iter().filter(|it| **it > 2 * decision + 1);
        // The first two misses cost the same, and each further one doubles the time to the next.
        let most = PROMPT_BACKOFF_MAX as usize + 2;
        assert!(delayed.count() <= most, "pause {pause}: {:?}", latencies[1]);
    }
}

#[test]
fn the_wait_for_a_missing_client_ends_after_the_time_of_one_decision() {
    let (mut wave, mut pace) = (wave::Wave::default(), wave::Pace::default());
    let mut now = Time(0);
    for _ in 0..100 {
        wave.asked(now, &mut pace, false);
        assert_eq!(wave.expected_until(), None);
        wave.proposed(now);
        now = now.plus_micros(800);
        wave.answered(now, &mut pace);
    }
    let wait = wave.expected_until().expect("awaited").micros_since(now);
    assert!((700..=800).contains(&wait), "{wait}");
}

#[test]
fn slow_signing_does_not_make_a_prompt_client_miss_its_wave() {
    let (mut wave, mut pace) = (wave::Wave::default(), wave::Pace::default());
    let mut now = Time(0);
    for round in 0..100 {
        wave.asked(now, &mut pace, false);
        wave.proposed(now);
        now = now.plus_micros(800);
        wave.answered(now, &mut pace);
        now = now.plus_micros(900);
        wave.sent(now);
        let ends = wave.expected_until();
        now = now.plus_micros(100);
        assert!(round < 20 || ends > Some(now), "round {round}");
        // The leader extends its wait for requests only when it has sent new answers.
        wave.sent(now);
        assert_eq!(wave.expected_until(), ends);
    }
}

#[test]
fn a_client_that_queues_for_its_locks_is_not_awaited() {
    let (mut wave, mut pace) = (wave::Wave::default(), wave::Pace::default());
    let mut now = Time(0);
    for is_acquisition in [true, false].repeat(50) {
        wave.asked(now, &mut pace, is_acquisition);
        wave.proposed(now);
        now = now.plus_micros(800);
        wave.answered(now, &mut pace);
        assert_eq!(wave.expected_until(), None);
    }
}
