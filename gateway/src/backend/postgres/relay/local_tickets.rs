//! Tickets for one transaction: finds them in a client's message, and rewrites the message so that
//! the server receives their passes instead. No I/O.
//!
//! The gateway admits the tickets as in transaction mode, on its own connection, and holds the
//! message until that admission is committed. It then forwards the client's own statement with the
//! passes as the value of `fence.ticket`, where the trigger reads them. The server therefore ends
//! the tickets exactly as it ends any local setting: at commit, at rollback, and at a rollback to
//! an earlier savepoint. Safety does not depend on the gateway's view of the transaction.
//!
//! Parsing a `SELECT` takes the snapshot of a `REPEATABLE READ` transaction, and many drivers wait
//! for the description of a statement before they send its parameters. A snapshot that is older
//! than the admission could miss the previous holder's last writes. So the gateway answers Parse
//! and Describe of these statements itself, and sends the Parse to the server with each Bind.

use std::ops::Range;

use crate::backend::postgres::wire::messages::{self, HEADER_BYTES, c_string};
use crate::backend::postgres::wire::statement::local::{self, Argument, Statement, TEXT_OID};

/// The value of `fence.ticket` in a transaction without tickets.
pub(crate) const NO_PASSES: &str = "{}";

/// A prepared statement that may present tickets. The server does not have it before its first
/// Bind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deferred {
    pub(crate) name: Vec<u8>,
    text: Vec<u8>,
    /// The end of the Parse message: the number of declared parameter types, and their OIDs.
    types: Vec<u8>,
}

/// A Query or Bind message that may present tickets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Presentation {
    /// The start of the message's body, as far as the gateway inspects it for tickets.
    head: Vec<u8>,
    /// Length of the whole Query or Bind message in bytes.
    pub(crate) total: usize,
    /// The prepared statement that the message binds; `None` for a Query.
    pub(crate) statement: Option<Deferred>,
    pub(crate) tickets: Vec<Presented>,
}

/// One assignment to `fence.ticket`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Presented {
    pub(crate) text: String,
    pub(crate) is_local: bool,
    /// Whether this assignment to `fence.ticket` is in the first statement of its message.
    pub(crate) is_first: bool,
    /// The position of the assignment's statement in the SQL text.
    pub(crate) statement: Range<usize>,
    source: Source,
}

/// The position in a message of the value assigned to `fence.ticket`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    /// The position of a string literal in the statement's text, including its quotes.
    Literal(Range<usize>),
    /// The position of a parameter value in the body of a Bind, including its length prefix.
    Parameter(Range<usize>),
}

/// A range of bytes and their replacement.
type Edit = (Range<usize>, Vec<u8>);

impl Deferred {
    /// Reads the complete body of a Parse message.
    pub(crate) fn read(body: &[u8]) -> Option<Deferred> {
        let (name, rest) = c_string(body)?;
        let (text, types) = c_string(rest)?;
        Some(Deferred {
            name: name.to_vec(),
            text: text.to_vec(),
            types: types.to_vec(),
        })
    }

    /// Builds the server's answer to a Describe of this statement.
    pub(crate) fn description(&self) -> Vec<u8> {
        let statements = local::find(&self.text);
        let assignments = || statements.iter().take(1).flat_map(|it| &it.assignments);
        let (declared, _) = self.types.get(2..).unwrap_or_default().as_chunks::<4>();
        let mut types: Vec<u32> = declared
            .iter()
            .map(|oid| u32::from_be_bytes(*oid))
            .collect();
        for argument in assignments().flat_map(|it| [&it.name, &it.value, &it.is_local]) {
            if let Argument::Parameter(index, inferred) = *argument {
                types.resize(types.len().max(index + 1), 0);
                if let Some(oid) = types.get_mut(index).filter(|oid| **oid == 0) {
                    *oid = inferred;
                }
            }
        }
        let mut parameters = count(types.len());
        parameters.extend(types.iter().flat_map(|oid| oid.to_be_bytes()));
        let names: Vec<_> = assignments().filter_map(|it| it.column.as_ref()).collect();
        let mut columns = count(names.len());
        for name in &names {
            // The result column belongs to no table, and has a variable length, no type modifier
            // and the text format.
            let (origin, layout) = ([0; 7], [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0]);
            columns.extend([name, &origin[..], &TEXT_OID.to_be_bytes(), &layout].concat());
        }
        let row = match names.is_empty() {
            true => messages::message(b'n', b""),
            false => messages::message(b'T', &columns),
        };
        [messages::message(b't', &parameters), row].concat()
    }
}

