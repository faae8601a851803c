//! `instructions WORK TIMES`: repeats one kind of work `TIMES` times. `cargo xtask bench` counts
//! the instructions per repetition, and compares that with `counts.json`.

use std::process::ExitCode;

use bytes::Bytes;
use lockd_core::node::replay::Replay;
use lockd_core::state::command::{Batch, Command};
use lockd_core::state::{Effect, State};
use lockd_protocol::client::{
    About, Acquire, ClientFrame, Grant, NodeFrame, Operation, Outcome, Wait,
};
use lockd_protocol::limits::FRAME_PREFIX_BYTES;
use lockd_protocol::ticket::{Signer, Verifier};
use lockd_protocol::{CellId, LockName, Millis, Mode, Nonce, Sequence, SessionId, Token, frame};
use paxos::{
    Ballot, Config, Entry, EntryKind, Input, Membership, NodeId, Output, Recovered, Replica, Role,
    Time, Timing,
};

/// A benchmark's name, and a function that runs it a given number of times.
type Work = (&'static str, fn(u64));

const WORK: [Work; 6] = [
    ("apply", apply),
    ("replay", replay),
    ("frames", frames),
    ("replicate", replicate),
    ("relay", relay),
    ("verify", verify),
];

const SESSIONS: u64 = 64;

const CELL: CellId = CellId([7; 16]);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, times] = arguments.as_slice() else {
        WORK.iter().for_each(|(name, _)| println!("{name}"));
        return ExitCode::SUCCESS;
    };
    let work = WORK.iter().find(|(known, _)| known == name);
    let (Some((_, work)), Ok(times)) = (work, times.parse()) else {
        eprintln!("instructions: give a kind of work and how often to do it");
        return ExitCode::from(2);
    };
    work(times);
    ExitCode::SUCCESS
}

fn lock(number: u64) -> LockName {
    LockName::new(&format!("orders/{number}")).expect("a name")
}

fn acquire(number: u64) -> Operation {
    Operation::Acquire(Acquire::one(lock(number), Mode::Exclusive, Wait::Try))
}

fn open(nonce: u64) -> Command {
    Command::Open {
        nonce: Nonce(nonce.into()),
        ttl: Millis(10_000),
        identity: "billing".to_owned(),
        about: About::default(),
    }
}

/// Applies an acquisition and a release to the state machine, as each node does.
fn apply(times: u64) {
    let (mut state, mut effects) = (State::default(), Vec::new());
    for nonce in 0..SESSIONS {
        state.apply(open(nonce), &mut effects);
    }
    for cycle in 0..times {
        let session = SessionId(1 + cycle % SESSIONS);
        let first = 1 + cycle / SESSIONS * 2;
        let mut request = |sequence, operation| {
            effects.clear();
            let command = Command::Request {
                session,
                sequence: Sequence(sequence),
                acknowledged: Sequence(sequence - 1),
                operation,
            };
            state.apply(command, &mut effects);
            effects.iter().find_map(|effect| match effect {
                Effect::Reply { outcome, .. } => Some(outcome.clone()),
                _ => None,
            })
        };
        let granted = request(first, acquire(session.0)).expect("an answer");
        let release = Operation::Release {
            acquire: Sequence(first),
            token: granted.granted_token().expect("it is free"),
        };
        assert_eq!(request(first + 1, release), Some(Outcome::Released));
    }
}

/// Encodes a release and an acquisition into a log entry and replays them, as for a snapshot, while
/// a thousand sessions hold a lock each.
fn replay(times: u64) {
    const HOLDERS: u64 = 1000;
    const CYCLES_PER_ENTRY: u64 = 50;
    /// Scatters consecutive cycles over all sessions, because it is coprime to their number.
    const STRIDE: u64 = 387;
    let (mut replay, mut batch) = (Replay::default(), Batch::default());
    (0..HOLDERS).for_each(|nonce| batch.push(&open(nonce)));
    let acquisitions: Vec<Operation> = (0..HOLDERS).map(acquire).collect();
    // The first two rounds fill the state.
    let cycles = 2 * HOLDERS + times;
    for cycle in 0..cycles {
        let (holder, round) = (cycle * STRIDE % HOLDERS, cycle / HOLDERS);
        let request = |sequence, operation| Command::Request {
            session: SessionId(1 + holder),
            sequence: Sequence(sequence),
            acknowledged: Sequence(sequence - 1),
            operation,
        };
        if round > 0 {
            let (acquire, token) = (Sequence(2 * round - 1), Token(1 + cycle - HOLDERS));
            batch.push(&request(2 * round, Operation::Release { acquire, token }));
        }
        batch.push(&request(
            2 * round + 1,
            acquisitions[holder as usize].clone(),
        ));
        if (cycles - 1 - cycle).is_multiple_of(CYCLES_PER_ENTRY) {
            let (slot, payload) = (replay.slot.next(), batch.take().into());
            let entry = Entry::new(slot, Ballot::NONE, EntryKind::Command, payload);
            replay.apply(&entry).expect("an entry of this version");
        }
    }
    assert_eq!(replay.state.last_event().0, 2 * cycles - HOLDERS);
}

