//! Finds the tickets for one transaction in a client's message, and builds the edits that replace
//! them by their passes.
//!
//! Parsing a `SELECT` takes the snapshot of a `REPEATABLE READ` transaction, and many drivers wait
//! for the description of a statement before they send its parameters. A snapshot that is older
//! than the admission could miss the previous holder's last writes. So the server gets a
//! placeholder for such a statement, and its real text at the first Bind. The gateway describes it
//! itself.

use std::ops::Range;

use super::Passes;
use crate::wire::messages::{self, backend, c_string, frontend};
use crate::wire::statement::control::{self, Kind};
use crate::wire::statement::local::{self, Argument, Assignment, Statement, TEXT_OID, VARCHAR_OID};

/// The function that pins passes.
pub(super) const PIN: &str = "fence_api.pin";

/// The value of `fence.ticket` in a transaction without tickets.
const NO_PASSES: &str = "{}";

/// A prepared statement that may present tickets.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TicketStatement {
    text: Vec<u8>,
    /// The end of the Parse message: the number of declared parameter types, and their OIDs.
    types: Vec<u8>,
    parsed: Vec<Statement>,
}

/// One assignment to `fence.ticket`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Presented {
    pub(super) text: String,
    pub(super) is_local: bool,
    /// Whether the assignment is a call of `set_config`, rather than a `SET LOCAL`.
    pub(super) is_in_select: bool,
    /// The position of the assignment's statement in the SQL text.
    pub(super) statement: Range<usize>,
    source: Source,
}

/// The position in a message of the value assigned to `fence.ticket`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    /// The position of a string literal in the statement's text, including its quotes.
    Literal(Range<usize>),
    /// A parameter's index, and its position in the body of a Bind, including its length prefix.
    Parameter(usize, Range<usize>),
}

/// A range of bytes and their replacement.
pub(super) type Edit = (Range<usize>, Vec<u8>);

/// The changes to a statement's text, and to the body of its Bind.
#[derive(Debug, Default)]
pub(super) struct Edits {
    pub(super) in_text: Vec<Edit>,
    pub(super) in_bind: Vec<Edit>,
}

impl TicketStatement {
    /// Reads the body of a Parse message, behind the statement's name.
    pub(super) fn read(body: &[u8]) -> Option<TicketStatement> {
        let (text, types) = c_string(body)?;
        Some(TicketStatement {
            text: text.to_vec(),
            types: types.to_vec(),
            parsed: local::find(text),
        })
    }

    pub(super) fn kind(&self) -> Kind {
        let mut assignments = self.parsed.iter().flat_map(|it| &it.assignments);
        match assignments.any(|it| it.column.is_some()) {
            true => Kind::Query,
            false => Kind::Setting,
        }
    }

