//! The relay of one PostgreSQL session, as a state machine without I/O. `shell` owns the sockets.
//!
//! The inputs are the bytes in [`Relay::up`] and [`Relay::down`], the fence's [`Answer`] to a
//! [`Request`], a cancel request, and a timer. After each, [`Relay::advance`] approves, removes and
//! inserts bytes in the two buffers.
//!
//! `from_client` takes the client's messages one at a time. Each message that goes to the server
//! gets an entry in the queue of `expected` answers, which says whether `from_server` forwards the
//! answer or drops it. The queue also yields the state of the `transaction`, from which `pinning`
//! decides where the pin goes. Without guard rules, safety depends on that decision, so `audit`
//! checks it before any work is forwarded.

use std::collections::VecDeque;

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;
use lockd_fence::refusal::Refusal;

use self::expected::{Expected, Fate};
use self::opening::Opening;
pub(super) use self::order::Route;
use self::prepared::Names;
use self::presenting::Admission;
use self::read_only::ReadOnly;
use self::transaction::Status;
use super::wire::messages::{self, BadLength, Refused};
use super::wire::statement::Quoting;

mod audit;
pub(super) mod cancels;
#[cfg(test)]
mod conversations;
mod deferred;
mod expected;
mod from_client;
mod from_server;
mod inspection;
mod local_tickets;
mod lone_units;
#[cfg(test)]
mod model;
mod opening;
mod order;
mod own_messages;
mod pinning;
pub(super) mod places;
mod prepared;
mod presenting;
mod read_only;
pub(super) mod shell;
#[cfg(test)]
mod tests;
mod transaction;
mod whole_units;

/// The server's own message for `57014`, by which some drivers tell a cancel from a timeout.
const CANCELLED: &str = "canceling statement due to user request";

/// The hint of `08006`, for a session that ends while a statement may still run.
const UNKNOWN_OUTCOME: &str =
    "Whether the last transaction was committed is not known. Connect again.";

/// The protocol state between a session's client and its server.
pub(super) struct Relay {
    /// The bytes on their way from the client to the server.
    pub(super) up: Buffer,
    /// The bytes on their way from the server to the client.
    pub(super) down: Buffer,
    options: Options,
    phase: Phase,
    outcomes: Outcomes,
    expected: Expected,
    statements: Names,
    portals: Names,
    /// The passes of the login's locks, which exist only in transaction mode.
    login_passes: Passes,
    read_only: Option<ReadOnly>,
    quoting: Quoting,
    server_error: ServerError,
    /// Whether the session has presented tickets for a transaction before.
    is_holder: bool,
    /// The start of a transaction that the client has begun, and the server has not been told of.
    opening: Option<Opening>,
    /// The passes that were last presented before a transaction took its snapshot.
    early_passes: String,
    events: VecDeque<Event>,
}

/// The gateway's configuration, as far as it concerns a relay.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    /// The configuration has guard rules.
    pub(super) has_rules: bool,
    /// Those rules refuse nothing, and only record what they would refuse.
    pub(super) observes: bool,
    /// Sessions without a current ticket may only read.
    pub(super) read_only: bool,
    /// The gateway is in transaction mode, so a pooler may share the server connection.
    pub(super) shares_backend: bool,
    pub(super) route: Route,
    /// The server accepts `PREPARE TRANSACTION`.
    pub(super) allows_two_phase: bool,
    /// The user name or the start-up packet has locks, which fence all work of the session.
    pub(super) has_login: bool,
}

/// The phase of a session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The relay has handled every complete message of the client.
    Relaying,
    /// The client's next message waits for the server.
    Waiting,
    /// The client's next message waits for [`Relay::answer`].
    Asking(Request),
    /// The client has sent Terminate.
    Terminated,
    /// The gateway has ended the session for this reason, and has queued its error for the client.
    Dismissed(String),
    /// The server has violated the protocol.
    Broken(BadLength),
}

/// A question to the fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Look for the remembered passes of these tickets, without waiting.
    Recall(String),
    /// Admit each of these sets of tickets for one transaction, up to the first refusal.
    Admit(Vec<String>),
    /// Check whether the login's locks are still current.
    Check,
}

/// The fence's answer to the [`Request`] of the same position.
#[derive(Debug)]
pub(super) enum Answer {
    Recalled(Option<Passes>),
    Admitted(Vec<Passes>, Option<Refusal>),
    /// The login's locks are current. Otherwise the shell ends the session.
    Checked,
}