/// Encodes and decodes a request and its reply.
fn frames(times: u64) {
    let request = ClientFrame::Request {
        session: SessionId(9),
        sequence: Sequence(4711),
        acknowledged: Sequence(4710),
        operation: acquire(42),
    };
    let reply = NodeFrame::Reply {
        session: SessionId(9),
        sequence: Sequence(4711),
        outcome: Outcome::Granted(vec![Grant {
            want: 0,
            token: Token(123_456),
            slot: 0,
        }]),
        tickets: Vec::new(),
    };
    let mut bytes = Vec::new();
    for _ in 0..times {
        bytes.clear();
        frame::encode(&request, &mut bytes).expect("it fits");
        assert!(frame::decode::<ClientFrame>(&bytes[FRAME_PREFIX_BYTES..]).is_ok());
        bytes.clear();
        frame::encode(&reply, &mut bytes).expect("it fits");
        assert!(frame::decode::<NodeFrame>(&bytes[FRAME_PREFIX_BYTES..]).is_ok());
    }
}

/// Replicates an entry from the leader to the logs of three replicas, until it is decided.
fn replicate(times: u64) {
    let membership = Membership::first((1..=3).map(NodeId)).expect("a membership");
    let mut now = Time(1_000_000);
    let mut replicas: Vec<Replica> = (1..=3)
        .map(|node| {
            let config = Config {
                node: NodeId(node),
                seeds: Vec::new(),
                timing: Timing::default(),
                seed: node,
            };
            Replica::new(config, Recovered::fresh(membership.clone()), now).expect("sound")
        })
        .collect();
    let leads = |replica: &Replica| {
        matches!(
            replica.role(),
            Role::Leader {
                established: true,
                ..
            }
        )
    };
    while !replicas.iter().any(leads) {
        now = now.plus_micros(10_000);
        for replica in &mut replicas {
            replica.handle(now, Input::Tick);
        }
        settle(&mut replicas, now);
    }
    let leader = replicas.iter().position(leads).expect("one leads");
    for _ in 0..times {
        let payload = Bytes::from_static(&[7; 100]);
        let slot = replicas[leader].propose(now, payload).expect("it leads");
        settle(&mut replicas, now);
        assert_eq!(replicas[leader].status().decided, slot);
    }
}

/// Runs the replicas until they are idle, with instant disks and an instant network.
fn settle(replicas: &mut [Replica], now: Time) {
    let mut is_moving = true;
    while is_moving {
        is_moving = false;
        for index in 0..replicas.len() {
            while let Some(output) = replicas[index].poll_output() {
                is_moving = true;
                match output {
                    Output::Persist(batch) => {
                        replicas[index].handle(now, Input::Persisted(batch.id));
                    }
                    Output::Send { to, message } => {
                        let from = NodeId(index as u64 + 1);
                        let input = Input::Message { from, message };
                        replicas[to.0 as usize - 1].handle(now, input);
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Relays a statement and its answer through the gateway's PostgreSQL protocol code.
fn relay(times: u64) {
    const CLIENT: u8 = 0;
    const SERVER: u8 = 0x80;
    let message = |kind: u8, body: &[u8]| {
        let length = (4 + body.len() as u32).to_be_bytes();
        [&[kind], &length[..], body].concat()
    };
    let statement = message(b'Q', b"update orders set paid = true where id = 42\0");
    let answer = [message(b'C', b"UPDATE 1\0"), message(b'Z', b"I")].concat();
    let mut dialog = vec![0];
    for _ in 0..times {
        for (side, said) in [(CLIENT, &statement), (SERVER, &answer)] {
            dialog.push(side | said.len() as u8);
            dialog.extend_from_slice(said);
        }
    }
    gateway::fuzz::target("postgres_dialog").expect("there is one")(&dialog);
}

/// Verifies a ticket without a cache.
fn verify(times: u64) {
    let signer = Signer::from_seed(CELL, &[1; 32]).expect("a seed");
    let verifier = Verifier::new(CELL, [signer.public_key()]).expect("a key");
    let ticket = signer.sign(&lock(42), Token(4711), Mode::Exclusive, SessionId(9));
    for _ in 0..times {
        assert!(verifier.verify(ticket.as_str()).is_ok());
    }
}
