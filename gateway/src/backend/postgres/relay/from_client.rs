//! The client's side of a relay: scans message headers in the read buffer, releases bytes for
//! forwarding to the server, and stops at messages that the gateway must act on. No I/O.
//!
//! Only the beginnings of Query, Parse and Bind messages are inspected. All other messages, known
//! or not, are forwarded by length.

use self::inspection::{Look, bound_statement, look, looked_at, statement_text};
use super::announcement::Announcer;
use super::idle::Idle;
use super::local_tickets::{Deferred, Presentation};
use super::prepared::{Prepared, PreparedStatements};
use super::read_only::ReadOnly;
use super::ticket_injection::{self, TicketInjection};
use crate::backend::postgres::wire::messages::{self, Header, c_string};
use crate::backend::postgres::wire::statement::control::{Control, Kind};
use crate::limits::RELAY_BUFFER_BYTES;
use crate::net::buffer::Buffer;

mod additions;
mod inspection;
pub(super) mod opening;

/// The reason why the scan of a client's input stopped at a message. The relay handles that message
/// once all earlier bytes are sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Show(SessionTickets),
    /// A `BEGIN` that the gateway answers without waiting for the server.
    Begin(opening::Begin),
    /// A message that has to wait until the server has answered such a `BEGIN`.
    BehindBegin,
    /// A Query or Bind that may present tickets for one transaction.
    Present(Presentation),
    /// The Parse of a statement that may present tickets for one transaction, and its length.
    Defer(Deferred, usize),
    /// A Describe for a ticket statement that the server has not received yet. Contains the
    /// gateway's answer and the message's length.
    Describe(Vec<u8>, usize),
    /// The client has reset its session, which still has tickets that were not given at login.
    Reset,
    /// The gateway refuses the client's message.
    Refuse(Refused),
    /// A message of this type and length may need messages of the gateway in front of it.
    Inject {
        kind: u8,
        total: usize,
        /// Whether a transaction may begin with the message, and lack the session's tickets.
        may_begin: bool,
    },
    /// A new unit of messages begins, and the gateway must first make the session read-only or
    /// writable.
    Settle,
    /// The client's bytes violate the protocol.
    Violation(String),
}

/// Session tickets presented in a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SessionTickets {
    pub(crate) tickets: String,
    pub(crate) form: Form,
    /// Length in bytes of the message that presents the tickets.
    pub(crate) total: usize,
}

/// The kinds of message that present tickets, with the prepared statement's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Query,
    Parse(Vec<u8>),
    Bind(Vec<u8>),
}

/// A message that is refused because of its text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(crate) why: Why,
    pub(crate) form: Form,
    pub(crate) total: usize,
}

/// Why a statement is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    Misplaced,
    Prepared,
    ReadOnly,
}

/// Bytes received from the client and not yet sent to the server.
#[derive(Debug)]
pub(crate) struct FromClient {
    pub(crate) buffer: Buffer,
    pub(crate) announcer: Announcer,
    /// Bytes of a removed message that have not arrived yet and must be discarded.
    dropping: usize,
    stop: Option<Stop>,
    prepared: PreparedStatements,
    /// The tickets that the session was given at login, to which a reset returns it.
    login_tickets: String,
    reset: Reset,
    end: PipelinedEnd,
    /// The effects on transaction and session of the messages forwarded since the last call of
    /// [`FromClient::take_control`].
    control: Control,
    /// Whether the session has presented tickets for a transaction before.
    expects_tickets: bool,
    /// The text of the `BEGIN` that the gateway has answered, while no statement has followed it.
    only_begin: Option<String>,
}

/// The gateway's progress in dropping a session's tickets after `RESET ALL` or `DISCARD ALL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reset {
    None,
    /// The client has reset its session, so its tickets must be dropped before its next unit of
    /// messages.
    Due,
    /// The client has reset its session within a transaction, so the next message is forwarded
    /// before the tickets are dropped.
    Postponed,
    /// The session's tickets have just been dropped for a reset, so the next message can be
    /// forwarded.
    Done,
}

/// The progress of a `COMMIT` or `ROLLBACK` within a unit of the extended protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PipelinedEnd {
    None,
    Bound,
    /// The `COMMIT` or `ROLLBACK` has been executed, so the next message may begin another
    /// transaction.
    Executed,
}

impl FromClient {
    /// Creates the scanner with the bytes that the client has already sent during its login.
    pub(crate) fn new(ahead: &[u8]) -> FromClient {
        FromClient {
            buffer: Buffer::holding(ahead, RELAY_BUFFER_BYTES),
            announcer: Announcer::default(),
            dropping: 0,
            stop: None,
            prepared: PreparedStatements::default(),
            login_tickets: String::new(),
            reset: Reset::None,
            end: PipelinedEnd::None,
            control: Control::default(),
            expects_tickets: false,
            only_begin: None,
        }
    }

    pub(crate) fn with_login_tickets(mut self, tickets: &str) -> FromClient {
        tickets.clone_into(&mut self.login_tickets);
        self
    }

