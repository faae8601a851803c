//! Classifies a client's command by its first bytes: how the server will answer it, whether the
//! gateway must act on it, and its effect on the transaction. No I/O.

use std::collections::HashMap;

use gateway_core::admission::login::UserName;
use gateway_core::limits::STATEMENT_LOOK_BYTES;

use super::attributes::text_behind;
use super::messages::Refused;
use super::packet::{Fields, HEADER_BYTES, Header, OK};
use super::response::{Dialect, Response};
use super::statement::{self, Effect, Verdict, effects, judge};
use crate::limits::{MYSQL_PREPARED_MAX, MYSQL_PREPARED_SPARE};

// The codes of the commands, named as in the protocol's `COM_` constants.
pub const QUIT: u8 = 0x01;
pub(crate) const INIT_DB: u8 = 0x02;
pub const QUERY: u8 = 0x03;
const FIELD_LIST: u8 = 0x04;
const STATISTICS: u8 = 0x09;
pub const PING: u8 = 0x0e;
pub(crate) const CHANGE_USER: u8 = 0x11;
pub const PREPARE: u8 = 0x16;
pub const EXECUTE: u8 = 0x17;
const SEND_LONG_DATA: u8 = 0x18;
pub const CLOSE: u8 = 0x19;
const RESET_STATEMENT: u8 = 0x1a;
const FETCH: u8 = 0x1c;
const RESET_CONNECTION: u8 = 0x1f;
pub const BULK_EXECUTE: u8 = 0xfa;
/// The commands that start replication, or copy the server's data.
const REPLICATION: [u8; 5] = [0x12, 0x13, 0x15, 0x1e, 0x20];

/// The statement ID with which MariaDB clients refer to the last prepared statement, so that they
/// can pipeline commands before they know its real ID.
pub const LAST_PREPARED: [u8; 4] = [0xff; 4];

/// The flags with which an execution asks for a cursor.
const CURSOR_TYPES: u8 = 0x07;

/// The inspected part of a client's command.
#[derive(Clone, Copy)]
pub struct Command<'a> {
    payload: &'a [u8],
    /// Whether the payload is the whole command.
    is_whole: bool,
    dialect: Dialect,
}

/// A command whose answer the gateway holds back until it has updated the session's tickets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Special {
    Present(String),
    Reset,
    ChangeUser(UserName),
}

/// The treatment that a command's form calls for, whatever the session's state.
pub enum Look {
    /// The server does not answer the command.
    Silent,
    Answered(Response, Option<Special>),
    Refuse(Refused),
}

impl<'a> Command<'a> {
    /// Reads the command at the beginning of `bytes`, once enough of it has arrived.
    pub fn read(header: Header, bytes: &'a [u8], dialect: Dialect) -> Option<Command<'a>> {
        let most = match bytes.get(HEADER_BYTES) {
            Some(&(PREPARE | CHANGE_USER | INIT_DB | QUERY)) => STATEMENT_LOOK_BYTES,
            // The code, a statement's ID, and the flags of an execution.
            _ => 1 + LAST_PREPARED.len() + 1,
        };
        Some(Command {
            payload: bytes.get(HEADER_BYTES..HEADER_BYTES + header.payload.min(most))?,
            is_whole: header.payload <= most,
            dialect,
        })
    }

    pub(crate) fn payload(self) -> &'a [u8] {
        self.payload
    }

    pub(crate) fn code(self) -> Option<u8> {
        self.payload.first().copied()
    }

