//! Reads one MariaDB or MySQL command for the drill. No I/O.

use gateway_mysql::wire::command::Special;
use gateway_mysql::wire::response::Response;
use gateway_mysql::wire::statement::scanner::{Scanner, contains};
use gateway_mysql::wire::statement::{Effect, effects};

use crate::cli::drill::ledger::Period;
use crate::cli::drill::prefixes::Prefixes;
use crate::cli::drill::statement::{Guess, Summary, TOKENS_MAX, is_one_of, savepoint};

/// Parts of the statements that read the diagnostics of their predecessor, which a probe replaces.
const DIAGNOSTICS: [&str; 7] = [
    "row_count(",
    "found_rows(",
    "@@warning_count",
    "@@error_count",
    "show warnings",
    "show errors",
    "get diagnostics",
];

pub(super) struct Request {
    /// The form of the answer, or `None` if the server sends none.
    pub(super) response: Option<Response>,
    pub(super) special: Option<Special>,
    pub(super) statements: Vec<Statement>,
    /// The command's payload, or nothing if the command runs `statements`.
    pub(super) payload: Vec<u8>,
    /// The state of the lock when the command was sent. Set only for a command that may write.
    pub(super) period: Period,
}

#[derive(Clone, Debug)]
pub(super) struct Statement {
    pub(super) summary: Summary,
    pub(super) effect: Effect,
    pub(super) savepoint: Vec<u8>,
    /// Whether the statement runs others, which may commit.
    pub(super) is_procedure: bool,
    pub(super) reads_diagnostics: bool,
    /// Whether only the server can tell if the statement writes.
    pub(super) needs_probe: bool,
}

impl Statement {
    /// Reads the statements of a text.
    pub(super) fn all(text: &[u8], has_escapes: bool, prefixes: &Prefixes) -> Vec<Statement> {
        // Only a short statement that stands alone and runs no others may go without a probe.
        let is_simple = text.len() < TOKENS_MAX
            && match Vec::from_iter(effects(text, true)).as_slice() {
                [Effect::Other { .. }] => Scanner::new(text).word().eq_ignore_ascii_case(b"get"),
                [_] => true,
                _ => false,
            };
        let reads_diagnostics = is_simple && DIAGNOSTICS.iter().any(|part| contains(text, part));
        let keeps_diagnostics =
            is_simple && contains(text, "sql_calc_found_rows") && !text.contains(&b'(');
        // `parts` and the effects match by index up to a compound statement or ambiguous text. From
        // there on, one last effect stands for the rest of the text.
        let parts = split(text, has_escapes);
        let has_prefix = prefixes.occur_in(text);
        let read = |(at, effect): (usize, Effect)| {
            let tokens = parts.get(at).or(parts.last());
            let tokens = tokens.map(Vec::as_slice).unwrap_or_default();
            let mut summary = Summary::of(tokens, b'`');
            let is_delimited = parts.len() > 1 && tokens.len() < TOKENS_MAX;
            summary.has_prefix =
                has_prefix && (!is_delimited || tokens.iter().any(|it| prefixes.occur_in(it)));
            if matches!(effect, Effect::Unread { .. }) {
                (summary.guess, summary.has_prefix) = (Guess::None, has_prefix);
            }
            let is_procedure =
                (tokens.first()).is_some_and(|it| is_one_of(it, &["call", "execute"]));
            let is_unknown = is_procedure || summary.guess == Guess::None && effect.may_write();
            Statement {
                summary,
                effect,
                savepoint: savepoint(tokens),
                is_procedure,
                reads_diagnostics,
                needs_probe: is_unknown && !reads_diagnostics && !keeps_diagnostics,
            }
        };
        effects(text, true).enumerate().map(read).collect()
    }

    pub(super) fn may_write(&self) -> bool {
        self.summary.guess != Guess::None || self.needs_probe
    }

    pub(super) fn is_certain_write(&self) -> bool {
        self.summary.guess != Guess::None && !self.needs_probe
    }
}

/// Returns the first tokens of each statement that is not empty.
fn split(text: &[u8], has_escapes: bool) -> Vec<Vec<&[u8]>> {
    let (mut rest, mut parts) = (Scanner::with_escapes(text, has_escapes), Vec::new());
    let mut tokens = Vec::new();
    while rest.peek().is_some() {
        let start = rest.rest;
        if rest.skip_one() == Some(b';') {
            parts.push(std::mem::take(&mut tokens));
        } else if tokens.len() < TOKENS_MAX {
            tokens.extend(start.get(..start.len() - rest.rest.len()));
        }
    }
    parts.push(tokens);
    parts.retain(|tokens| !tokens.is_empty());
    parts
}
