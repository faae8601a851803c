//! Classifies a client's command by its first bytes: how the server will answer it, whether the
//! gateway must act on it, and its effect on the transaction. No I/O.

use std::collections::HashMap;

use super::attributes::text_behind;
use super::messages::Refused;
use super::packet::OK;
use super::response::{Dialect, Response};
use super::statement::{self, Verdict, effects, judge};
use crate::backend::mysql::relay::transaction::Effect;
use crate::limits::MYSQL_PREPARED_MAX;

pub(crate) const CHANGE_USER: u8 = 0x11;

/// The code of the command that prepares a statement, COM_STMT_PREPARE.
pub(crate) const PREPARE: u8 = 0x16;

/// The statement ID with which MariaDB clients refer to the last prepared statement, so that they
/// can pipeline commands before they know its real ID.
pub(crate) const LAST_PREPARED: [u8; 4] = [0xff; 4];

/// A command whose answer the gateway holds back until it has updated the session's tickets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Special {
    Show(String),
    ShowForTransaction(String),
    Reset,
    ChangeUser,
}

pub(crate) enum Look {
    Pass(Option<Response>, Option<Special>),
    Refuse(Refused),
}

/// Classifies a command by its first bytes.
pub(crate) fn look(payload: &[u8], dialect: Dialect) -> Look {
    let Some((&code, body)) = payload.split_first() else {
        return Look::Pass(Some(Response::Result), None);
    };
    let response = match code {
        // The server does not answer COM_QUIT, COM_STMT_SEND_LONG_DATA and COM_STMT_CLOSE.
        0x01 | 0x18 | 0x19 => return Look::Pass(None, None),
        0x03 => {
            return match query_text(body, dialect) {
                Some(text) => look_at_text(text, false),
                // Forward the query uninspected: its attributes exceed the inspected prefix, or the
                // server will reject them.
                None => Look::Pass(Some(Response::Result), None),
            };
        }
        PREPARE => return look_at_text(body, true),
        // The answers to COM_FIELD_LIST and COM_STMT_FETCH are series of packets without a leading
        // count.
        0x04 | 0x1c => Response::Rows,
        // The answer to COM_STATISTICS is one packet of text.
        0x09 => Response::Count(1),
        CHANGE_USER => return Look::Pass(Some(Response::Login), Some(Special::ChangeUser)),
        0x1f => return Look::Pass(Some(Response::Result), Some(Special::Reset)),
        0x12 | 0x13 | 0x15 | 0x1e | 0x20 => return Look::Refuse(Refused::Replication),
        _ => Response::Result,
    };
    Look::Pass(Some(response), None)
}

fn look_at_text(text: &[u8], prepare: bool) -> Look {
    let response = if prepare {
        Response::Prepared
    } else {
        Response::Result
    };
    match judge(text) {
        Verdict::Pass => Look::Pass(Some(response), None),
        Verdict::Ticket(_) | Verdict::TransactionTicket(_) if prepare => {
            Look::Refuse(Refused::Misplaced)
        }
        Verdict::Ticket(tickets) => {
            Look::Pass(Some(response), Some(Special::Show(tickets.to_owned())))
        }
        Verdict::TransactionTicket(tickets) => {
            let special = Special::ShowForTransaction(tickets.to_owned());
            Look::Pass(Some(response), Some(special))
        }
        Verdict::Misplaced => Look::Refuse(Refused::Misplaced),
        Verdict::Xa => Look::Refuse(Refused::Xa),
    }
}

/// Whether a command certainly neither reads, locks nor writes a table. `is_whole` is false if only
/// the beginning of the payload was inspected.
pub(crate) fn uses_no_table(payload: &[u8], is_whole: bool, dialect: Dialect) -> bool {
    match payload {
        [0x03, body @ ..] => {
            is_whole && query_text(body, dialect).is_some_and(statement::uses_no_table)
        }
        // The other codes are COM_INIT_DB, COM_PING, COM_STMT_RESET and COM_RESET_CONNECTION.
        [PREPARE | 0x02 | 0x0e | 0x1a | 0x1f, ..] => true,
        _ => false,
    }
}

/// Whether a command is only `BEGIN` or `START TRANSACTION`.
pub(crate) fn is_plain_begin(payload: &[u8], dialect: Dialect) -> bool {
    let text = payload
        .strip_prefix(&[0x03])
        .and_then(|body| query_text(body, dialect));
    text.is_some_and(statement::is_plain_begin)
}

/// Builds the payload of a query.
pub(crate) fn query(sql: &str, dialect: Dialect) -> Vec<u8> {
    // If the protocol has query attributes, announce zero attributes in one parameter set.
    let head: &[u8] = match dialect.query_attributes {
        true => &[0x03, 0, 1],
        false => &[0x03],
    };
    [head, sql.as_bytes()].concat()
}

/// The effects of a session's prepared statements, by their IDs.
#[derive(Debug, Default)]
pub(crate) struct Prepared {
    effects: HashMap<[u8; 4], Effect>,
    /// The effect of the statement that was last sent for preparation.
    last: Option<Effect>,
}

impl Prepared {
    /// Returns the effects of a command on the transaction. `is_whole` is false if only the
    /// beginning of the payload was inspected.
    pub(crate) fn effects<'a>(
        &self,
        payload: &'a [u8],
        is_whole: bool,
        dialect: Dialect,
    ) -> impl Iterator<Item = Effect> + use<'a> {
        let (text, unseen) = match payload {
            [0x03, body @ ..] => {
                let text = query_text(body, dialect);
                (text, text.is_none().then_some(Effect::Other))
            }
            // These commands execute a prepared statement, once or with many sets of values.
            [0x17 | 0xfa, id @ ..] => {
                let known = match id == LAST_PREPARED {
                    true => self.last,
                    false => self.effects.get(id).copied(),
                };
                (None, known.or(Some(Effect::Other)))
            }
            _ => (None, None),
        };
        effects_of(text.unwrap_or_default(), is_whole).chain(unseen)
    }

    /// Notes a forwarded command, which may prepare or close a statement.
    pub(crate) fn sent(&mut self, payload: &[u8], is_whole: bool) {
        match payload {
            [PREPARE, text @ ..] => self.last = effects_of(text, is_whole).next(),
            [0x19, id @ ..] => {
                self.effects.remove(id);
            }
            _ => {}
        }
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

fn effects_of(text: &[u8], is_whole: bool) -> impl Iterator<Item = Effect> {
    // If only the beginning of the text was inspected, assume that the rest may do anything.
    effects(text).map(move |effect| match effect {
        Effect::Neutral
        | Effect::RollbackTo
        | Effect::ReleaseSavepoint
        | Effect::Query { .. }
        | Effect::Write
            if !is_whole =>
        {
            Effect::Other
        }
        effect => effect,
    })
}

pub(crate) fn query_text(body: &[u8], dialect: Dialect) -> Option<&[u8]> {
    match dialect.query_attributes {
        true => text_behind(body),
        false => Some(body),
    }
}
