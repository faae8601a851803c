//! The replicated lock state machine: sessions, locks, queues, tokens.
//!
//! [`State::apply`] takes decided commands in log order and reports their consequences as
//! [`Effect`]s. It is deterministic: nothing in this module reads a clock, draws a random number or
//! depends on the order of a hash map. Each decision based on time (an expiry, the end of a wait,
//! the end of a break) is a command that names the leadership which made it, and has no effect
//! under another one.
//!
//! * [`command`]: the commands in the log.
//! * `opening`: opens a session and binds it to an identity.
//! * `session`: a session, its window of answers and its acquisitions.
//! * `small_map`: the map in which a session keeps its answers and acquisitions.
//! * `lock`: a lock, its holders and its queue. `holds` and `ranked_map`: their containers.
//! * `acquire`: from a request to a grant, or to a place in the queues.
//! * `settle`: ends holds and waits, and grants to the next waiters.
//! * `events`: changes of holds, their numbers, and metadata.
//! * `deadlock`: deadlock detection. `suspects`: its shortcuts.
//! * `breaking`: taking a lock from its holders.
//! * `silence`: sessions that have stopped renewing, for the next leadership.
//! * `jobs`: the last runs of scheduled jobs.
//! * `footprint`: estimates of the memory that each identity takes.
//! * `founding`: the initial state of a cell that replaces a lost one.
//! * [`listing`]: queries. [`holders`]: listings for watches.
//! * [`snapshot`]: the whole state as bytes, and back.
//! * `hint`: data in which replicas may differ. `steps`: counts work for the scaling tests.

mod acquire;
mod breaking;
pub mod command;
mod deadlock;
mod events;
mod footprint;
mod founding;
mod hint;
pub mod holders;
mod holds;
mod jobs;
pub mod listing;
mod lock;
mod opening;
mod ranked_map;
mod session;
mod settle;
mod silence;
mod small_map;
pub mod snapshot;
mod steps;
mod suspects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use lockd_protocol::client::{EndReason, Event, Grant, Operation, Outcome, Refusal};
use lockd_protocol::limits::{SESSION_WINDOW, TEXT_BYTES_MAX};
use lockd_protocol::{EventNumber, LockName, Millis, Mode, Nonce, Sequence, SessionId, Token};
use paxos::Ballot;

use command::Command;
use lock::{Closed, Hold, Lock, Waiter};
use session::{Acquisition, Replay, Session};

/// A consequence of an applied command. A leader acts on all effects; a follower only records
/// [`Changed`](Effect::Changed).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Answer to an attempt to open a session.
    Opened {
        /// The nonce with which the client tried to open the session.
        nonce: Nonce,
        /// The opened session's id, or the reason why the opening was refused.
        result: Result<SessionId, Refusal>,
    },
    /// A reply to a client: the answer to its request, or the result of its wait for a lock.
    Reply {
        session: SessionId,
        sequence: Sequence,
        outcome: Outcome,
        /// The facts to be signed into each ticket that the client requested.
        tickets: Vec<Claim>,
    },
    /// An acquisition was queued with a timeout, for which the leader must start a timer.
    WaitBegan {
        session: SessionId,
        /// The sequence number of the acquisition within its session.
        acquire: Sequence,
        /// The timeout of the acquisition's wait for the lock.
        limit: Millis,
    },
    /// A lock is being taken from its holder. The holder has to be told.
    BreakBegan {
        lock: LockName,
        session: SessionId,
        /// The sequence number of the holder's acquisition.
        acquire: Sequence,
        /// The token of the grant that an operator is breaking.
        token: Token,
        reason: String,
        /// The holder's session TTL, after which the broken lock may pass to another client whether
        /// or not the holder has answered.
        ttl: Millis,
        /// True if the operator broke the lock at once, so that it was taken without waiting for
        /// the holder.
        at_once: bool,
    },
    /// A lock stays unavailable for a while, because the session of its holder expired.
    Closed {
        lock: LockName,
        /// The token of the grant that ended with its expired session.
        token: Token,
        /// How long the lock stays unavailable after its holder's session expired.
        span: Millis,
    },
    /// The log no longer records the session as having stopped renewing, so its renewals can be
    /// answered.
    Heard { session: SessionId },
    /// A session ended, or a command named a session that does not exist.
    Ended {
        session: SessionId,
        reason: EndReason,
    },
    /// A grant of a lock began, changed or ended.
    Changed(Event),
}

