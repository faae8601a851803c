//! The relay of one MariaDB or MySQL session, as a state machine without I/O. `shell` owns the
//! sockets and timers.
//!
//! The inputs are the bytes in [`Relay::up`] and [`Relay::down`], the fence's [`Answer`] to a
//! [`Request`], and the notice that a successor waits. After each, [`Relay::advance`] approves,
//! removes and inserts bytes in the two buffers.
//!
//! `from_client` takes the client's commands one at a time. Each command that goes to the server
//! gets an entry in the queue of `expected` answers, which says whether `from_server` forwards the
//! answer or drops it. Both report to the [`Lifetime`], which decides when the tickets and their
//! registration end. Without guard rules, safety depends on that decision.
//!
//! The locks of a *login* are those of its user name and its start-up ticket. They bind the
//! connection until it closes, also across a reset or a change of user.
//!
//! For example, a holder's transaction takes these steps:
//!
//! ```text
//! client        server                 fence     stage     tickets
//! BEGIN     ->  OK, in a transaction             Begun     None
//! SET a     ->  OK, held back          Admit     Begun     Valid
//! UPDATE    ->  error
//!      (ping)   OK, in a transaction             Used      Valid
//! COMMIT    ->  OK, idle               Keep      Outside   Expired, then Kept
//! (a successor waits)                  Unbind    Outside   None
//! ```

use std::collections::VecDeque;

use gateway_core::admission::login::UserName;
use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;
use gateway_core::telemetry::Consequence;
use lockd_fence::refusal::Refusal;
use lockd_protocol::types::LockName;

use self::expected::{Entry, Expected, Turn};
use self::lifetime::{Input, Lifetime, Output};
use self::read_lock::ReadLockState;
use self::scope::Scope;
use self::tenants::Tenants;
use super::wire::command::{Prepared, QUIT};
use super::wire::messages::{self, Refused, ServerRefusal, Unwelcome};
use super::wire::packet::packet;
use super::wire::proof::Proof;
use super::wire::response::Dialect;
use crate::limits::MYSQL_BOUND_LOCKS_MAX;

mod expected;
mod from_client;
mod from_server;
mod lifetime;
#[cfg(test)]
mod model;
mod own_commands;
mod read_lock;
mod scope;
pub(super) mod shell;
mod tenants;
#[cfg(test)]
mod tests;

/// The protocol state between a session's client and its server.
#[cfg_attr(test, derive(Clone))]
pub(super) struct Relay {
    /// The bytes on their way from the client to the server.
    pub(super) up: Buffer,
    /// The bytes on their way from the server to the client.
    pub(super) down: Buffer,
    options: Options,
    phase: Phase,
    position: Position,
    /// Whether the server's next packet continues the payload of its previous one.
    is_answer_continued: bool,
    expected: Expected,
    lifetime: Lifetime,
    scope: Scope,
    prepared: Prepared,
    tenants: Tenants,
    read_lock: ReadLockState,
    /// The proof in the latest login or change of user, if the client is on another machine.
    proof: Option<Proof>,
    /// Whether the client has sent `COM_QUIT`, so that the server's end is expected.
    has_quit: bool,
    events: VecDeque<Event>,
}

/// The configuration and the login's results, as far as they concern a relay.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) dialect: Dialect,
    /// The server is MariaDB rather than MySQL.
    pub(super) is_mariadb: bool,
    /// The configuration has guard rules.
    pub(super) has_rules: bool,
    /// The name of the gateway's own account, to which no client may switch by a change of user.
    pub(super) own_account: String,
}

/// The phase of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Relaying,
    /// The client's commands wait for [`Relay::answer`].
    Asking(Request),
    /// A successor has taken a lock of the login. The shell closes the server's connection, and the
    /// relay refuses each command but `ROLLBACK`. The registration stays, so the successor waits
    /// until the server has freed the connection's locks and its place under a connection limit.
    Superseded(Refusal),
    /// The gateway has ended the session for this reason.
    Dismissed(String),
    /// The relay no longer knows what the server is doing, for this reason. The shell closes the
    /// connection and leaves the registration, so a successor waits until the server has ended it.
    Broken(String),
}

/// A change to the session's registration in the fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Replace all tickets by those of the login, after the server has reset the session.
    Reset,
    /// Admit tickets for one transaction. `is_used` says that it may have read or written a table.
    Admit {
        tickets: String,
        earlier: Earlier,
        is_used: bool,
    },
    /// Check the account after a change of user, and replace all tickets by those of the login.
    Welcome(UserName),
    /// Leave the registration of an ended transaction for the next one, if that is worthwhile.
    Keep { is_repeated: bool },
    /// Release a binding registration.
    Unbind,
    /// Replace the tickets of an ended transaction by those of the login.
    Restore,
}

