//! Tests of the leader's budget of deadlock searches.

use super::*;
use crate::limits::{DEADLOCK_STEPS_MAX, SEARCH_BURST_STEPS, SEARCH_STEPS_PER_SECOND};
use lockd_protocol::client::{Want, Wants};

const BUSY: Outcome = Outcome::Refused(Refusal::Busy);
/// A short queue for permits already takes the search to its limit.
const PERMIT: Mode = Mode::Permit { of: 1 };

struct Program {
    client: Client,
    session: SessionId,
    sequence: u64,
}

impl Program {
    fn start(cell: &mut Cell, leader: NodeId, number: u128) -> Program {
        let mut client = cell.connect_as(leader, &Role::Client(format!("team-{number}")));
        let session = cell.open_on(&mut client, number);
        Program {
            client,
            session,
            sequence: 0,
        }
    }

    /// Sends all operations before the cell runs, and returns their outcomes.
    fn burst(&mut self, cell: &mut Cell, all: impl IntoIterator<Item = Operation>) -> Vec<Outcome> {
        for operation in all {
            self.sequence += 1;
            let frame = ClientFrame::Request {
                session: self.session,
                sequence: Sequence(self.sequence),
                acknowledged: Sequence(0),
                operation,
            };
            cell.send(&self.client, frame);
        }
        let core = cell.cores.get_mut(&self.client.node).expect("a member");
        assert_eq!(core.take_pause(self.client.connection), Duration::ZERO);
        cell.run(5);
        let outcome = |frame| match frame {
            NodeFrame::Reply { outcome, .. } => Some(outcome),
            _ => None,
        };
        cell.received(&mut self.client)
            .into_iter()
            .filter_map(outcome)
            .collect()
    }

    /// Makes `count` waits for the lock "a", and returns how many were admitted.
    fn wait(&mut self, cell: &mut Cell, count: u64) -> u64 {
        let waits = (0..count).map(|_| take(Some("late"), &["a"], PERMIT));
        let mut outcomes = self.burst(cell, waits);
        outcomes.retain(|it| *it != BUSY);
        assert!(
            outcomes
                .iter()
                .all(|it| matches!(it, Outcome::Queued { .. }))
        );
        outcomes.len() as u64
    }
}

fn take(owner: Option<&str>, locks: &[&str], mode: Mode) -> Operation {
    let want = |name: &&str| Want {
        lock: LockName::new(name).expect("a name"),
        mode,
    };
    Operation::Acquire(Acquire {
        wants: Wants::All(locks.iter().map(want).collect()),
        owner: owner.map(|name| Owner {
            name: name.to_owned(),
            reentries: 1,
        }),
        ..Acquire::one(want(&"a").lock, mode, Wait::Forever)
    })
}

#[test]
fn expensive_waits_are_delayed_for_their_identity_alone() {
    let (mut cell, leader) = Cell::led();
    let mut buggy = Program::start(&mut cell, leader, 1);
    let mut neighbour = Program::start(&mut cell, leader, 2);
    // The holder waits for itself, behind a queue that is too long to search.
    let holder = take(Some("holder"), &["a"], PERMIT);
    buggy.burst(&mut cell, [holder.clone()]);
    buggy.burst(&mut cell, vec![take(None, &["a"], PERMIT); 200]);
    assert_eq!(
        buggy.burst(&mut cell, [holder]),
        [Outcome::Queued { ahead: 200 }]
    );

    let start = cell.now;
    let admitted: u64 = (0..5).map(|_| buggy.wait(&mut cell, 100)).sum();
    let earned = cell.now.micros_since(start) * SEARCH_STEPS_PER_SECOND / 1_000_000;
    let most = (SEARCH_BURST_STEPS + earned) / DEADLOCK_STEPS_MAX as u64 + 1;
    assert!(
        (most / 2..=most).contains(&admitted),
        "{admitted} of {most}"
    );
    let refused = buggy.sequence;

    assert_eq!(neighbour.wait(&mut cell, 3), 3);
    let cheap = [
        take(Some("first"), &["b"], Mode::Exclusive),
        take(Some("second"), &["b"], Mode::Exclusive),
        take(None, &["a"], PERMIT),
        Operation::Cancel {
            acquire: Sequence(2),
        },
    ];
    for operation in cheap {
        assert_ne!(buggy.burst(&mut cell, [operation])[0], BUSY);
    }
    let (session, number) = (buggy.session, 1);
    let frames = cell.ask(
        &mut buggy.client,
        ClientFrame::KeepAlive { session, number },
    );
    assert!(kept_alive(&frames, number), "{frames:?}");

    cell.run(500);
    buggy.sequence = refused - 1;
    assert_eq!(buggy.wait(&mut cell, 1), 1, "the retry is admitted");
}

#[test]
fn burst_of_nested_waits_without_a_cycle_is_not_delayed() {
    let (mut cell, leader) = Cell::led();
    let mut program = Program::start(&mut cell, leader, 1);
    program.burst(&mut cell, [take(Some("holder"), &["a"], Mode::Exclusive)]);
    for round in 0..2 {
        let owners = (0..250).map(|n| format!("{round}/{n}"));
        let outer = owners
            .clone()
            .map(|it| take(Some(&it), &[&it], Mode::Exclusive));
        program.burst(&mut cell, outer);
        let inner = owners.map(|it| take(Some(&it), &["a", "b", "c", "d"], Mode::Exclusive));
        program.burst(&mut cell, inner);
    }
    let state = cell.cores[&leader].state();
    assert_eq!(
        (state.waiter_count(), state.search_steps_of("team-1")),
        (500, 0)
    );
}