/// The facts about a grant that a ticket certifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The name that the ticket certifies: the lock's, or for a semaphore the name of the single
    /// permit.
    pub lock: LockName,
    pub token: Token,
    /// The mode in which the lock is held: exclusive, shared, or as a semaphore's permit.
    pub mode: Mode,
}

/// Everything that the replicas of a cell agree on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// The open sessions, boxed so that the B-tree's nodes stay small: every request looks up its
    /// session here.
    sessions: BTreeMap<SessionId, Box<Session>>,
    nonces: BTreeMap<Nonce, SessionId>,
    accounts: footprint::Accounts,
    locks: BTreeMap<LockName, Lock>,
    /// How many grants are held.
    hold_count: usize,
    /// Every waiting acquisition, by its cell-wide queue position.
    waiters: BTreeMap<u64, Waiter>,
    /// The queue positions of the waiters that want several locks, indexed by each of those locks.
    several: BTreeMap<LockName, BTreeSet<u64>>,
    /// The queue positions of the waits that may be on a cycle: see [`suspects`].
    suspects: hint::Hint<BTreeSet<u64>>,
    closed: BTreeMap<LockName, Closed>,
    /// For each session that has stopped renewing, a lower bound on the time since its last
    /// renewal.
    silent: BTreeMap<SessionId, Millis>,
    last_session: SessionId,
    last_token: Token,
    last_place: u64,
    last_event: EventNumber,
    leadership: Option<Ballot>,
    jobs: BTreeMap<LockName, jobs::Packed>,
    /// Whether the log has ever had a change to a job, even one without effect.
    records_runs: bool,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl State {
    /// Records a new leadership, which voids the time-based commands of earlier ones.
    pub fn begin_leadership(&mut self, leadership: Ballot) {
        self.leadership = Some(leadership);
    }

    /// Applies one decided command and appends its consequences to `effects`.
    pub fn apply(&mut self, command: Command, effects: &mut Vec<Effect>) {
        match command {
            Command::Open {
                nonce,
                ttl,
                identity,
                about,
            } => {
                let result = self.open(nonce, ttl, &identity, about);
                effects.push(Effect::Opened { nonce, result });
            }
            Command::Request {
                session,
                sequence,
                acknowledged,
                operation,
            } => {
                self.records_runs |= matches!(operation, Operation::Job { .. });
                self.request(session, sequence, acknowledged, Ok(operation), effects);
            }
            Command::Refuse {
                session,
                sequence,
                acknowledged,
                refusal,
            } => {
                self.request(session, sequence, acknowledged, Err(refusal), effects);
            }
            Command::Expire {
                session,
                leadership,
            } => {
                if self.leadership == Some(leadership) && self.sessions.contains_key(&session) {
                    self.end_session(session, EndReason::Expired, effects);
                }
            }
            Command::TimeOut {
                session,
                acquire,
                leadership,
            } => {
                if self.leadership == Some(leadership) {
                    self.time_out(session, acquire, effects);
                }
            }
            Command::Reopen {
                lock,
                token,
                leadership,
            } => {
                if self.leadership == Some(leadership) {
                    self.reopen(lock, token, effects);
                }
            }
            Command::FinishBreak {
                lock,
                token,
                leadership,
            } => {
                if self.leadership == Some(leadership) {
                    self.finish_break(&lock, token, effects);
                }
            }
            Command::Silent {
                session,
                spent,
                leadership,
            } => {
                if self.leadership == Some(leadership) {
                    self.note_silent(session, spent);
                }
            }
            Command::Heard {
                session,
                leadership,
            } => {
                if self.leadership == Some(leadership) {
                    self.note_heard(session, effects);
                }
            }
        }
    }

    /// Executes or refuses a new request. A retry gets the first answer.
    fn request(
        &mut self,
        id: SessionId,
        sequence: Sequence,
        acknowledged: Sequence,
        operation: Result<Operation, Refusal>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get_mut(&id) else {
            effects.push(Effect::Ended {
                session: id,
                reason: EndReason::Unknown,
            });
            return;
        };
        // A client cannot acknowledge the answer to the request that it is still making.
        session.acknowledge(acknowledged.min(Sequence(sequence.0.saturating_sub(1))));
        self.accounts.update(session);
        match session.replay(sequence) {
            Replay::New => {}
            Replay::Acquisition => {
                let operation = operation.as_ref().ok();
                effects.push(self.describe_acquisition(id, sequence, operation));
                return;
            }
            Replay::Answered(outcome) => {
                let tickets = match (&outcome, &operation) {
                    (Outcome::Downgraded, Ok(Operation::Downgrade { acquire, .. })) => {
                        self.claims(id, *acquire)
                    }
                    _ => Vec::new(),
                };
                effects.push(Effect::Reply {
                    session: id,
                    sequence,
                    outcome,
                    tickets,
                });
                return;
            }
        }
        if sequence > session.window_end() {
            let refusal = Refusal::WindowExceeded {
                sequence: sequence.0,
                window: SESSION_WINDOW,
            };
            effects.push(reply(id, sequence, Outcome::Refused(refusal)));
            return;
        }
        let outcome = match operation {
            Ok(operation) => self.execute(id, sequence, operation, effects),
            Err(refusal) => Some(Outcome::Refused(refusal)),
        };
        if let Some(outcome) = outcome {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.answer(sequence, outcome.clone());
                self.accounts.update(session);
            }
            effects.push(reply(id, sequence, outcome));
        }
    }

    /// Executes a request for the first time. Returns `None` if the reply is already in `effects`.
    fn execute(
        &mut self,
        id: SessionId,
        sequence: Sequence,
        operation: Operation,
        effects: &mut Vec<Effect>,
    ) -> Option<Outcome> {
        match operation {
            Operation::Acquire(acquire) => {
                let waiter = Waiter {
                    session: id,
                    sequence,
                    acquire,
                };
                self.acquire(waiter, effects).err()
            }
            Operation::Cancel { acquire } => {
                self.cancel(id, acquire, effects);
                Some(Outcome::CancelDone)
            }
            Operation::Release { acquire, token } => {
                Some(self.release(id, acquire, token, effects))
            }
            Operation::Downgrade {
                acquire,
                token,
                ticket,
            } => {
                let outcome = self.downgrade(id, acquire, token, ticket, effects);
                if outcome != Outcome::Downgraded {
                    return Some(outcome);
                }
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.answer(sequence, outcome.clone());
                    self.accounts.update(session);
                }
                effects.push(Effect::Reply {
                    session: id,
                    sequence,
                    outcome,
                    tickets: self.claims(id, acquire),
                });
                None
            }
            Operation::Close => {
                effects.push(reply(id, sequence, Outcome::Closed));
                self.end_session(id, EndReason::Closed, effects);
                None
            }
            Operation::Break {
                lock,
                reason,
                at_once,
            } => Some(self.break_lock(&lock, None, reason, at_once, effects)),
            Operation::BreakGrant {
                lock,
                token,
                reason,
                at_once,
            } => Some(self.break_lock(&lock, Some(token), reason, at_once, effects)),
            Operation::SetMetadata {
                acquire,
                token,
                expect,
                value,
            } => Some(self.set_metadata(id, acquire, token, expect, value, effects)),
            Operation::Job { lock, change } => {
                let changed = self.change_job(id, lock, *change);
                Some(changed.unwrap_or_else(Outcome::Refused))
            }
            // The protocol's enum may grow: a node that does not know an operation must not
            // guess, and every node of one version decides alike.
            _ => Some(Outcome::Refused(Refusal::Busy)),
        }
    }

    /// Rebuilds the current reply for an acquisition that is still held or waited for. `request` is
    /// the retried operation, if known.
    fn describe_acquisition(
        &self,
        id: SessionId,
        sequence: Sequence,
        request: Option<&Operation>,
    ) -> Effect {
        let session = self.sessions.get(&id);
        let outcome = match session.and_then(|session| session.acquisitions().get(&sequence)) {
            None => Outcome::Over,
            Some(acquisition) => match acquisition.place() {
                Some(place) => self.queued(place),
                None => Outcome::Granted(self.grants(acquisition, request)),
            },
        };
        Effect::Reply {
            session: id,
            sequence,
            outcome,
            tickets: self.claims(id, sequence),
        }
    }

    /// Returns an acquisition's grants, each with its lock's index in `request`: a reentered lock
    /// may have had another index in the acquisition that first took it.
    fn grants(&self, acquisition: &Acquisition, request: Option<&Operation>) -> Vec<Grant> {
        let wants = match request {
            Some(Operation::Acquire(acquire)) => acquire.wants.each(),
            _ => &[],
        };
        let holds = self.holds(acquisition);
        let grants = holds.map(|(name, hold)| {
            let want = wants.iter().position(|want| want.lock == *name);
            Grant {
                want: want.map_or(hold.want, |want| want as u32),
                ..hold.grant()
            }
        });
        grants.collect()
    }

    /// Returns the facts to be signed into an acquisition's tickets, if tickets were requested.
    fn claims(&self, id: SessionId, acquire: Sequence) -> Vec<Claim> {
        let session = self.sessions.get(&id);
        let Some(acquisition) = session.and_then(|session| session.acquisitions().get(&acquire))
        else {
            return Vec::new();
        };
        self.holds(acquisition)
            .filter(|(_, hold)| hold.ticket)
            .map(|(name, hold)| claim(name, hold))
            .collect()
    }

    fn holds<'a>(
        &'a self,
        acquisition: &'a Acquisition,
    ) -> impl Iterator<Item = (&'a LockName, &'a Hold)> {
        acquisition.held().filter_map(|(name, token)| {
            let lock = self.locks.get(name)?;
            Some((name, lock.holds.get(token)?))
        })
    }
}

