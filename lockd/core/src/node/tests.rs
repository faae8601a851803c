//! Tests of three in-memory nodes under a virtual clock: elections, renewals, expiry, redirects and
//! broken locks.

mod cell;
mod changes;
mod contract;
mod expiries;
mod fairness;
mod gathering;
mod identity;
mod leaks;
mod listings;
mod log;
mod metrics;
mod repairs;
mod restored;
mod runs;
mod searches;
mod slow;
mod succession;
mod watching;

use super::*;
use crate::limits::ALARMS_FEW;
use cell::{Cell, Client};
use std::collections::VecDeque;
use std::time::Duration;

use lockd_protocol::client::{
    About, Acquire, Answer, ClientFrame, EndReason, NodeFrame, Operation, Outcome, Owner, Query,
    Refusal, Wait,
};
use lockd_protocol::frame::{self, Decoder};
use lockd_protocol::limits::{CLIENT_PROTOCOL_VERSION, TEXT_BYTES_MAX, TTL_MAX_MS};
use lockd_protocol::roles::Role;
use lockd_protocol::{LockName, Millis, Mode, Nonce, Sequence, SessionId, Token};
use paxos::limits::PAYLOAD_BYTES_MAX;
use paxos::{Config, Recovered, Timing};

const CELL: CellId = CellId([7; 16]);
const TTL: Millis = Millis(2000);
const NODES: u64 = 3;

fn acquire(session: SessionId, sequence: u64, wait: Wait) -> ClientFrame {
    let lock = LockName::new("a").expect("a name");
    let acquire = Acquire {
        ticket: true,
        ..Acquire::one(lock, Mode::Exclusive, wait)
    };
    request(session, sequence, Operation::Acquire(acquire))
}

fn request(session: SessionId, sequence: u64, operation: Operation) -> ClientFrame {
    let (sequence, acknowledged) = (Sequence(sequence), Sequence(sequence - 1));
    ClientFrame::Request {
        session,
        sequence,
        acknowledged,
        operation,
    }
}

fn granted(frames: &[NodeFrame]) -> Option<Token> {
    frames.iter().find_map(|frame| match frame {
        NodeFrame::Reply {
            outcome, tickets, ..
        } if tickets.len() == 1 => outcome.granted_token(),
        _ => None,
    })
}

fn kept_alive(frames: &[NodeFrame], wanted: u64) -> bool {
    let mut frames = frames.iter();
    frames.any(|f| matches!(f, NodeFrame::KeptAlive { number, .. } if *number == wanted))
}

fn ended(frames: &[NodeFrame], wanted: EndReason) -> bool {
    let mut frames = frames.iter();
    frames.any(|f| matches!(f, NodeFrame::SessionEnded { reason, .. } if *reason == wanted))
}

#[test]
fn a_grant_comes_with_a_genuine_ticket() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    let frames = cell.ask(&mut client, acquire(session, 1, Wait::Try));
    let Some(NodeFrame::Reply { tickets, .. }) = frames.first() else {
        panic!("no grant: {frames:?}");
    };
    let [ticket] = &tickets[..] else {
        panic!("no ticket: {frames:?}");
    };
    let signer = Signer::from_seed(CELL, &[1; 32]).expect("a seed");
    let verifier =
        lockd_protocol::ticket::Verifier::new(CELL, [signer.public_key()]).expect("a key");
    let ticket = verifier.verify(ticket.as_str()).expect("genuine");
    assert_eq!(
        (Some(ticket.token), ticket.session),
        (granted(&frames), session)
    );
}

#[test]
fn a_node_that_does_not_lead_names_the_leader() {
    let (mut cell, leader) = Cell::led();
    cell.run(200);
    let follower = NodeId(leader.0 % NODES + 1);
    let mut client = cell.connect(follower);
    let frames = cell.received(&mut client);
    let address = format!("127.0.0.{leader}:1");
    assert!(matches!(frames[0], NodeFrame::Welcome { .. }));
    assert!(matches!(&frames[1], NodeFrame::Members { epoch: 1, members } if members.len() == 3));
    assert_eq!(
        frames[2],
        NodeFrame::Redirect {
            leader: Some((leader, address))
        }
    );
}