/// The passes of admitted tickets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Passes {
    /// `{pass,..}`, and then ` token:lock` for each ticket. Empty if there are no tickets.
    pub(super) text: String,
}

impl Passes {
    fn each(&self) -> impl Iterator<Item = &str> {
        let list = self.text.split(' ').next().unwrap_or_default();
        list.trim_matches(['{', '}']).split(',')
    }
}

/// An occurrence for the log and the metrics.
#[derive(Debug)]
pub(super) enum Event {
    /// A transaction has taken its first pin, or done its first work on a fenced connection.
    Fenced,
    Refused(Refusal),
    RefusedTwoPhase,
    /// A prepared transaction has passed only because the guard rules observe.
    ObservedTwoPhase,
    /// The audit has found work without its pin, and the session has ended.
    MissingPin,
    RefusedByServer(Refused),
    /// The server has reported a serialization failure, which may mean that a pass is gone.
    Conflict {
        is_of_pin: bool,
    },
    /// The server has ended the session, and has not necessarily said why.
    Ended {
        was_at_rest: bool,
    },
}

/// The results that the relay has collected for the client's next message.
#[derive(Debug, Default)]
struct Outcomes {
    admission: Admission,
    is_cancelled: bool,
    /// The refusal of a large message that has got no memory.
    shortage: Option<Refusal>,
}

/// The reason why the client's next message cannot be handled yet.
#[derive(Debug)]
enum Wait {
    /// More of the client's bytes have to arrive.
    Client,
    Server,
    Fence(Request),
}

/// The error with which the server's output so far ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerError {
    None,
    Ordinary,
    /// The gateway must not add another fatal error: libpq returns a result for each, and a driver
    /// that expects one result then reports neither.
    Fatal,
}

impl Relay {
    /// Creates a relay with the bytes that the two sides have sent since the login.
    pub(super) fn new(options: Options, quoting: Quoting, up: &[u8], down: &[u8]) -> Relay {
        Relay {
            up: Buffer::containing(up, RELAY_BUFFER_BYTES),
            down: Buffer::containing(down, RELAY_BUFFER_BYTES),
            options,
            phase: Phase::Relaying,
            outcomes: Outcomes::default(),
            expected: Expected::default(),
            statements: Names::default(),
            portals: Names::default(),
            login_passes: Passes::default(),
            read_only: options.read_only.then(ReadOnly::default),
            quoting,
            server_error: ServerError::None,
            is_holder: false,
            opening: None,
            early_passes: String::new(),
            events: VecDeque::new(),
        }
    }

    /// Records the passes of the login's locks. Behind a pooler a login always needs their pin, so
    /// without passes the audit allows none of its work.
    pub(super) fn start_with(&mut self, passes: Passes) {
        let options = self.options;
        let needs_pin = options.has_login && options.shares_backend;
        self.expected
            .require_session_pin(needs_pin.then(|| passes.text.clone()));
        self.login_passes = passes;
    }

    /// Handles as much of the buffered input as possible.
    pub(super) fn advance(&mut self) {
        if let Err(error) = self.read_server() {
            self.phase = Phase::Broken(error);
        }
        self.release_unit();
        while matches!(self.phase, Phase::Relaying | Phase::Waiting) {
            let result = self.read_client();
            if self.expected.lacks_pin() {
                self.fail_audit();
                break;
            }
            self.release_unit();
            let Err(wait) = result else {
                continue;
            };
            self.phase = match wait {
                Wait::Client => Phase::Relaying,
                Wait::Server => Phase::Waiting,
                Wait::Fence(request) => Phase::Asking(request),
            };
            break;
        }
        self.up.coalesce();
        self.down.coalesce();
    }

    /// Takes the answer to the request of [`Phase::Asking`].
    pub(super) fn answer(&mut self, answer: Answer) {
        if !matches!(self.phase, Phase::Asking(_)) {
            return;
        }
        match answer {
            Answer::Recalled(None) => self.outcomes.admission = Admission::NotRemembered,
            Answer::Recalled(Some(passes)) => {
                self.outcomes.admission = Admission::Remembered(passes)
            }
            Answer::Admitted(passes, refusal) => {
                self.outcomes.admission = Admission::Done(passes, refusal);
            }
            Answer::Checked => {
                if let Some(read_only) = &mut self.read_only {
                    read_only.checked();
                }
            }
        }
        self.phase = Phase::Waiting;
    }