impl Presentation {
    /// How many messages [`Presentation::rewrite`] puts in front of a Bind.
    pub(crate) const MESSAGES_BEFORE_BIND: usize = 2;

    pub(crate) fn of_query(head: &[u8], total: usize) -> Presentation {
        let text = c_string(head).map_or(head, |(text, _)| text);
        Presentation {
            tickets: presented(&local::find(text), &[], &[]),
            head: head.to_vec(),
            total,
            statement: None,
        }
    }

    pub(crate) fn of_bind(head: &[u8], total: usize, statement: &Deferred) -> Presentation {
        let values: Vec<_> = messages::bound_ranges(head).collect();
        Presentation {
            tickets: presented(&local::find(&statement.text), head, &values),
            head: head.to_vec(),
            total,
            statement: Some(statement.clone()),
        }
    }

    /// Returns the message's type byte: that of a Query or of a Bind.
    pub(crate) fn kind(&self) -> u8 {
        if self.statement.is_some() { b'B' } else { b'Q' }
    }

    /// Returns the inspected part of the SQL text that the message runs.
    pub(crate) fn text(&self) -> &[u8] {
        match &self.statement {
            Some(statement) => &statement.text,
            None => c_string(&self.head).map_or(&self.head[..], |(text, _)| text),
        }
    }

    /// How many bytes of the client's message [`Presentation::rewrite`] replaces.
    pub(crate) fn replaced_bytes(&self) -> usize {
        HEADER_BYTES + self.head.len()
    }

    /// Builds the start of the message with `passes` in place of the tickets, in their order, and
    /// with `insertions` at their offsets in the SQL text.
    ///
    /// Only for a Query: `prefix` goes in front of the text, and `refusal` replaces the statement
    /// of the first tickets that have no passes.
    pub(crate) fn rewrite(
        &self,
        passes: &[String],
        prefix: &str,
        insertions: &[(usize, String)],
        refusal: Option<&str>,
    ) -> Vec<u8> {
        let inserted = |(offset, text): &(usize, String)| (*offset..*offset, text.clone().into());
        let mut in_text: Vec<Edit> = insertions.iter().map(inserted).collect();
        let mut in_bind: Vec<Edit> = Vec::new();
        for (presented, passes) in self.tickets.iter().zip(passes) {
            match presented.source.clone() {
                Source::Literal(range) => in_text.push((range, format!("'{passes}'").into())),
                Source::Parameter(range) => {
                    let length = u32::try_from(passes.len()).unwrap_or(u32::MAX);
                    in_bind.push((range, [&length.to_be_bytes(), passes.as_bytes()].concat()));
                }
            }
        }
        if let (Some(refusal), Some(refused)) = (refusal, self.tickets.get(passes.len())) {
            in_text.push((refused.statement.clone(), refusal.into()));
        }
        let Some(Deferred { name, text, types }) = &self.statement else {
            let head = [prefix.as_bytes(), &edited(&self.head, in_text)].concat();
            return self.message_start(&head);
        };
        let parse = [name, &b"\0"[..], &edited(text, in_text), b"\0", types].concat();
        [
            messages::close_statement(name),
            messages::message(b'P', &parse),
            self.message_start(&edited(&self.head, in_bind)),
        ]
        .concat()
    }