#[test]
fn no_redirect_is_sent_before_the_welcome() {
    let (mut cell, leader) = Cell::led();
    let core = cell.cores.get_mut(&leader).expect("a member");
    let connection = core.client_joined("test".to_owned());
    core.role_changed(cell.now, paxos::Role::Follower { leader: None });
    let outgoing = core.take_outgoing(connection, Vec::new());
    assert_eq!(outgoing.expect("connected").bytes, []);
}

#[test]
fn bad_handshake_is_dismissed_with_the_reason() {
    let (mut cell, leader) = Cell::led();
    let hello = |version, cell| ClientFrame::Hello { version, cell };
    for (frame, wanted) in [
        (hello(3, CELL), "version 3"),
        (
            hello(CLIENT_PROTOCOL_VERSION, CellId([9; 16])),
            "looks for cell 0909",
        ),
        (
            ClientFrame::KeepAlive {
                session: SessionId(1),
                number: 1,
            },
            "must be Hello",
        ),
    ] {
        let core = cell.cores.get_mut(&leader).expect("a member");
        let connection = core.client_joined("test".to_owned());
        let mut client = Client {
            node: leader,
            connection,
            decoder: Decoder::default(),
        };
        let frames = cell.ask(&mut client, frame);
        let [NodeFrame::Bye { reason }] = &frames[..] else {
            panic!("{frames:?}")
        };
        assert!(reason.contains(wanted), "{reason}");
    }
}

#[test]
fn lock_moves_only_when_its_holder_stops_renewing() {
    let (mut cell, leader) = Cell::led();
    let (mut holder, held) = cell.open(leader, 1);
    let (mut waiter, waits) = cell.open(leader, 2);
    let first = granted(&cell.ask(&mut holder, acquire(held, 1, Wait::Try))).expect("free");
    assert_eq!(
        granted(&cell.ask(&mut waiter, acquire(waits, 1, Wait::Forever))),
        None
    );
    for number in 1..=10 {
        cell.run(TTL.0 / 2);
        for (client, session) in [(&mut holder, held), (&mut waiter, waits)] {
            let frames = cell.ask(client, ClientFrame::KeepAlive { session, number });
            assert!(kept_alive(&frames, number), "{frames:?}");
        }
    }
    // From here on only the waiter renews its session; the holder is silent.
    cell.run(TTL.0 / 2);
    cell.ask(
        &mut waiter,
        ClientFrame::KeepAlive {
            session: waits,
            number: 11,
        },
    );
    cell.run(TTL.0 / 2 + 1000);
    let second = granted(&cell.received(&mut waiter)).expect("handed on");
    assert!(second > first);
    assert!(ended(&cell.received(&mut holder), EndReason::Expired));
}

#[test]
fn a_leader_without_a_quorum_confirms_no_renewal() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    cell.paused = (1..=NODES).map(NodeId).filter(|id| *id != leader).collect();
    let frames = cell.ask(&mut client, ClientFrame::KeepAlive { session, number: 1 });
    assert!(!kept_alive(&frames, 1), "{frames:?}");
    cell.run(3000);
    let frames = cell.received(&mut client);
    assert!(!kept_alive(&frames, 1) && !ended(&frames, EndReason::Expired));
    assert!(
        frames.contains(&NodeFrame::Redirect { leader: None }),
        "it has stepped down"
    );
}

#[test]
fn sessions_locks_and_answers_survive_a_failover() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    let token = granted(&cell.ask(&mut client, acquire(session, 1, Wait::Try))).expect("free");
    cell.run(100);
    cell.paused = vec![leader];
    let next = cell.elect();
    assert_ne!(next, leader);
    let mut client = cell.connect(next);
    let frames = cell.ask(&mut client, ClientFrame::KeepAlive { session, number: 9 });
    assert!(kept_alive(&frames, 9), "{frames:?}");
    let retried = cell.ask(&mut client, acquire(session, 1, Wait::Try));
    assert_eq!(granted(&retried), Some(token));
    let acquire = Sequence(1);
    let frames = cell.ask(
        &mut client,
        request(session, 2, Operation::Release { acquire, token }),
    );
    assert!(matches!(
        &frames[..],
        [NodeFrame::Reply {
            outcome: Outcome::Released,
            ..
        }]
    ));
    // The old leader wakes up and must not believe that it still leads.
    cell.paused.clear();
    cell.run(500);
    assert!(cell.cores[&leader].leading.is_none());
}

