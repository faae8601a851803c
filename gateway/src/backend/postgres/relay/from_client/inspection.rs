//! Inspects the beginning of one message of a client, and decides whether it concerns tickets.

use lockd_protocol::ticket;

use super::{Form, Refused, SessionTickets, Stop, Why};
use crate::backend::postgres::relay::local_tickets::{Deferred, Presentation};
use crate::backend::postgres::relay::prepared::{Prepared, PreparedStatements};
use crate::backend::postgres::wire::messages::{HEADER_BYTES, Header, bound_values, c_string};
use crate::backend::postgres::wire::statement::{Verdict, judge, local};
use crate::limits::STATEMENT_LOOK_BYTES;

pub(super) enum Look {
    Pass,
    /// More bytes of the message are needed.
    More,
    Present(Presentation),
    Stop(Stop),
}

impl Look {
    /// Whether the message belongs to a statement that may present tickets for one transaction.
    pub(super) fn may_present(&self) -> bool {
        matches!(
            self,
            Look::Present(_) | Look::Stop(Stop::Defer(..) | Stop::Describe(..))
        )
    }
}

pub(super) fn look(
    header: Header,
    rest: &[u8],
    prepared: &PreparedStatements,
    carried: &str,
    again: bool,
) -> Look {
    let looked_at = match header.kind {
        b'Q' | b'P' | b'B' => true,
        b'C' | b'D' => !prepared.is_empty(),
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
        b'B' => return look_at_bind(header, body, prepared, carried, again),
        b'C' => return Look::Pass,
        b'D' => return look_at_describe(header, body, prepared),
        _ => {}
    }
    let (form, text) = if header.kind == b'Q' {
        (Form::Query, body)
    } else {
        match c_string(body) {
            Some((name, text)) => (Form::Parse(name.to_vec()), text),
            // Refuse an overlong statement name: the server would accept the message, and run text
            // that the gateway has not inspected.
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
        Verdict::Ticket(tickets) => Stop::Show(SessionTickets {
            tickets: tickets.to_owned(),
            form,
            total,
        }),
        Verdict::Local if form == Form::Query => {
            return Look::Present(Presentation::of_query(body, total));
        }
        Verdict::Local if total == wanted => match Deferred::read(body) {
            Some(statement) => Stop::Defer(statement, total),
            None => return Look::Pass,
        },
        Verdict::Local | Verdict::Misplaced => Stop::Refuse(Refused {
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

/// Returns the inspected part of a message's body, without any bytes of the next message.
pub(super) fn looked_at(total: usize, message: &[u8]) -> Option<&[u8]> {
    message.get(HEADER_BYTES..total.min(HEADER_BYTES + STATEMENT_LOOK_BYTES))
}

/// Returns the inspected part of the text of a Query or Parse, if it has arrived.
pub(super) fn statement_text(kind: u8, total: usize, message: &[u8]) -> Option<&[u8]> {
    let body = looked_at(total, message)?;
    let text = match kind {
        b'Q' => body,
        b'P' => c_string(body)?.1,
        _ => return None,
    };
    Some(c_string(text).map_or(text, |(text, _)| text))
}

/// Inspects a Bind. `again` is true if the Bind begins a unit: the fence may have lost the
/// session's admission, so a re-executed statement presents its ticket again even if the ticket is
/// unchanged.
fn look_at_bind(
    header: Header,
    body: &[u8],
    prepared: &PreparedStatements,
    carried: &str,
    again: bool,
) -> Look {
    let Some(name) = bound_statement(body) else {
        return Look::Pass;
    };
    match prepared.get(name) {
        Some(Prepared::SessionTickets { tickets, is_fresh })
            if tickets != carried || (again && !is_fresh) =>
        {
            Look::Stop(Stop::Show(SessionTickets {
                tickets: tickets.clone(),
                form: Form::Bind(name.to_vec()),
                total: header.total,
            }))
        }
        Some(Prepared::LocalTickets(statement)) => {
            Look::Present(Presentation::of_bind(body, header.total, statement))
        }
        _ if binds_ticket(body) => Look::Stop(Stop::Refuse(Refused {
            why: Why::Misplaced,
            form: Form::Bind(name.to_vec()),
            total: header.total,
        })),
        _ => Look::Pass,
    }
}

fn look_at_describe(header: Header, body: &[u8], prepared: &PreparedStatements) -> Look {
    let name = body.strip_prefix(b"S").and_then(c_string);
    match name.and_then(|(name, _)| prepared.get(name)) {
        Some(Prepared::LocalTickets(statement)) => {
            Look::Stop(Stop::Describe(statement.description(), header.total))
        }
        _ => Look::Pass,
    }
}

/// Returns the name of the statement in the body of a Bind.
pub(super) fn bound_statement(body: &[u8]) -> Option<&[u8]> {
    let (_portal, rest) = c_string(body)?;
    Some(c_string(rest)?.0)
}

/// Whether a Bind's parameters contain the setting's name and a ticket, as for `set_config($1, $2,
/// ..)`.
fn binds_ticket(body: &[u8]) -> bool {
    let is_ticket = |value: &[u8]| {
        value
            .trim_ascii_start()
            .starts_with(ticket::PREFIX.as_bytes())
    };
    bound_values(body).any(local::is_setting) && bound_values(body).any(is_ticket)
}
