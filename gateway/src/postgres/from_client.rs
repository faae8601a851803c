//! The client's side of a relay: walks over message headers in the read buffer, says how much of
//! it may go to the server, and stops where the gateway has something to do. No I/O.
//!
//! Only the beginnings of Query, Parse and Bind messages are looked at. Everything else, known or
//! not, goes by length.

use std::collections::HashMap;

use lockd_protocol::ticket;

use super::idle::Idle;
use super::messages::{self, HEADER_BYTES, Header, bound_values, c_string};
use super::read_only::ReadOnly;
use super::statement::{SETTING, Verdict, judge};
use super::ticket_injection::{self, TicketInjection};
use crate::limits::{RELAY_BUFFER_BYTES, STATEMENT_LOOK_BYTES, TICKET_STATEMENTS_MAX};
use crate::net::buffer::Buffer;

/// Where the scan has stopped: the message at the front, once all before it has been sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Show(Shown),
    /// The message is refused.
    Refuse(Refused),
    /// A unit begins, with a message of this type and length, and its transaction may have to learn
    /// first what the session carries.
    Inject {
        kind: u8,
        total: usize,
    },
    /// A unit begins, and the server has to know first whether it may write.
    Settle,
    /// The bytes are not the protocol's.
    Violation(String),
}

/// Tickets shown in a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shown {
    pub(super) tickets: String,
    /// In which kind of message.
    pub(super) form: Form,
    /// Length of the message.
    pub(super) total: usize,
}

/// The kinds of message that show tickets, with the prepared statement's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Query,
    Parse(Vec<u8>),
    Bind(Vec<u8>),
}

/// A message that is refused because of its text.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refused {
    pub(super) why: Why,
    pub(super) form: Form,
    pub(super) total: usize,
}

/// Why a statement is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    Misplaced,
    Prepared,
    ReadOnly,
}

/// What a client has sent and the server has not got yet.
#[derive(Debug)]
pub(super) struct FromClient {
    pub(super) buffer: Buffer,
    /// How much of a message that was taken out is still to come.
    dropping: usize,
    stop: Option<Stop>,
    /// Prepared statements that hold a ticket, and what they hold.
    ticket_statements: HashMap<Vec<u8>, Held>,
}

/// A ticket in a prepared statement.
#[derive(Debug)]
struct Held {
    tickets: String,
    /// It was shown when the statement was prepared, and that is what the first Bind is about.
    is_fresh: bool,
}

impl FromClient {
    /// Begins with what the client sent while it logged in.
    pub(super) fn new(ahead: &[u8]) -> FromClient {
        FromClient {
            buffer: Buffer::holding(ahead, RELAY_BUFFER_BYTES),
            dropping: 0,
            stop: None,
            ticket_statements: HashMap::new(),
        }
    }

    /// Where the scan has stopped, if everything before it has been sent.
    pub(super) fn stopped(&self) -> Option<&Stop> {
        self.stop.as_ref().filter(|_| self.buffer.all_sent())
    }

    /// Whether there is a stop, now or behind what is yet to be sent.
    pub(super) fn will_stop(&self) -> bool {
        self.stop.is_some()
    }

    /// Goes on after a stop. The message itself is let through.
    pub(super) fn let_through(&mut self, total: usize, kind: u8, idle: &mut Idle) {
        self.stop = None;
        idle.sent(kind);
        self.buffer.pass(total as u64);
    }

    /// Goes on after a stop. The message itself is taken out.
    pub(super) fn take_out(&mut self, total: usize) {
        self.stop = None;
        let here = total.min(self.buffer.filled().len());
        self.buffer.consume(here);
        self.dropping = total - here;
    }

    /// Goes on after a stop, with the same message.
    pub(super) fn look_again(&mut self) {
        self.stop = None;
    }

    /// Whether one more prepared statement may hold a ticket.
    pub(super) fn can_remember(&self, name: &[u8]) -> bool {
        self.ticket_statements.len() < TICKET_STATEMENTS_MAX
            || self.ticket_statements.contains_key(name)
    }

    /// Remembers that a prepared statement holds a ticket.
    pub(super) fn remember(&mut self, name: &[u8], tickets: &str) {
        let held = Held {
            tickets: tickets.to_owned(),
            is_fresh: true,
        };
        self.ticket_statements.insert(name.to_vec(), held);
    }

    /// A name stands for another statement now.
    pub(super) fn forget(&mut self, name: &[u8]) {
        self.ticket_statements.remove(name);
    }

    /// Whether the server has got whole messages only.
    pub(super) fn is_between_messages(&self) -> bool {
        self.buffer.all_sent() && !self.buffer.is_passing()
    }

