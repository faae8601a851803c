//! Recognises a unit that runs one short statement and nothing else, and builds the answer that the
//! server would give to it. Knows no session.

use super::local_tickets::TicketStatement;
use crate::limits::OPENING_MESSAGE_BYTES_MAX;
use crate::wire::messages::frontend::{BIND, DESCRIBE, EXECUTE, PARSE, QUERY, SYNC};
use crate::wire::messages::{self, HEADER_BYTES, backend, c_string};

/// A complete unit with one statement.
pub(super) struct LoneUnit<'a> {
    /// The number of bytes in all its messages.
    pub(super) length: usize,
    pub(super) source: Source<'a>,
    /// The body of the Bind, or nothing for a Query.
    pub(super) bind: &'a [u8],
    /// The number of values in the Bind.
    pub(super) parameters: usize,
    /// Whether the Execute asks for one row, after which the server suspends the portal.
    pub(super) stops_after_row: bool,
    described: Described,
    result_format: u8,
}

/// The place where a unit's statement is defined.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// The text of a Query.
    Query(&'a [u8]),
    /// The text and the parameter types in a Parse of the unnamed statement.
    Unnamed(&'a [u8]),
    /// A statement that was prepared earlier.
    Named,
}

#[derive(Clone, Copy)]
enum Described {
    Nothing,
    Statement,
    Portal,
}

impl<'a> LoneUnit<'a> {
    /// Reads the unit at the start of `bytes`. Returns `None` if it is incomplete or has another
    /// form.
    pub(super) fn read(bytes: &'a [u8]) -> Option<LoneUnit<'a>> {
        let mut rest = bytes;
        if let Some(query) = take(&mut rest, QUERY) {
            return Some(LoneUnit {
                length: bytes.len() - rest.len(),
                source: Source::Query(query.strip_suffix(b"\0")?),
                bind: &[],
                parameters: 0,
                stops_after_row: false,
                described: Described::Portal,
                result_format: 0,
            });
        }
        let (parse, bind) = (take(&mut rest, PARSE), take(&mut rest, BIND)?);
        // The portal must be the unnamed one.
        let (name, values) = c_string(bind.strip_prefix(b"\0")?)?;
        let source = match (parse, name) {
            (Some([0, statement @ ..]), []) => Source::Unnamed(statement),
            (None, [_, ..]) => Source::Named,
            _ => return None,
        };
        let (parameters, results) = match split_format(values)?.1 {
            [0, 0, results @ ..] => (0, results),
            [0, 1, 0, 0, high, low, rest @ ..] => {
                let length = u16::from_be_bytes([*high, *low]);
                (1, rest.get(usize::from(length)..)?)
            }
            _ => return None,
        };
        let (result_format, []) = split_format(results)? else {
            return None;
        };
        let described = match take(&mut rest, DESCRIBE) {
            None => Described::Nothing,
            Some(b"P\0") => Described::Portal,
            Some([b'S', target @ .., 0]) if target == name => Described::Statement,
            Some(_) => return None,
        };
        let ([0, rows @ ..], []) = (take(&mut rest, EXECUTE)?, take(&mut rest, SYNC)?) else {
            return None;
        };
        Some(LoneUnit {
            length: bytes.len() - rest.len(),
            source,
            bind,
            parameters,
            stops_after_row: u32::from_be_bytes(rows.try_into().ok()?) == 1,
            described,
            result_format,
        })
    }

    /// Builds the answer to a `BEGIN` whose command tag is `tag`.
    pub(super) fn answer_to_begin(&self, tag: &str) -> Vec<u8> {
        let no_data = messages::message(backend::NO_DATA, b"");
        let description = match (self.source, self.described) {
            (Source::Query(_), _) | (_, Described::Nothing) => Vec::new(),
            (_, Described::Portal) => no_data,
            (_, Described::Statement) => [
                messages::message(backend::PARAMETER_DESCRIPTION, &[0; 2]),
                no_data,
            ]
            .concat(),
        };
        self.answer(&description, tag)
    }

    /// Builds the answer to a call of `set_config` in a transaction block, which returns `value`.
    pub(super) fn answer_to_call(&self, statement: &TicketStatement, value: &str) -> Vec<u8> {
        let mut result = match self.described {
            Described::Nothing => Vec::new(),
            Described::Statement => statement.description(),
            Described::Portal => statement.columns(self.result_format),
        };
        // A text has the same bytes in both formats.
        let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
        let row = [&[0, 1], &length.to_be_bytes()[..], value.as_bytes()].concat();
        result.extend(messages::message(backend::DATA_ROW, &row));
        self.answer(&result, "SELECT 1")
    }

    fn answer(&self, result: &[u8], tag: &str) -> Vec<u8> {
        let completions: &[u8] = match self.source {
            Source::Query(_) => &[],
            Source::Unnamed(_) => &[backend::PARSE_COMPLETE, backend::BIND_COMPLETE],
            Source::Named => &[backend::BIND_COMPLETE],
        };
        let mut answer = Vec::new();
        for kind in completions {
            answer.extend(messages::message(*kind, b""));
        }
        answer.extend(result);
        answer.extend(messages::command_complete(tag));
        answer.extend(messages::message(backend::READY_FOR_QUERY, b"T"));
        answer
    }
}

/// Splits off a list of at most one format code, and returns the code that applies.
fn split_format(bytes: &[u8]) -> Option<(u8, &[u8])> {
    match bytes {
        [0, 0, rest @ ..] => Some((0, rest)),
        [0, 1, 0, format @ (0 | 1), rest @ ..] => Some((*format, rest)),
        _ => None,
    }
}

/// Splits off the first message if it is complete, short and of this type, and returns its body.
fn take<'a>(bytes: &mut &'a [u8], kind: u8) -> Option<&'a [u8]> {
    let header = messages::header(bytes).ok()?;
    let header = header.filter(|it| it.kind == kind && it.total <= OPENING_MESSAGE_BYTES_MAX)?;
    let (first, rest) = bytes.split_at_checked(header.total)?;
    *bytes = rest;
    first.get(HEADER_BYTES..)
}