/// Says how an admission for a transaction treats the tickets that the session already has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Earlier {
    Drop,
    /// The earlier tickets keep binding the connection.
    Retain,
    /// The login's tickets are registered again first, and keep binding the connection.
    Restore,
}

/// The fence's answer to a [`Request`]. The variants are in the same order as those of the request.
pub(super) enum Answer {
    Reset(Result<(), Refusal>),
    Admitted(Result<(), Refusal>),
    Welcomed(Result<(), Unwelcome>),
    Kept(bool),
    /// The flag is false if the release continues in the background.
    Unbound(bool),
    Restored(Result<(), Refusal>),
}

/// The session's state in the fence, after the last [`Answer`].
#[derive(Clone, Debug, Default)]
pub(super) struct Registration {
    /// The latest tickets that the client has presented for a transaction, or an empty string.
    pub(super) carried: String,
    /// The locks of the latest tickets.
    pub(super) locks: Vec<LockName>,
    /// Whether the fence may hold tickets for this session.
    pub(super) is_in_fence: bool,
    /// The locks whose successors wait for this session's release, or end its connection. The list
    /// stops at [`MYSQL_BOUND_LOCKS_MAX`].
    pub(super) bound: Vec<LockName>,
    /// The locks of the login, which the fence adds to all of the session's tickets.
    pub(super) login: Vec<LockName>,
    /// Whether a release has failed, so that the session may still write under its old tickets.
    pub(super) is_unsettled: bool,
}

impl Registration {
    fn is_bound(&self) -> bool {
        !self.bound.is_empty()
    }

    fn binds(&self, lock: &LockName) -> bool {
        self.bound.len() >= MYSQL_BOUND_LOCKS_MAX || self.bound.contains(lock)
    }

    fn has_login(&self) -> bool {
        !self.login.is_empty()
    }
}

/// An event that the shell acts on, logs or counts.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// One more fenced transaction for the metrics. It is counted at its first ticket, or at its
    /// end if only the connection has tickets.
    Fenced,
    Refused(Refusal),
    RefusedByServer(ServerRefusal),
    /// A successor has had to wait for a registration that no transaction was using.
    Contended,
    /// The gateway has rolled a transaction back for a successor.
    RolledBack(Refusal),
    /// The gateway has ended the session for a successor.
    Ended(Refusal),
    /// The gateway has ended the server connection of an idle login.
    Disconnected(Refusal),
    /// The server has interrupted a statement, because its connection was killed.
    Killed,
    /// The relay was about to forward work that relies on this lock, without its registration.
    Unregistered(LockName),
}

/// The position in the client's stream of packets.
#[derive(Clone, Debug, Default)]
enum Position {
    #[default]
    Between,
    /// The next packet continues the payload of a forwarded one.
    Continued,
    /// The next packet continues a dropped command, which gets this error if it needs an answer.
    Dropping(Option<Refused>),
}

impl Relay {
    /// Creates a relay for a session whose login has ended with this status, and with the bytes
    /// that the two sides have sent since.
    pub(super) fn new(options: Options, status: u16, up: &[u8], down: &[u8]) -> Relay {
        Relay {
            up: Buffer::containing(up, RELAY_BUFFER_BYTES),
            down: Buffer::containing(down, RELAY_BUFFER_BYTES),
            lifetime: Lifetime::new(&options, status),
            options,
            phase: Phase::Relaying,
            position: Position::Between,
            is_answer_continued: false,
            expected: Expected::default(),
            scope: Scope::default(),
            prepared: Prepared::default(),
            tenants: Tenants::default(),
            read_lock: ReadLockState::default(),
            proof: None,
            has_quit: false,
            events: VecDeque::new(),
        }
    }

    /// Records the session's state in the fence after its login.
    pub(super) fn start_with(&mut self, registration: Registration) {
        self.handle(Input::Authenticated(registration));
    }

    /// Handles as much of the buffered input as possible.
    pub(super) fn advance(&mut self) {
        self.read_server();
        while self.takes_commands() && self.read_client() {}
        self.up.coalesce();
        self.down.coalesce();
    }

    /// Takes the answer to the request of [`Phase::Asking`], and the session's new state.
    pub(super) fn answer(&mut self, answer: Answer, registration: Registration) {
        if !matches!(self.phase, Phase::Asking(_)) {
            return;
        }
        self.phase = Phase::Relaying;
        self.handle(Input::FenceAnswered(answer, registration));
    }

    /// Whether [`Relay::yield_to_successor`] may be called now. No work runs under a kept
    /// registration, so it can be released while a command is unanswered, such as a
    /// `COM_STMT_PREPARE` that waits for another session's DDL.
    pub(super) fn may_yield(&self) -> bool {
        let is_unused = self.lifetime.is_keeping()
            && !self.lifetime.holds_answer()
            && self.expected.own().is_none();
        self.phase == Phase::Relaying && (self.is_idle() || is_unused)
    }

