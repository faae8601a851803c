//! Parses the statements that can set `fence.ticket` for one transaction:
//!
//! ```text
//! SET LOCAL fence.ticket { = | TO } 'tickets'
//! SELECT set_config(name, value, is_local) [ [ AS ] alias ] [, ...]
//! ```
//!
//! An argument is a literal or a parameter, with optional casts and parentheses, which drivers
//! add when they put parameters into the text. The grammar is narrow on purpose:
//! the gateway must be able to describe these statements without asking the server.

use std::ops::Range;

use super::SETTING;
use super::scanner::{Scanner, spans};
use crate::wire::messages::NAME_BYTES_MAX;

/// Type OIDs of PostgreSQL.
pub(crate) const TEXT_OID: u32 = 25;
pub(crate) const VARCHAR_OID: u32 = 1043;
const BOOL_OID: u32 = 16;

/// Most parentheses around one argument.
const NESTING_MAX: usize = 8;

/// A statement that assigns settings.
#[derive(Debug, PartialEq, Eq)]
pub struct Statement {
    /// The statement's position in the message's text, without the semicolon.
    pub span: Range<usize>,
    pub assignments: Vec<Assignment>,
}

/// One `SET LOCAL`, or one call of `set_config`.
#[derive(Debug, PartialEq, Eq)]
pub struct Assignment {
    pub name: Argument,
    pub value: Argument,
    pub is_local: Argument,
    /// Name of the result column. `SET` has none.
    pub(crate) column: Option<Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Argument {
    /// A string literal: its value without quotes, and its position including them.
    Literal(Vec<u8>, Range<usize>),
    /// A bind parameter: its index from 0, and the type that the server would infer for it.
    Parameter(usize, u32),
}

/// Returns the statements of a message that may set `fence.ticket` for one transaction.
pub fn find(text: &[u8]) -> Vec<Statement> {
    let parsed = spans(text).filter_map(|span| {
        let parser = Parser {
            rest: Scanner(text.get(span.start..)?),
            length: text.len(),
        };
        parser.statement()
    });
    parsed.filter(Statement::may_present_tickets).collect()
}

/// Parses the statement at the start of `text`.
pub(super) fn parse(text: &[u8]) -> Option<Statement> {
    let parser = Parser {
        rest: Scanner(text),
        length: text.len(),
    };
    parser.statement()
}

/// Whether a value names the setting that carries tickets.
pub fn is_setting(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(SETTING.as_bytes())
}

/// Whether a boolean in text or binary format is true.
pub fn is_true(value: &[u8]) -> bool {
    let spellings = [&b"\x01"[..], b"1", b"t", b"true", b"y", b"yes", b"on"];
    spellings.iter().any(|yes| value.eq_ignore_ascii_case(yes))
}

impl Statement {
    /// Whether the statement sets `fence.ticket` locally for some values of its parameters.
    pub(super) fn may_present_tickets(&self) -> bool {
        let may = |it: &Assignment| it.name.may_be(is_setting) && it.is_local.may_be(is_true);
        self.assignments.iter().any(may)
    }

    /// Whether the statement sets `fence.ticket` for the session whatever its parameters are, and
    /// does not merely clear it.
    pub(super) fn sets_session_tickets(&self) -> bool {
        let names = |it: &Assignment| !it.name.may_be(|name| !is_setting(name));
        let has_value = |it: &Assignment| it.value.may_be(|value| !value.is_empty());
        let sets = |it: &Assignment| names(it) && has_value(it) && !it.is_local.may_be(is_true);
        self.assignments.iter().any(sets)
    }
}

impl Argument {
    fn may_be(&self, fits: impl Fn(&[u8]) -> bool) -> bool {
        match self {
            Argument::Literal(value, _) => fits(value),
            Argument::Parameter(..) => true,
        }
    }
}

struct Parser<'a> {
    rest: Scanner<'a>,
    /// Length of the whole SQL text, from which the parser computes its current offset.
    length: usize,
}