    /// Returns a statement that takes no snapshot, and that a failed transaction treats like this
    /// one.
    pub(super) fn placeholder(&self) -> &'static [u8] {
        match self.kind() {
            Kind::Query => b"show server_version",
            _ => b"reset lockd_placeholder",
        }
    }

    /// Returns the tickets that this statement presents with the parameters of a Bind.
    pub(super) fn tickets_in(&self, bind: &[u8]) -> Vec<Presented> {
        let values: Vec<_> = messages::bound_ranges(bind).collect();
        presented(&self.parsed, bind, &values)
    }

    pub(super) fn edited(&self, edits: Vec<Edit>) -> Vec<u8> {
        edited(&self.text, edits)
    }

    /// Builds the Parse of an edited text, with the parameter types that the client has declared.
    pub(super) fn parse(&self, name: &[u8], text: &[u8]) -> Vec<u8> {
        messages::message(
            frontend::PARSE,
            &[name, b"\0", text, b"\0", &self.types].concat(),
        )
    }

    /// If the statement is one call of `set_config` and nothing else, and its only parameter, if
    /// any, is the ticket, returns the number of its parameters.
    pub(super) fn parameters_of_lone_call(&self) -> Option<usize> {
        let [Statement { assignments, .. }] = &self.parsed[..] else {
            return None;
        };
        let [call] = &assignments[..] else {
            return None;
        };
        let is_literal = |it: &Argument| matches!(it, Argument::Literal(..));
        let is_lone = call.column.is_some()
            && is_literal(&call.name)
            && is_literal(&call.is_local)
            && control::read(&self.text, true).0.len() == 1;
        let is_text = |oid| matches!(oid, 0 | TEXT_OID | VARCHAR_OID);
        let parameters = match (&call.value, &self.types[..]) {
            (Argument::Literal(..), [0, 0]) => 0,
            (Argument::Parameter(0, _), [0, 0]) => 1,
            (Argument::Parameter(0, _), &[0, 1, a, b, c, d])
                if is_text(u32::from_be_bytes([a, b, c, d])) =>
            {
                1
            }
            _ => return None,
        };
        is_lone.then_some(parameters)
    }

    /// Builds the server's answer to a Describe of this statement.
    pub(super) fn description(&self) -> Vec<u8> {
        let (declared, _) = self.types.get(2..).unwrap_or_default().as_chunks::<4>();
        let mut types: Vec<u32> = declared
            .iter()
            .map(|oid| u32::from_be_bytes(*oid))
            .collect();
        for argument in self
            .assignments()
            .flat_map(|it| [&it.name, &it.value, &it.is_local])
        {
            if let Argument::Parameter(index, inferred) = *argument {
                types.resize(types.len().max(index + 1), 0);
                if let Some(oid) = types.get_mut(index).filter(|oid| **oid == 0) {
                    *oid = inferred;
                }
            }
        }
        let mut parameters = count(types.len());
        parameters.extend(types.iter().flat_map(|oid| oid.to_be_bytes()));
        let parameters = messages::message(backend::PARAMETER_DESCRIPTION, &parameters);
        [parameters, self.columns(0)].concat()
    }

    /// Builds the description of this statement's row, whose values have this format code.
    pub(super) fn columns(&self, format: u8) -> Vec<u8> {
        let names: Vec<_> = self
            .assignments()
            .filter_map(|it| it.column.as_ref())
            .collect();
        let mut columns = count(names.len());
        for name in &names {
            // The result column belongs to no table, and has a variable length and no type
            // modifier.
            let (origin, layout) = ([0; 7], [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, format]);
            columns.extend([name, &origin[..], &TEXT_OID.to_be_bytes(), &layout].concat());
        }
        match names.is_empty() {
            true => messages::message(backend::NO_DATA, b""),
            false => messages::message(backend::ROW_DESCRIPTION, &columns),
        }
    }

    fn assignments(&self) -> impl Iterator<Item = &Assignment> {
        self.parsed.iter().take(1).flat_map(|it| &it.assignments)
    }
}

/// Returns the tickets that the statements of a Query present.
pub(super) fn in_query(text: &[u8]) -> Vec<Presented> {
    presented(&local::find(text), &[], &[])
}

/// Collects the edits that replace the tickets of one statement by their passes, and that give a
/// `SELECT` its pins as a `WHERE` clause.
pub(super) fn substitute(tickets: &[Presented], passes: &[Passes], edits: &mut Edits) {
    let mut keyword = "where";
    for (presented, passes) in tickets.iter().zip(passes) {
        let value = if passes.text.is_empty() {
            NO_PASSES
        } else {
            &passes.text
        };
        let argument = match presented.source.clone() {
            Source::Literal(range) => {
                let literal = format!("'{value}'");
                edits.in_text.push((range, literal.clone().into()));
                literal
            }
            Source::Parameter(index, range) => {
                let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
                edits
                    .in_bind
                    .push((range, [&length.to_be_bytes(), value.as_bytes()].concat()));
                format!("${}", index + 1)
            }
        };
        if presented.is_in_select {
            // The line break ends a comment at the end of the statement.
            let (end, clause) = (
                presented.statement.end,
                format!("\n{keyword} {PIN}({argument})"),
            );
            edits.in_text.push((end..end, clause.into()));
            keyword = "and";
        }
    }
}

/// Returns the assignments to `fence.ticket`. `values` are the positions of the parameters in
/// `bind`.
fn presented(statements: &[Statement], bind: &[u8], values: &[Range<usize>]) -> Vec<Presented> {
    let resolve = |argument: &Argument| match argument {
        Argument::Literal(value, range) => Some((value.clone(), Source::Literal(range.clone()))),
        Argument::Parameter(index, _) => {
            let range = values.get(*index)?;
            let source = Source::Parameter(*index, range.start - 4..range.end);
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
                is_in_select: assignment.column.is_some(),
                statement: statement.span.clone(),
                source,
            });
        }
    }
    found
}

/// Applies replacements to a byte string. Of two that overlap, the one that starts first wins.
pub(super) fn edited(bytes: &[u8], mut edits: Vec<Edit>) -> Vec<u8> {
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