    /// Builds the start of the rewritten message: a new header, followed by `head`. The rest of the
    /// message follows unchanged.
    fn message_start(&self, head: &[u8]) -> Vec<u8> {
        let length = 4 + head.len() + (self.total - self.replaced_bytes());
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        [&[self.kind()], &length.to_be_bytes()[..], head].concat()
    }
}

/// Returns the assignments to `fence.ticket`. `values` are the positions of the parameters in
/// `bind`.
fn presented(statements: &[Statement], bind: &[u8], values: &[Range<usize>]) -> Vec<Presented> {
    let resolve = |argument: &Argument| match argument {
        Argument::Literal(value, range) => Some((value.clone(), Source::Literal(range.clone()))),
        Argument::Parameter(index, _) => {
            let range = values.get(*index)?;
            let source = Source::Parameter(range.start - 4..range.end);
            Some((bind.get(range.clone())?.to_vec(), source))
        }
    };
    let mut found = Vec::new();
    for statement in statements {
        for assignment in &statement.assignments {
            let name = resolve(&assignment.name).filter(|(name, _)| local::is_setting(name));
            let Some((value, source)) = name.and_then(|_| resolve(&assignment.value)) else {
                continue;
            };
            let is_local = resolve(&assignment.is_local);
            found.push(Presented {
                text: String::from_utf8_lossy(&value).into_owned(),
                is_local: is_local.is_some_and(|(value, _)| local::is_true(&value)),
                is_first: statement.is_first,
                statement: statement.span.clone(),
                source,
            });
        }
    }
    found
}

/// Applies replacements to a byte string. Of two that overlap, the one that starts first wins.
fn edited(bytes: &[u8], mut edits: Vec<Edit>) -> Vec<u8> {
    edits.sort_by_key(|(range, _)| range.start);
    let (mut result, mut position) = (Vec::new(), 0);
    for (range, replacement) in edits {
        if let Some(kept) = bytes.get(position..range.start) {
            result.extend_from_slice(kept);
            result.extend(replacement);
            position = range.end;
        }
    }
    result.extend_from_slice(bytes.get(position..).unwrap_or_default());
    result
}

fn count(number: usize) -> Vec<u8> {
    let number = u16::try_from(number).unwrap_or(u16::MAX);
    number.to_be_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::postgres::wire::messages::{close_statement, message, parse, query};

    fn of_query(text: &str) -> Presentation {
        let bytes = query(text);
        Presentation::of_query(&bytes[HEADER_BYTES..], bytes.len())
    }

    #[test]
    fn passes_replace_each_ticket_of_a_query() {
        let text = |a: &str, b: &str| {
            format!("set local fence.ticket = '{a}'; select set_config('fence.ticket','{b}',true)")
        };
        let passes = ["{1}".to_owned(), "{2}".to_owned()];
        let rewritten = of_query(&text("a", "bbbbbb")).rewrite(&passes, "", &[], None);
        assert_eq!(rewritten, query(&text("{1}", "{2}")));
    }

    #[test]
    fn a_refusal_replaces_only_its_own_statement() {
        let presentation = of_query("begin; set local fence.ticket = 'a'; commit");
        let rewritten = presentation.rewrite(&[], "first; ", &[], Some("refuse"));
        assert_eq!(rewritten, query("first; begin; refuse; commit"));
    }

    #[test]
    fn a_bind_is_sent_with_its_statement_and_passes() {
        let prepared = parse(b"s", "select set_config('fence.ticket', $1, true)");
        let statement = Deferred::read(&prepared[HEADER_BYTES..]).unwrap();
        let head = b"\0s\0\0\0\0\x01\0\0\0\x01a\0\0";
        let presentation = Presentation::of_bind(head, HEADER_BYTES + head.len(), &statement);
        assert_eq!(presentation.tickets[0].text, "a");
        let bind = message(b'B', b"\0s\0\0\0\0\x01\0\0\0\x03{1}\0\0");
        assert_eq!(
            presentation.rewrite(&["{1}".to_owned()], "", &[], None),
            [close_statement(b"s"), prepared, bind].concat()
        );
    }
}