impl Parser<'_> {
    fn statement(mut self) -> Option<Statement> {
        let start = self.position();
        let assignments = if self.rest.keyword("set") {
            vec![self.set_local()?]
        } else if self.rest.keyword("select") {
            let mut calls = vec![self.set_config()?];
            while self.rest.symbol(b",") {
                calls.push(self.set_config()?);
            }
            calls
        } else {
            return None;
        };
        let span = start..self.position();
        matches!(self.rest.0, [] | [b';', ..]).then_some(Statement { span, assignments })
    }

    fn set_local(&mut self) -> Option<Assignment> {
        self.rest.keyword("local").then_some(())?;
        let name = self.rest.ticket_setting().then(|| SETTING.into())?;
        (self.rest.symbol(b"=") || self.rest.keyword("to")).then_some(())?;
        Some(Assignment {
            name: Argument::Literal(name, 0..0),
            value: self.string()?,
            is_local: Argument::Literal(b"true".to_vec(), 0..0),
            column: None,
        })
    }

    fn set_config(&mut self) -> Option<Assignment> {
        (self.rest.keyword("set_config") || self.rest.keyword("pg_catalog.set_config"))
            .then_some(())?;
        let name = self.argument(b"(", TEXT_OID)?;
        let value = self.argument(b",", TEXT_OID)?;
        let is_local = self.argument(b",", BOOL_OID)?;
        self.rest.symbol(b")").then_some(())?;
        self.rest.keyword("as");
        self.rest.skip_blanks();
        let is_quoted = self.rest.0.starts_with(b"\"");
        let mut column = match self.rest.identifier() {
            b"" => b"set_config".to_vec(),
            alias if is_quoted => alias.to_vec(),
            alias => alias.to_ascii_lowercase(),
        };
        column.truncate(NAME_BYTES_MAX);
        Some(Assignment {
            name,
            value,
            is_local,
            column: Some(column),
        })
    }

    /// Parses the separator `before` and an argument, whose type is `oid` unless it has a cast.
    fn argument(&mut self, before: &[u8], oid: u32) -> Option<Argument> {
        self.rest.symbol(before).then_some(())?;
        Some(match self.expression(NESTING_MAX)? {
            (Argument::Parameter(index, _), cast) => {
                Argument::Parameter(index, cast.unwrap_or(oid))
            }
            (literal, _) => literal,
        })
    }

    /// Parses a value with its parentheses and casts, and returns the type of the innermost cast.
    fn expression(&mut self, depth: usize) -> Option<(Argument, Option<u32>)> {
        let is_cast = self.rest.keyword("cast");
        let (argument, mut cast) = if self.rest.symbol(b"(") {
            let (argument, mut cast) = self.expression(depth.checked_sub(1)?)?;
            if is_cast {
                self.rest.keyword("as").then_some(())?;
                cast = cast.or(Some(self.type_name()?));
            }
            self.rest.symbol(b")").then_some((argument, cast))?
        } else {
            (self.value().filter(|_| !is_cast)?, None)
        };
        while self.rest.symbol(b"::") {
            cast = cast.or(Some(self.type_name()?));
        }
        Some((argument, cast))
    }

    fn type_name(&mut self) -> Option<u32> {
        match self.rest.word().to_ascii_lowercase().as_slice() {
            b"text" => Some(TEXT_OID),
            b"varchar" => Some(VARCHAR_OID),
            b"character" => self.rest.keyword("varying").then_some(VARCHAR_OID),
            b"bool" | b"boolean" => Some(BOOL_OID),
            _ => None,
        }
    }

    fn value(&mut self) -> Option<Argument> {
        let start = self.position();
        if self.rest.symbol(b"$") {
            let number: u16 = std::str::from_utf8(self.rest.word()).ok()?.parse().ok()?;
            return Some(Argument::Parameter(number.checked_sub(1)?.into(), 0));
        }
        for word in ["true", "false"] {
            if self.rest.keyword(word) {
                return Some(Argument::Literal(word.into(), start..start + word.len()));
            }
        }
        self.string()
    }

    fn string(&mut self) -> Option<Argument> {
        let start = self.position();
        let has_escapes = matches!(self.rest.0, [b'e' | b'E', b'\'', ..]);
        self.rest.skip(usize::from(has_escapes));
        let value = self.rest.string()?;
        if has_escapes && value.contains(&b'\\') {
            return None;
        }
        let span = start..self.length - self.rest.0.len();
        Some(Argument::Literal(value.to_vec(), span))
    }

    /// Skips white space and comments, and returns the offset of the next token.
    fn position(&mut self) -> usize {
        self.rest.skip_blanks();
        self.length - self.rest.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_are_found_with_their_positions() {
        let text =
            "begin; /* a */ SET LOCAL \"fence.ticket\" TO 'a b'; select set_config('x', 'y', true)";
        let [found] = &find(text.as_bytes())[..] else {
            panic!("one statement presents tickets");
        };
        assert_eq!(
            &text[found.span.clone()],
            "SET LOCAL \"fence.ticket\" TO 'a b'"
        );
        let Argument::Literal(value, span) = &found.assignments[0].value else {
            panic!("{found:?}");
        };
        assert_eq!((&value[..], &text[span.clone()]), (&b"a b"[..], "'a b'"));
    }

    #[test]
    fn casts_and_aliases_give_types_and_column_names() {
        let text = b"SELECT set_config($1::VARCHAR, cast($2 as text), $3) AS One, \
                     pg_catalog.set_config('a', $4, false) \"Two\"";
        let found = parse(text).unwrap();
        let [one, two] = &found.assignments[..] else {
            panic!("{found:?}");
        };
        assert_eq!(one.name, Argument::Parameter(0, VARCHAR_OID));
        assert_eq!(one.value, Argument::Parameter(1, TEXT_OID));
        assert_eq!(one.is_local, Argument::Parameter(2, BOOL_OID));
        assert_eq!(one.column.as_deref(), Some(&b"one"[..]));
        assert_eq!(two.column.as_deref(), Some(&b"Two"[..]));
    }

    #[test]
    fn parameters_that_a_driver_has_put_into_the_text_are_literals() {
        for (value, replaced) in [
            ("('a')", "'a'"),
            ("(E'a')", "E'a'"),
            ("('a'::varchar)", "'a'"),
            ("cast(('a') as character varying)::text", "'a'"),
        ] {
            let text = format!("SELECT set_config(('fence.ticket'), {value}, ('TRUE'::boolean))");
            let found = find(text.as_bytes());
            let Argument::Literal(value, span) = &found[0].assignments[0].value else {
                panic!("{found:?}");
            };
            assert_eq!((&value[..], &text[span.clone()]), (&b"a"[..], replaced));
        }
    }

    #[test]
    fn statements_outside_the_grammar_are_not_parsed() {
        for text in [
            "select set_config('fence.ticket', t, true) from tickets",
            "select set_config('fence.ticket', 'a', true) from t",
            "select set_config('fence.ticket', 'a' || 'b', true)",
            "select set_config('fence.ticket', $0, true)",
            "select set_config('fence.ticket', $70000, true)",
            "select set_config('fence.ticket', $1::name, true)",
            "select set_config('fence.ticket', 'a', true",
            "set local fence.ticket = $1",
            "select set_config('fence.ticket', ('a', true)",
            "select set_config('fence.ticket', E'a\\b', true)",
            "select set_config('fence.ticket', ((((((((('a'))))))))), true)",
        ] {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
    }
}