    pub(crate) fn login_tickets(&self) -> &str {
        &self.login_tickets
    }

    /// Returns the reason why the scan stopped at a message, once all bytes before that message
    /// have been sent.
    pub(crate) fn stopped(&self) -> Option<&Stop> {
        self.stop.as_ref().filter(|_| self.buffer.all_sent())
    }

    /// Whether the scan has reached a message that the gateway must act on, even if earlier bytes
    /// are still unsent.
    pub(crate) fn will_stop(&self) -> bool {
        self.stop.is_some()
    }

    /// Forwards the client's message at which the scan stopped, and resumes the scan.
    pub(crate) fn let_through(&mut self, total: usize, kind: u8, idle: &mut Idle) {
        self.stop = None;
        let header = Header { kind, total };
        self.pass(header, self.control_of(header), idle);
    }

    /// Forwards the message that presented tickets ([`Stop::Present`]) with `bytes` in place of its
    /// start, and resumes the scan.
    pub(crate) fn let_through_as(&mut self, message: &Presentation, bytes: &[u8], idle: &mut Idle) {
        self.stop = None;
        let (kind, total) = (message.kind(), message.total);
        let header = Header { kind, total };
        self.record(header, self.control_of(header), idle);
        self.buffer.consume(message.replaced_bytes());
        self.buffer.put_ahead(bytes);
        self.buffer.pass((total - message.replaced_bytes()) as u64);
    }

    /// Withholds the Parse of a statement that may present tickets ([`Stop::Defer`]), and resumes
    /// the scan. The server gets the statement with each Bind.
    pub(crate) fn defer(&mut self, statement: Deferred, total: usize) {
        let name = statement.name.clone();
        self.prepared
            .insert(&name, Prepared::LocalTickets(statement));
        self.take_out(total);
    }

    /// Resumes the scan after a session reset ([`Stop::Reset`]) without dropping the tickets yet.
    /// The scan stops again before the next unit.
    pub(crate) fn postpone_reset(&mut self) {
        (self.stop, self.reset) = (None, Reset::Postponed);
    }

    /// Resumes the scan after a session reset ([`Stop::Reset`]), once the session's tickets have
    /// been dropped.
    pub(crate) fn finish_reset(&mut self) {
        (self.stop, self.reset) = (None, Reset::Done);
    }

    /// Returns the effects on transaction and session of the messages forwarded since the last
    /// call.
    pub(crate) fn take_control(&mut self) -> Control {
        std::mem::take(&mut self.control)
    }

    /// Discards the client's message at which the scan stopped, and resumes the scan.
    pub(crate) fn take_out(&mut self, total: usize) {
        self.stop = None;
        if self.reset == Reset::Done {
            self.reset = Reset::None;
        }
        let here = total.min(self.buffer.filled().len());
        self.buffer.consume(here);
        self.dropping = total - here;
    }

    /// Resumes the scan at the client's message where it stopped, and inspects that message again.
    pub(crate) fn look_again(&mut self) {
        self.stop = None;
    }

    /// Whether the session has room to remember one more prepared statement that contains a ticket.
    pub(crate) fn can_remember(&self, name: &[u8]) -> bool {
        self.prepared.has_room_for(name)
    }

    /// Remembers that a prepared statement holds a ticket.
    pub(crate) fn remember(&mut self, name: &[u8], tickets: &str) {
        let held = Prepared::SessionTickets {
            tickets: tickets.to_owned(),
            is_fresh: true,
        };
        self.prepared.insert(name, held);
    }

    /// Forgets a prepared statement whose name is being reused.
    pub(crate) fn forget(&mut self, name: &[u8]) {
        self.prepared.remove(name);
    }

    /// Whether the server has received only complete messages.
    pub(crate) fn is_between_messages(&self) -> bool {
        self.buffer.all_sent() && !self.buffer.is_passing()
    }