    /// Takes the next step towards giving the registration up for a successor. The shell repeats
    /// this for as long as the successor waits.
    pub(super) fn yield_to_successor(&mut self, reason: Refusal) {
        self.handle(Input::Overtaken(reason));
    }

    /// Ends a session whose input the shell has held. Discards that input, which may commit. A
    /// client that is still sending gets no error, because its sequence number is unknown.
    pub(super) fn refuse_held_input(&mut self, refusal: &Refusal) {
        if let Some(entry) = self.expected.first()
            && matches!(entry.turn, Turn::Server(_))
            && !self.is_within_client_packet()
            && self.down.is_between_messages()
        {
            // A table without transactions keeps the rows of an upload whose end is discarded.
            self.down.insert(&match entry.has_begun {
                true => messages::unknown_outcome(entry.sequence, refusal),
                false => messages::refusal(entry.sequence, refusal),
            });
        }
        self.up = Buffer::new(0);
        self.phase = Phase::Dismissed(refusal.to_string());
    }

    fn handle(&mut self, input: Input<'_>) {
        self.lifetime.handle(input);
        self.apply_outputs();
    }

    fn apply_outputs(&mut self) {
        while let Some(output) = self.lifetime.poll_output() {
            match output {
                Output::Send(own) => self.send(own),
                Output::Quit => self.up.insert(&packet(0, &[QUIT])),
                Output::Reply(packet) => self.down.insert(&packet),
                Output::Enter(phase) => self.phase = phase,
                Output::Report(event) => self.events.push_back(event),
                Output::SessionReset => {
                    (self.prepared, self.scope, self.read_lock) = Default::default();
                    self.tenants.reset();
                }
            }
        }
    }

    pub(super) fn registration(&self) -> &Registration {
        self.lifetime.registration()
    }

    pub(super) fn phase(&self) -> &Phase {
        &self.phase
    }

    fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether the server has answered everything, and no packet is half forwarded.
    fn is_idle(&self) -> bool {
        let is_answer_complete = !self.down.is_passing() && !self.is_answer_continued;
        self.expected.is_empty() && is_answer_complete && !self.is_within_client_packet()
    }

    /// Whether a part of a client's packet or command has been handled, and the rest has not.
    fn is_within_client_packet(&self) -> bool {
        self.up.is_passing() || !matches!(self.position, Position::Between)
    }

    /// Whether the relay cannot continue without more bytes from the client.
    fn awaits_client(&self) -> bool {
        self.is_within_client_packet()
            || match self.expected.first() {
                Some(entry) => !matches!(entry.turn, Turn::Server(_)),
                None => self.is_between_commands() && !self.up.rest().is_empty(),
            }
    }

    /// Whether the relay has handled every complete command of the client.
    fn is_between_commands(&self) -> bool {
        self.takes_commands() && self.is_idle() && !self.is_backlogged()
    }

    /// Whether the client's EOF may be passed on, because no command is held back. MariaDB then
    /// drops a statement that waits for a table, as it does without a gateway.
    fn may_close_server(&self) -> bool {
        let is_all_forwarded = self.up.rest().is_empty() && !self.is_within_client_packet();
        self.is_between_commands() || self.runs_clients_command() && is_all_forwarded
    }

    fn runs_clients_command(&self) -> bool {
        self.expected.first().is_some_and(Entry::is_clients)
    }

    fn takes_commands(&self) -> bool {
        matches!(self.phase, Phase::Relaying | Phase::Superseded(_))
    }

    /// Whether one side must read the gateway's own packets before the relay adds more.
    fn is_backlogged(&self) -> bool {
        self.up.is_backlogged() || self.down.is_backlogged()
    }

    /// Returns the consequence for a holder if the server ends the session now. Returns `None` if
    /// the session has finished its work under tickets, or the fence would not have ended it.
    fn consequence_of_end(&self) -> Option<Consequence> {
        let is_working = !self.is_idle()
            || self.lifetime.transaction().is_open()
            || self.lifetime.transaction().locks_tables();
        let has_tickets = self.lifetime.has_tickets();
        match (has_tickets && !self.has_quit, is_working) {
            (true, true) => Some(Consequence::Ended),
            (true, false) if self.registration().is_bound() => Some(Consequence::Disconnected),
            _ => None,
        }
    }

    /// Whether the session is idle outside a transaction, so that its end interrupts nothing.
    fn is_at_rest(&self) -> bool {
        self.is_between_commands()
            && self.up.filled().is_empty()
            && !self.lifetime.transaction().is_open()
    }
}
