//! The real state machine, behind a leader that decides each command at once and expires sessions.

use std::collections::BTreeMap;

use lockd_core::state::command::Command;
use lockd_core::state::{Effect, State};
use lockd_protocol::client::runs::{Job, JobChange, Run};
use lockd_protocol::client::{
    About, Acquire, ClientFrame, EndReason, Operation, Wait, Want, Wants,
};
use lockd_protocol::{LockName, Millis, Mode, Nonce, Sequence, SessionId, Token};
use lockd_session::Input;
use paxos::Ballot;

use crate::plan::TTL;

pub(crate) fn lock() -> LockName {
    LockName::new("nightly").expect("a valid name")
}

pub(crate) fn acquire(wait: Wait) -> Operation {
    let (lock, mode) = (lock(), Mode::Exclusive);
    Operation::Acquire(Acquire {
        wants: Wants::One(Want { lock, mode }),
        wait,
        ticket: false,
        owner: None,
        barge: false,
        delay: Millis(0),
        metadata: Default::default(),
    })
}

#[derive(Default)]
pub(crate) struct Cell {
    state: State,
    lease_ends: BTreeMap<SessionId, u64>,
    declines_until: u64,
    pub(crate) down_until: u64,
    /// The last known form of every run that was ever on record.
    pub(crate) runs: BTreeMap<Token, Run>,
}

impl Cell {
    pub(crate) fn new(declines_until: u64) -> Cell {
        let mut cell = Cell {
            declines_until,
            ..Cell::default()
        };
        cell.state.begin_leadership(Ballot::default());
        cell
    }

    pub(crate) fn job(&self) -> Option<Job> {
        self.state.job(&lock())
    }

    pub(crate) fn is_held(&self) -> bool {
        self.state.hold_count() > 0
    }

    pub(crate) fn fail_until(&mut self, until: u64) {
        self.down_until = self.down_until.max(until);
        for end in self.lease_ends.values_mut() {
            *end = (*end).max(until + TTL.0);
        }
    }

    pub(crate) fn expire_sessions(&mut self, now: u64) {
        while let Some((&session, _)) = self.lease_ends.iter().find(|(_, end)| **end <= now) {
            self.lease_ends.remove(&session);
            let leadership = Ballot::default();
            self.apply(Command::Expire {
                session,
                leadership,
            });
        }
    }

    /// Queues a holder that records nothing, and whose session ends at `until`.
    pub(crate) fn hold_plainly(&mut self, nonce: Nonce, until: u64) {
        let session = self.open(nonce, until);
        self.apply(Command::Request {
            session,
            sequence: Sequence(1),
            acknowledged: Sequence(0),
            operation: acquire(Wait::Forever),
        });
    }

    /// Returns the answer to a session's frame.
    pub(crate) fn answer(&mut self, now: u64, frame: ClientFrame) -> Input<u64> {
        let ended = Input::SessionEnded {
            reason: EndReason::Unknown,
        };
        match frame {
            ClientFrame::Open { nonce, .. } => Input::Opened {
                result: Ok(self.open(nonce, now + TTL.0)),
            },
            ClientFrame::KeepAlive { session, number }
                if self.lease_ends.contains_key(&session) =>
            {
                self.lease_ends.insert(session, now + TTL.0);
                Input::KeptAlive { number }
            }
            ClientFrame::Request {
                session,
                sequence,
                acknowledged,
                mut operation,
            } => {
                if now < self.declines_until
                    && let Operation::Job { change, .. } = &mut operation
                    && let JobChange::Start { token, .. } = &mut **change
                {
                    // No grant has this token, so the state answers as it does after a loss.
                    *token = Token(u64::MAX);
                }
                let command = Command::Request {
                    session,
                    sequence,
                    acknowledged,
                    operation,
                };
                let request = (session, sequence);
                let reply = |effect| match effect {
                    Effect::Reply {
                        session,
                        sequence,
                        outcome,
                        ..
                    } if (session, sequence) == request => Some(Input::Reply {
                        sequence,
                        outcome,
                        tickets: Vec::new(),
                    }),
                    _ => None,
                };
                self.apply(command)
                    .into_iter()
                    .find_map(reply)
                    .unwrap_or(ended)
            }
            _ => ended,
        }
    }

    fn open(&mut self, nonce: Nonce, until: u64) -> SessionId {
        let (identity, about) = ("client".to_owned(), About::default());
        let effects = self.apply(Command::Open {
            nonce,
            ttl: TTL,
            identity,
            about,
        });
        let [Effect::Opened { result: Ok(id), .. }] = effects[..] else {
            panic!("no session was opened: {effects:?}");
        };
        self.lease_ends.insert(id, until);
        id
    }

    fn apply(&mut self, command: Command) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.state.apply(command, &mut effects);
        // A run's result is final once its grant has ended.
        if effects.iter().any(|it| matches!(it, Effect::Changed(_))) {
            let runs = self.job().into_iter().flat_map(|job| job.runs);
            self.runs.extend(runs.map(|run| (run.token, run)));
        }
        effects
    }
}