    /// Scans the buffered input. `carried` contains the session's current tickets, and `injection`
    /// tracks whether its transaction has them.
    pub(crate) fn scan(
        &mut self,
        idle: &mut Idle,
        carried: &str,
        injection: &TicketInjection,
        read_only: &mut ReadOnly,
    ) {
        while self.stop.is_none() {
            if self.dropping > 0 {
                let here = self.dropping.min(self.buffer.filled().len());
                self.buffer.consume(here);
                self.dropping -= here;
                if self.dropping > 0 {
                    return;
                }
            }
            if !idle.has_room() {
                return;
            }
            let rest = self.buffer.rest();
            let header = match messages::header(rest) {
                Ok(Some(header)) => header,
                Ok(None) => return,
                Err(error) => {
                    self.stop = Some(Stop::Violation(error.to_string()));
                    return;
                }
            };
            let at_boundary = idle.is_unit_boundary();
            let found = look(header, rest, &self.prepared, carried, at_boundary);
            if matches!(found, Look::More) {
                return;
            }
            if idle.has_hidden_units() && !found.may_present() {
                self.stop = Some(Stop::BehindBegin);
                return;
            }
            let runs = ticket_injection::begins_unit(header.kind);
            let begins = runs && at_boundary;
            let control = self.control_of(header);
            if begins && self.must_reset(control, carried) {
                self.stop = Some(Stop::Reset);
                return;
            }
            let presentation = match found {
                Look::Stop(stop) => {
                    self.stop = Some(stop);
                    return;
                }
                Look::Present(presentation) => Some(presentation),
                Look::Pass | Look::More => None,
            };
            let follows_end = runs && self.end == PipelinedEnd::Executed && injection.is_on();
            let may_begin = (begins && injection.is_due(idle)) || follows_end;
            self.announcer.observe(idle);
            if begins && read_only.is_due() && !self.asks(header, read_only) {
                self.stop = Some(Stop::Settle);
            } else if let Some(refused) = self.look_closer(header, begins, read_only) {
                self.stop = Some(Stop::Refuse(refused));
            } else if let Some(presentation) = presentation {
                self.stop = Some(Stop::Present(presentation));
            } else if may_begin || self.needs_additions(header, control) {
                let Header { kind, total } = header;
                self.stop = Some(Stop::Inject {
                    kind,
                    total,
                    may_begin,
                });
            } else if control.kind == Kind::Begin
                && !read_only.is_on()
                && let Some(begin) = self.find_begin(idle)
            {
                self.stop = Some(Stop::Begin(begin));
            } else {
                self.pass(header, control, idle);
            }
        }
    }

    /// Whether the session's tickets must be dropped before a message that begins a unit.
    fn must_reset(&mut self, control: Control, carried: &str) -> bool {
        if carried == self.login_tickets {
            self.reset = Reset::None;
            return false;
        }
        match self.reset {
            Reset::None => control.resets_first,
            Reset::Due => true,
            Reset::Postponed | Reset::Done => false,
        }
    }

    /// Whether this message is the client's first query and asks whether the server accepts writes.
    fn asks(&self, Header { kind, total }: Header, read_only: &mut ReadOnly) -> bool {
        read_only.asks(statement_text(kind, total, self.buffer.rest()))
    }

    /// Returns a refusal if the message could let a read-only session write to unguarded objects.
    fn look_closer(
        &self,
        Header { kind, total }: Header,
        begins: bool,
        read_only: &mut ReadOnly,
    ) -> Option<Refused> {
        if !read_only.is_on() {
            return None;
        }
        if begins {
            read_only.begin_unit();
        }
        let message = self.buffer.rest();
        let form = match kind {
            b'Q' | b'F' => Form::Query,
            b'P' => Form::Parse(c_string(looked_at(total, message)?)?.0.to_vec()),
            _ => return None,
        };
        let text = statement_text(kind, total, message);
        let why = Why::ReadOnly;
        read_only
            .refuses(text)
            .then_some(Refused { why, form, total })
    }

    /// Returns the next message's effects on transaction and session, judged by its text or by the
    /// statement that it binds.
    fn control_of(&self, Header { kind, total }: Header) -> Control {
        let message = self.buffer.rest();
        if kind != b'B' {
            return statement_text(kind, total, message).map_or_else(Control::default, Control::of);
        }
        let name = looked_at(total, message).and_then(bound_statement);
        self.prepared.control(name.unwrap_or_default())
    }

    /// Forwards the next message unchanged.
    fn pass(&mut self, header: Header, control: Control, idle: &mut Idle) {
        self.follow(header, control);
        self.record(header, control, idle);
        self.buffer.pass(header.total as u64);
    }

    /// Records that the next message goes to the server.
    fn record(&mut self, Header { kind, total }: Header, control: Control, idle: &mut Idle) {
        idle.sent(kind);
        self.only_begin.take_if(|_| !b"CHS".contains(&kind));
        let message = self.buffer.rest();
        let body = looked_at(total, message).unwrap_or_default();
        if let Some(text) = statement_text(kind, total, message) {
            self.prepared.deallocate(text);
        }
        match (kind, body) {
            (b'P', named) => {
                let (name, _) = c_string(named).unwrap_or_default();
                self.prepared.parsed(name, control);
            }
            (b'B', _) => self
                .prepared
                .bound(bound_statement(body).unwrap_or_default()),
            (b'C', [b'S', named @ ..]) => {
                let (name, _) = c_string(named).unwrap_or_default();
                self.prepared.remove(name);
            }
            _ => {}
        }
        // A Parse message has no effect on the transaction, because it only prepares its statement.
        let control = if kind == b'P' {
            Control::default()
        } else {
            control
        };
        self.control.add(control);
        self.reset = match self.reset {
            Reset::Done => Reset::None,
            Reset::None if !control.resets => Reset::None,
            _ => Reset::Due,
        };
        self.end = match (kind, self.end) {
            (b'B', _) if control.ends || control.rolls_back_to => PipelinedEnd::Bound,
            (b'E', PipelinedEnd::Bound) => PipelinedEnd::Executed,
            (b'D', PipelinedEnd::Bound) | (b'H', _) => self.end,
            _ => PipelinedEnd::None,
        };
    }
}

#[cfg(test)]
mod tests;