    /// Cancels the message that waits in [`Phase::Asking`], as the server would cancel a statement.
    /// The request still needs its answer, in which an admission may list no passes.
    pub(super) fn cancel(&mut self) {
        self.outcomes.is_cancelled = matches!(self.phase, Phase::Asking(_));
    }

    /// Refuses the message for which [`Relay::up`] wants more room.
    pub(super) fn refuse_large_message(&mut self, refusal: Refusal) {
        self.outcomes.shortage = Some(refusal);
    }

    /// Records that the approved bytes may reach the server. Call this before each write.
    pub(super) fn note_write(&mut self) {
        self.expected.note_write();
    }

    /// Ends a session whose input the shell has held. Discards that input, which may commit.
    pub(super) fn refuse_held_input(&mut self, refusal: &Refusal) {
        let error = messages::refusal(refusal);
        self.discard_held_input(error, refusal.to_string());
    }

    /// Like [`Relay::refuse_held_input`], for a cancel request. The session cannot continue,
    /// because the relay has already handled the held messages.
    pub(super) fn cancel_held_input(&mut self) {
        let hint =
            "The gateway was holding the statement, and has closed the session. Connect again.";
        let error = messages::fatal("57014", CANCELLED, None, Some(hint));
        self.discard_held_input(error, CANCELLED.to_owned());
    }

    /// Ends the session with an error which says that its statement has not run. The client takes
    /// any error for the outcome of its oldest unit, so if the server has run a part of that one,
    /// or may still do so, the client gets `08006` instead.
    fn discard_held_input(&mut self, mut error: Vec<u8>, reason: String) {
        if self.expected.may_have_run() {
            let text = "the gateway has closed this session before the server answered, so whether \
                        the last statement took effect is not known";
            error = messages::fatal("08006", text, Some(&reason), Some(UNKNOWN_OUTCOME));
        }
        self.up = Buffer::new(0);
        self.dismiss(&error, reason);
    }

    pub(super) fn phase(&self) -> &Phase {
        &self.phase
    }

    pub(super) fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether the server has answered everything, and no unit is half sent.
    pub(super) fn is_idle(&self) -> bool {
        self.expected.is_idle()
    }

    /// Whether the session is idle outside a transaction, so that its end interrupts nothing.
    pub(super) fn is_at_rest(&self) -> bool {
        self.phase == Phase::Relaying && self.is_idle() && self.is_outside()
    }

    /// Whether the client has no open transaction, according to the answers so far.
    fn is_outside(&self) -> bool {
        self.expected.transaction().status == Status::Outside && self.opening.is_none()
    }

    /// Whether the server has begun a transaction that the next message continues, so that no
    /// pooler lets that message wait for a backend.
    fn keeps_backend(&self) -> bool {
        let states = [self.expected.transaction(), self.expected.forecast()];
        states.iter().all(|it| it.status != Status::Outside)
    }

    /// Whether the client is idle in a transaction that the server should know more about. If that
    /// lasts, the shell calls [`Relay::end_pause`].
    pub(super) fn is_pausing(&self) -> bool {
        (self.opening.is_some() || self.locks_without_pin())
            && self.phase == Phase::Relaying
            && self.is_idle()
    }

    /// Handles the timer of [`Relay::is_pausing`].
    pub(super) fn end_pause(&mut self) {
        if !self.is_pausing() || !self.up.is_between_messages() {
            return;
        }
        match self.opening {
            Some(_) => self.send_opening(),
            None => self.send_pin(&Fate::Aside),
        }
        self.send_sync(Fate::Aside);
    }

    /// Whether a successor would end this session's backend, so that all its work is fenced.
    fn has_fenced_backend(&self) -> bool {
        self.options.has_login && !self.options.shares_backend
    }

    /// Whether the end of the client's input may be passed on to the server.
    pub(super) fn may_close_server(&self) -> bool {
        // A pooler stops answering a client that has closed its sending side.
        let is_owed = self.options.shares_backend && self.expected.awaits_ready();
        matches!(self.phase, Phase::Relaying | Phase::Terminated)
            && !is_owed
            && !self.outlasts_client()
    }

    /// Whether the server's connection stays open until the server closes it. A login's backend
    /// aborts its statement at an EOF, which would lose a write that preceded Terminate.
    pub(super) fn outlasts_client(&self) -> bool {
        let has_terminated = self.phase == Phase::Terminated && self.up.is_between_messages();
        has_terminated && self.options.has_login && !self.options.shares_backend
    }
}