    /// Returns the text of a query, unless its attributes are malformed or too long to be skipped.
    pub(crate) fn query_text(self) -> Option<&'a [u8]> {
        let body = self.payload.strip_prefix(&[QUERY])?;
        match self.dialect.query_attributes {
            true => text_behind(body),
            false => Some(body),
        }
    }

    /// Returns the name in a change of user, or an empty one.
    pub(crate) fn new_user(self) -> &'a [u8] {
        let body = self.payload.strip_prefix(&[CHANGE_USER]);
        body.and_then(|it| Fields(it).text()).unwrap_or_default()
    }

    /// Returns the ID of the prepared statement that the command refers to.
    pub(crate) fn statement(self) -> Option<[u8; 4]> {
        match self.payload.split_first()? {
            (&(EXECUTE | SEND_LONG_DATA | CLOSE | RESET_STATEMENT | FETCH | BULK_EXECUTE), id) => {
                id.first_chunk().copied()
            }
            _ => None,
        }
    }

    /// Classifies the command. `has_escapes` is false under `NO_BACKSLASH_ESCAPES`.
    pub fn look(self, has_escapes: bool) -> Look {
        let (response, special) = match self.payload {
            [QUIT | SEND_LONG_DATA | CLOSE, ..] => return Look::Silent,
            [code, ..] if REPLICATION.contains(code) => return Look::Refuse(Refused::Replication),
            [QUERY, ..] => match judge(self.query_text().unwrap_or_default(), has_escapes) {
                Verdict::Pass => (Response::Result, None),
                Verdict::TransactionTicket(tickets) if self.is_whole => {
                    let special = Special::Present(tickets.to_owned());
                    (Response::Result, Some(special))
                }
                Verdict::SessionTicket => return Look::Refuse(Refused::SessionTicket),
                Verdict::Xa => return Look::Refuse(Refused::Xa),
                _ => return Look::Refuse(Refused::Misplaced),
            },
            [PREPARE, text @ ..] => match judge(text, has_escapes) {
                Verdict::Pass => (Response::Prepared, None),
                Verdict::SessionTicket => return Look::Refuse(Refused::SessionTicket),
                Verdict::Xa => return Look::Refuse(Refused::Xa),
                _ => return Look::Refuse(Refused::Misplaced),
            },
            [EXECUTE, _, _, _, _, flags] if flags & CURSOR_TYPES != 0 => (Response::Cursor, None),
            // These answers are series of packets without a leading count.
            [FIELD_LIST | FETCH, ..] => (Response::Rows, None),
            [STATISTICS, ..] => (Response::Count(1), None),
            [CHANGE_USER, ..] => match UserName::parse(self.new_user()) {
                Ok(name) => (Response::Authentication, Some(Special::ChangeUser(name))),
                Err(refusal) => return Look::Refuse(Refused::Tickets(refusal)),
            },
            [RESET_CONNECTION, ..] => (Response::Result, Some(Special::Reset)),
            _ => (Response::Result, None),
        };
        Look::Answered(response, special)
    }

    /// Whether the command may read, lock or write a table.
    pub(crate) fn may_use_table(self) -> bool {
        match self.code() {
            Some(QUERY) => {
                !(self.is_whole && self.query_text().is_some_and(statement::uses_no_table))
            }
            Some(PREPARE | INIT_DB | PING | RESET_STATEMENT | RESET_CONNECTION) => false,
            _ => true,
        }
    }

    /// Whether the command is only `BEGIN` or `START TRANSACTION`.
    pub(crate) fn is_plain_begin(self) -> bool {
        self.is_whole && self.query_text().is_some_and(statement::is_plain_begin)
    }

    /// Whether the command only sets the transaction's ticket to `NULL`.
    pub(crate) fn is_null_ticket(self) -> bool {
        self.is_whole && self.query_text().is_some_and(statement::is_null_ticket)
    }

    /// Whether the command sets the transaction's ticket to `NULL`, perhaps besides other work.
    pub(crate) fn has_null_ticket(self) -> bool {
        self.query_text().is_some_and(statement::has_null_ticket)
    }

    /// Whether the command consists of exactly these bytes.
    pub(crate) fn is(self, payload: &[u8]) -> bool {
        self.is_whole && self.payload == payload
    }
}