fn claim(name: &LockName, hold: &Hold) -> Claim {
    let lock = match hold.mode {
        // Appending the permit's number cannot fail, because the name's length was checked when the
        // permit was requested.
        Mode::Permit { .. } => name.of_permit(hold.slot).unwrap_or_else(|_| name.clone()),
        _ => name.clone(),
    };
    Claim {
        lock,
        token: hold.token,
        mode: hold.mode,
    }
}

fn reply(session: SessionId, sequence: Sequence, outcome: Outcome) -> Effect {
    Effect::Reply {
        session,
        sequence,
        outcome,
        tickets: Vec::new(),
    }
}

/// Checks an operation against the limits that do not depend on the state. A valid operation fits
/// into a log entry.
///
/// # Errors
/// The refusal that [`State::apply`] would answer with.
pub fn check_operation(operation: &Operation) -> Result<(), Refusal> {
    match operation {
        Operation::Acquire(acquire) => acquire::check(acquire),
        Operation::Break { reason, .. } | Operation::BreakGrant { reason, .. } => {
            check_text("the reason", reason)
        }
        Operation::Job { change, .. } => jobs::check(change),
        _ => Ok(()),
    }
}

fn check_text(field: &str, text: &str) -> Result<(), Refusal> {
    if text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control) {
        return Ok(());
    }
    Err(Refusal::BadText {
        field: field.to_owned(),
        max: TEXT_BYTES_MAX as u32,
    })
}