    /// Walks over what has come in. `carried` is what the session shows now, `injection` what
    /// its transactions know of that.
    pub(super) fn scan(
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
            let again = idle.is_unit_boundary();
            match look(header, rest, &self.ticket_statements, carried, again) {
                Look::Pass => {
                    if !self.ticket_statements.is_empty() {
                        self.note_named(header.kind);
                    }
                    let begins =
                        ticket_injection::begins_unit(header.kind) && idle.is_unit_boundary();
                    if begins && injection.is_due(idle) {
                        let Header { kind, total } = header;
                        self.stop = Some(Stop::Inject { kind, total });
                    } else if begins && read_only.is_due() && !self.asks(header, read_only) {
                        self.stop = Some(Stop::Settle);
                    } else if let Some(refused) = self.look_closer(header, begins, read_only) {
                        self.stop = Some(Stop::Refuse(refused));
                    } else {
                        idle.sent(header.kind);
                        self.buffer.pass(header.total as u64);
                    }
                }
                Look::More => return,
                Look::Stop(stop) => self.stop = Some(stop),
            }
        }
    }

    /// Whether a unit that begins with this message is the client's first question.
    fn asks(&self, Header { kind, total }: Header, read_only: &mut ReadOnly) -> bool {
        read_only.asks(statement_text(kind, total, self.buffer.rest()))
    }

    /// Whether a message is refused because of what it could do to what is not under guard.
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

    /// A name that held a ticket may stand for another statement now, or for none; or it is
    /// executed.
    fn note_named(&mut self, kind: u8) {
        let rest = self.buffer.rest().get(HEADER_BYTES..).unwrap_or_default();
        if kind == b'B' {
            let name = c_string(rest).and_then(|(_portal, rest)| c_string(rest));
            if let Some(held) = name.and_then(|(name, _)| self.ticket_statements.get_mut(name)) {
                held.is_fresh = false;
            }
            return;
        }
        let named = match (kind, rest) {
            (b'P', named) | (b'C', [b'S', named @ ..]) => c_string(named),
            _ => None,
        };
        if let Some((name, _)) = named {
            self.ticket_statements.remove(name);
        }
    }
}

enum Look {
    Pass,
    /// Not enough of the message is there.
    More,
    Stop(Stop),
}

fn look(
    header: Header,
    rest: &[u8],
    ticket_statements: &HashMap<Vec<u8>, Held>,
    carried: &str,
    again: bool,
) -> Look {
    let looked_at = match header.kind {
        b'Q' | b'P' | b'B' => true,
        b'C' => !ticket_statements.is_empty(),
        _ => false,
    };
    if !looked_at {
        return Look::Pass;
    }
    let wanted = header.total.min(HEADER_BYTES + STATEMENT_LOOK_BYTES);
    let Some(body) = rest.get(HEADER_BYTES..wanted) else {
        return Look::More;
    };
    match header.kind {
        b'B' => return look_at_bind(header, body, ticket_statements, carried, again),
        b'C' => return Look::Pass,
        _ => {}
    }
    let (form, text) = if header.kind == b'Q' {
        (Form::Query, body)
    } else {
        match c_string(body) {
            Some((name, text)) => (Form::Parse(name.to_vec()), text),
            // The server would accept it, and run text that the gateway has not seen.
            None if header.total > wanted => {
                let reason = "the name of a prepared statement is too long";
                return Look::Stop(Stop::Violation(reason.into()));
            }
            None => return Look::Pass,
        }
    };
    let text = c_string(text).map_or(text, |(text, _)| text);
    let total = header.total;
    Look::Stop(match judge(text) {
        Verdict::Pass => return Look::Pass,
        Verdict::Ticket(tickets) => Stop::Show(Shown {
            tickets: tickets.to_owned(),
            form,
            total,
        }),
        Verdict::Misplaced => Stop::Refuse(Refused {
            why: Why::Misplaced,
            form,
            total,
        }),
        Verdict::Prepared => Stop::Refuse(Refused {
            why: Why::Prepared,
            form,
            total,
        }),
    })
}

/// A message behind its header, as far as it is looked at, and nothing of the next one.
fn looked_at(total: usize, message: &[u8]) -> Option<&[u8]> {
    message.get(HEADER_BYTES..total.min(HEADER_BYTES + STATEMENT_LOOK_BYTES))
}

/// The text of a Query or Parse, as far as it is looked at and there.
fn statement_text(kind: u8, total: usize, message: &[u8]) -> Option<&[u8]> {
    let body = looked_at(total, message)?;
    let text = match kind {
        b'Q' => body,
        b'P' => c_string(body)?.1,
        _ => return None,
    };
    Some(c_string(text).map_or(text, |(text, _)| text))
}

/// `again`: it begins a unit. What the session carries may have been lost, so a statement that is
/// executed once more shows its ticket once more, though it is the same.
fn look_at_bind(
    header: Header,
    body: &[u8],
    ticket_statements: &HashMap<Vec<u8>, Held>,
    carried: &str,
    again: bool,
) -> Look {
    let name = c_string(body)
        .and_then(|(_portal, rest)| c_string(rest))
        .map(|(name, _)| name);
    match name.and_then(|name| ticket_statements.get_key_value(name)) {
        Some((name, held)) if held.tickets != carried || (again && !held.is_fresh) => {
            Look::Stop(Stop::Show(Shown {
                tickets: held.tickets.clone(),
                form: Form::Bind(name.clone()),
                total: header.total,
            }))
        }
        _ if binds_ticket(body) => Look::Stop(Stop::Refuse(Refused {
            why: Why::Misplaced,
            form: Form::Bind(name.unwrap_or_default().to_vec()),
            total: header.total,
        })),
        _ => Look::Pass,
    }
}

/// Whether a Bind gives a statement the name of the setting, and a ticket: `set_config($1, $2,
/// ..)`.
fn binds_ticket(body: &[u8]) -> bool {
    let names = |value: &[u8]| value.eq_ignore_ascii_case(SETTING.as_bytes());
    let is_ticket = |value: &[u8]| {
        value
            .trim_ascii_start()
            .starts_with(ticket::PREFIX.as_bytes())
    };
    bound_values(body).any(names) && bound_values(body).any(is_ticket)
}

#[cfg(test)]
mod tests;
