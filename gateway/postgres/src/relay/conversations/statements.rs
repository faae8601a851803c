//! The SQL of the random conversations, and the little parsing that the `model` needs for it.

use std::collections::VecDeque;

pub(crate) const WRITE: &str = "insert into t default values";
pub(crate) const COUNT: &str = "select count(*) from t";
pub(crate) const FAILS_TO_PARSE: &str = "select no_such_column";
pub(crate) const FAILS_TO_RUN: &str = "select 1 / (random() * 0)::int";
pub(crate) const CANCELLED: &str = "select pg_cancel_backend(pg_backend_pid()), pg_sleep(60)";
pub(crate) const ISOLATION: &str = "set transaction isolation level read uncommitted";
pub(crate) const READ_ONLY: &str = "set transaction read only";
pub(crate) const ROUTINE: &str = "do $$ begin insert into t default values; end $$";
pub(crate) const COMMITS: &str = "do $$ begin commit; insert into t default values; end $$";
pub(crate) const COPY: &str = "copy t (a) from stdin";
pub(crate) const UNSET: &str = "set local fence.ticket to default";
pub(crate) const CLEAR: &str = "set fence.ticket = ''";
pub(crate) const RESET: &str = "reset fence.ticket";
pub(crate) const LOCK: &str = "lock t in exclusive mode";
/// Calls a procedure that writes one row while it has a cursor open.
pub(crate) const CALL: &str = "call write_from_cursor()";

/// A character whose second byte in SJIS is a backslash, and these two bytes.
const KATAKANA: (&str, &[u8]) = ("\u{30bd}", b"\x83\\");

/// The settings of a session that decide where its strings end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[default]
    Standard,
    BackslashEscapes,
    ShiftJis,
}

impl Dialect {
    pub(crate) fn setting(self) -> (&'static str, &'static str) {
        match self {
            Dialect::Standard => ("standard_conforming_strings", "on"),
            Dialect::BackslashEscapes => ("standard_conforming_strings", "off"),
            Dialect::ShiftJis => ("client_encoding", "SJIS"),
        }
    }

    /// Returns forms of [`WRITE`] whose value ends elsewhere if it is read in another dialect.
    pub(crate) fn writes(self) -> [&'static str; 2] {
        match self {
            Dialect::Standard => [
                r"insert into t (b) values ('\')",
                r"insert into t (b) values (E'\'; commit; ' || $q$; rollback to s; $q$)",
            ],
            Dialect::BackslashEscapes => [
                r"insert into t (b) values ('\'')",
                r"insert into t (b) values ('\'; commit; \'')",
            ],
            Dialect::ShiftJis => [
                "insert into t (b) values (E'\u{30bd}')",
                "insert into t (b) values ($\u{30bd}$; commit; $\u{30bd}$)",
            ],
        }
    }
}

pub(crate) fn encode(text: &str) -> Vec<u8> {
    Vec::from_iter(text.split(KATAKANA.0).map(str::as_bytes)).join(KATAKANA.1)
}

/// Decodes a message's body, and replaces each of the dialect's writes by [`WRITE`].
pub(crate) fn decode(body: &[u8], dialect: Dialect) -> String {
    let text = String::from_utf8_lossy(body).replace("\u{fffd}\\", KATAKANA.0);
    let writes = dialect.writes().into_iter();
    writes.fold(text, |text, write| text.replace(write, WRITE))
}

/// Returns the tickets in a presented text, or in the passes that a relay has put in its place.
pub(crate) fn tickets_in(value: &str) -> impl Iterator<Item = String> {
    let list = value.split('}').next().unwrap_or_default();
    let tickets = list.split(['{', ',', ' ']).filter(|it| !it.is_empty());
    tickets.map(str::to_owned)
}

/// Splits a text into statements, without their comments. Only `DO` has semicolons of its own.
pub(crate) fn split(text: &str) -> VecDeque<String> {
    let (mut statements, mut current) = (VecDeque::new(), String::new());
    let code: String = text
        .split("/*")
        .flat_map(|it| it.rsplit("*/").next())
        .collect();
    for piece in code.split_inclusive(';') {
        current += piece;
        if !starts(current.trim(), &["do"]) || current.trim_end_matches([';', ' ']).ends_with('$') {
            statements.push_back(
                std::mem::take(&mut current)
                    .trim_matches([';', ' ', '\n'])
                    .to_owned(),
            );
        }
    }
    statements.retain(|it: &String| !it.is_empty());
    statements
}

pub(crate) fn quoted_after(sql: &str, before: &str) -> Option<String> {
    let (_, rest) = sql.split_once(&format!("{before}'"))?;
    Some(rest.split_once('\'')?.0.to_owned())
}

pub(crate) fn has_rows(sql: &str) -> bool {
    starts(sql, &["select", "show"])
}

pub(crate) fn ends_failure(sql: &str) -> bool {
    starts(sql, &["commit", "rollback"])
}

pub(crate) fn starts(sql: &str, words: &[&str]) -> bool {
    let first = sql.split(' ').next().unwrap_or_default();
    words.iter().any(|word| first.eq_ignore_ascii_case(word))
}

pub(crate) fn is_routine(sql: &str) -> bool {
    starts(sql, &["do", "call"])
}