#[test]
fn leader_stall_expires_no_session() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    // Simulate a suspend of the whole machine: every node's timers are late, but the leader was not
    // deposed.
    cell.now = cell.now.plus_micros(10 * TTL.0 * 1000);
    cell.settle();
    let leader = cell.elect();
    if leader != client.node {
        client = cell.connect(leader);
    }
    let frames = cell.ask(&mut client, ClientFrame::KeepAlive { session, number: 1 });
    assert!(kept_alive(&frames, 1), "{frames:?}");
}

#[test]
fn a_limited_wait_ends_in_time_and_leaves_the_queue() {
    let (mut cell, leader) = Cell::led();
    let (mut holder, held) = cell.open(leader, 1);
    cell.ask(&mut holder, acquire(held, 1, Wait::Try));
    let (mut waiter, waits) = cell.open(leader, 2);
    cell.ask(&mut waiter, acquire(waits, 1, Wait::For(Millis(300))));
    cell.run(290);
    assert_eq!(cell.received(&mut waiter), []);
    cell.run(20);
    let frames = cell.received(&mut waiter);
    assert!(matches!(
        &frames[..],
        [NodeFrame::Reply {
            outcome: Outcome::TimedOut,
            ..
        }]
    ));
}

#[test]
fn leader_prunes_timers_of_finished_waits() {
    let (mut cell, leader) = Cell::led();
    let (mut holder, held) = cell.open(leader, 1);
    cell.ask(&mut holder, acquire(held, 1, Wait::Try));
    let (mut waiter, waits) = cell.open(leader, 2);
    for n in 0..4 * ALARMS_FEW as u64 {
        let sequence = 2 * n + 1;
        cell.send(
            &waiter,
            acquire(waits, sequence, Wait::For(Millis(TTL_MAX_MS))),
        );
        let acquire = Sequence(sequence);
        let cancel = request(waits, sequence + 1, Operation::Cancel { acquire });
        cell.send(&waiter, cancel);
        if n % 100 == 0 {
            cell.received(&mut waiter);
        }
    }
    cell.received(&mut waiter);
    assert_eq!(cell.cores[&leader].state.waiter_count(), 0);
    let leading = cell.cores[&leader].leading.as_ref();
    let kept = leading.expect("it leads").timers.len();
    assert!(kept < 2 * ALARMS_FEW, "{kept}");
}

#[test]
fn holder_hears_of_a_break_before_its_next_renewal() {
    let (mut cell, leader) = Cell::led();
    let (mut holder, held) = cell.open(leader, 1);
    let token = granted(&cell.ask(&mut holder, acquire(held, 1, Wait::Try))).expect("free");
    let (mut operator, session) = cell.open(leader, 2);
    let lock = LockName::new("a").expect("a name");
    let operation = Operation::Break {
        lock: lock.clone(),
        reason: "stuck".into(),
        at_once: false,
    };
    let frames = cell.ask(&mut operator, request(session, 1, operation));
    let Some(NodeFrame::Reply {
        outcome: Outcome::Broken { holders, fence },
        ..
    }) = frames.first()
    else {
        panic!("not broken: {frames:?}");
    };
    assert!(*holders == [(held, token)] && *fence > token);
    // The holder reconnects, so frames that the leader pushed on the old connection are lost.
    holder = cell.connect(leader);
    cell.received(&mut holder);
    let frames = cell.ask(
        &mut holder,
        ClientFrame::KeepAlive {
            session: held,
            number: 5,
        },
    );
    assert!(matches!(
        &frames[..],
        [
            NodeFrame::Lost { .. },
            NodeFrame::KeptAlive { number: 5, .. }
        ]
    ));
    // The holder never releases. After a TTL the lock moves anyway, and the session survives.
    for number in 6..12 {
        cell.run(TTL.0 / 5);
        cell.ask(
            &mut holder,
            ClientFrame::KeepAlive {
                session: held,
                number,
            },
        );
        cell.ask(&mut operator, ClientFrame::KeepAlive { session, number });
    }
    let frames = cell.ask(&mut operator, acquire(session, 2, Wait::Try));
    assert!(
        granted(&frames).is_some_and(|token| token > *fence),
        "{frames:?}"
    );
    // The holder has not acknowledged the break, so it is notified again.
    let frames = cell.ask(
        &mut holder,
        ClientFrame::KeepAlive {
            session: held,
            number: 12,
        },
    );
    assert!(
        matches!(
            &frames[..],
            [NodeFrame::Lost { .. }, NodeFrame::KeptAlive { .. }]
        ),
        "{frames:?}"
    );
}