/// Builds the payload of a query.
pub fn query(sql: &str, dialect: Dialect) -> Vec<u8> {
    // If the protocol has query attributes, announce zero attributes in one parameter set.
    let head: &[u8] = match dialect.query_attributes {
        true => &[QUERY, 0, 1],
        false => &[QUERY],
    };
    [head, sql.as_bytes()].concat()
}

/// The effects of a session's prepared statements, by their IDs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Prepared {
    effects: HashMap<[u8; 4], Effect>,
    /// The effect of the statement that was last sent for preparation.
    last: Option<Effect>,
    /// Whether the gateway refused the last preparation, so that the server regards an earlier
    /// statement as the last one prepared.
    is_last_refused: bool,
}

impl Prepared {
    /// Returns the effects of a command on the transaction.
    pub(crate) fn effects<'a>(
        &self,
        command: Command<'a>,
    ) -> impl Iterator<Item = Effect> + use<'a> {
        let text = command.query_text();
        let unseen = match (command.code(), command.statement()) {
            (Some(QUERY), _) => text.is_none().then_some(Effect::UNKNOWN),
            (Some(EXECUTE | BULK_EXECUTE), Some(LAST_PREPARED)) => {
                self.last.or(Some(Effect::UNKNOWN))
            }
            (Some(EXECUTE | BULK_EXECUTE), Some(id)) => {
                Some(self.effects.get(&id).copied().unwrap_or(Effect::UNKNOWN))
            }
            _ => None,
        };
        let is_whole = command.is_whole || command.code() != Some(QUERY);
        unseen
            .into_iter()
            .chain(effects(text.unwrap_or_default(), is_whole))
    }

    /// Whether a command refers to a statement whose preparation the gateway has refused.
    pub(crate) fn is_orphan(&self, command: Command<'_>) -> bool {
        self.is_last_refused && command.statement() == Some(LAST_PREPARED)
    }

    /// Notes a forwarded command, which may prepare or close a statement.
    pub(crate) fn sent(&mut self, command: Command<'_>) {
        match (command.payload, command.statement()) {
            ([PREPARE, text @ ..], _) => {
                (self.last, self.is_last_refused) = (effects(text, command.is_whole).next(), false);
            }
            ([CLOSE, ..], Some(id)) => {
                self.effects.remove(&id);
                self.effects
                    .shrink_to(2 * self.effects.len() + MYSQL_PREPARED_SPARE);
            }
            _ => {}
        }
    }

    /// Notes a command that the gateway has refused.
    pub(crate) fn refused(&mut self, command: Command<'_>) {
        self.is_last_refused |= command.code() == Some(PREPARE);
    }

    /// Notes the first packet of the server's answer to a preparation, which has the new ID.
    pub(crate) fn answered(&mut self, payload: &[u8]) {
        if let ([OK, rest @ ..], Some(effect)) = (payload, self.last)
            && let Some(id) = rest.first_chunk()
            && self.effects.len() < MYSQL_PREPARED_MAX
        {
            self.effects.insert(*id, effect);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::packet::{header, packet};

    #[test]
    fn closed_statements_give_their_memory_back() {
        let send = |prepared: &mut Prepared, payload: &[u8]| {
            let bytes = packet(0, payload);
            let command = Command::read(header(&bytes).unwrap(), &bytes, Dialect::default());
            prepared.sent(command.unwrap());
        };
        let (mut prepared, ids) = (Prepared::default(), || (0..1000_u32).map(u32::to_le_bytes));
        send(&mut prepared, b"\x16select 1");
        ids().for_each(|id| prepared.answered(&[&[OK][..], &id].concat()));
        assert_eq!(prepared.effects.len(), 1000);
        ids().for_each(|id| send(&mut prepared, &[&[CLOSE][..], &id].concat()));
        assert!(prepared.effects.capacity() <= 2 * MYSQL_PREPARED_SPARE);
    }
}