#[test]
fn queries_wait_for_a_leadership_check() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    cell.ask(&mut client, acquire(session, 1, Wait::Try));
    let query = Query::Locks {
        prefix: String::new(),
        after: None,
        limit: 10,
    };
    let frames = cell.ask(
        &mut client,
        ClientFrame::Query {
            id: 3,
            query,
            stale: false,
        },
    );
    let [
        NodeFrame::Answer {
            id: 3,
            answer: Answer::Locks { locks, more: false },
            stale: None,
        },
    ] = &frames[..]
    else {
        panic!("{frames:?}");
    };
    assert_eq!(locks[0].holder, Some(session));
    let frames = cell.ask(
        &mut client,
        ClientFrame::Query {
            id: 4,
            query: Query::Status,
            stale: false,
        },
    );
    let [
        NodeFrame::Answer {
            answer: Answer::Status(status),
            ..
        },
    ] = &frames[..]
    else {
        panic!("{frames:?}");
    };
    assert!(status.leading && status.sessions == 1 && status.locks == 1);
}

#[test]
fn text_too_long_for_the_log_gets_the_usual_refusal() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    let lock = LockName::new("a").expect("a name");
    let long = "x".repeat(PAYLOAD_BYTES_MAX);
    let breaks = Operation::Break {
        lock: lock.clone(),
        reason: long.clone(),
        at_once: false,
    };
    let owner = Some(Owner {
        name: long.clone(),
        reentries: 1,
    });
    let owned = Operation::Acquire(Acquire {
        owner,
        ..Acquire::one(lock, Mode::Exclusive, Wait::Try)
    });
    for (sequence, operation, text) in [
        (1, breaks.clone(), "the reason"),
        // Send the request to break the lock again, as a client would that did not get the answer.
        (1, breaks, "the reason"),
        (2, owned, "the owner's name"),
    ] {
        let frames = cell.ask(&mut client, request(session, sequence, operation));
        let refused = Outcome::Refused(Refusal::BadText {
            field: text.to_owned(),
            max: TEXT_BYTES_MAX as u32,
        });
        let [NodeFrame::Reply { outcome, .. }] = &frames[..] else {
            panic!("{frames:?}");
        };
        assert_eq!(*outcome, refused);
    }
    let open = ClientFrame::Open {
        nonce: Nonce(2),
        ttl: TTL,
        about: About::described(long),
    };
    let frames = cell.ask(&mut client, open);
    let [NodeFrame::Opened { result, .. }] = &frames[..] else {
        panic!("{frames:?}");
    };
    assert!(matches!(result, Err(Refusal::BadAbout(_))), "{result:?}");
}

#[test]
fn node_survives_extreme_request_values() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    let name = LockName::new("never seen").expect("a name");
    let release = |token| Operation::Release {
        acquire: Sequence(token),
        token: Token(token),
    };
    for (sequence, operation) in [
        (u64::MAX, release(u64::MAX)),
        (0, release(0)),
        (
            5,
            Operation::Cancel {
                acquire: Sequence(u64::MAX),
            },
        ),
        (
            6,
            Operation::Cancel {
                acquire: Sequence(6),
            },
        ),
        (
            7,
            Operation::Break {
                lock: name.clone(),
                reason: String::new(),
                at_once: true,
            },
        ),
    ] {
        for session in [session, SessionId(0), SessionId(u64::MAX)] {
            let (sequence, acknowledged) = (Sequence(sequence), Sequence(u64::MAX));
            let operation = operation.clone();
            cell.send(
                &client,
                ClientFrame::Request {
                    session,
                    sequence,
                    acknowledged,
                    operation,
                },
            );
        }
    }
    cell.received(&mut client);
    let mut out = Vec::new();
    frame::encode(
        &ClientFrame::KeepAlive {
            session,
            number: u64::MAX,
        },
        &mut out,
    )
    .expect("a frame");
    let (_, fresh) = cell.open(leader, 2);
    assert_ne!(fresh, session);
}
