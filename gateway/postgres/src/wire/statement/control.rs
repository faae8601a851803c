//! Classifies statements by their effect on the transaction and the session.

use std::ops::Range;

use super::scanner::{Scanner, is_one_of, spans, without_ends};
use crate::limits::QUERY_STATEMENTS_MAX;
use crate::wire::messages::significant;

/// One statement of a Query.
#[derive(Debug, PartialEq, Eq)]
pub struct Statement {
    /// The statement's position in the text, without its semicolon.
    pub span: Range<usize>,
    pub(crate) kind: Kind,
    pub(crate) deallocation: Option<Deallocation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A statement that reads or writes rows.
    Query,
    /// Any statement that has no other kind. Some cannot run in a transaction block.
    Utility,
    /// `COPY .. FROM STDIN`.
    CopyIn,
    /// `DO` or `CALL`, which can commit outside a transaction block.
    Routine,
    /// `NOTIFY`, which has an effect but takes no snapshot.
    Notify,
    /// `LOCK TABLE`, which takes no snapshot.
    Lock,
    /// A statement that takes no snapshot and has no effect on other sessions, such as `SET`.
    Setting,
    /// A [`Kind::Setting`] that may make its transaction read-only.
    ReadOnly,
    /// A `SET` or `RESET` of `fence.ticket` without a ticket.
    Unset,
    Begin,
    /// `COMMIT` or `ROLLBACK`.
    End,
    /// `COMMIT AND CHAIN` or `ROLLBACK AND CHAIN`.
    Chain,
    /// `PREPARE TRANSACTION`, `COMMIT PREPARED` or `ROLLBACK PREPARED`.
    TwoPhase,
    Savepoint,
    Release,
    RollbackTo,
    ResetAll,
    DiscardAll,
    CloseAll,
    Deallocate,
    /// `VACUUM`, which changes no data and cannot share its transaction.
    Vacuum,
    /// A statement that the gateway could not read.
    Unknown,
}

/// The prepared statements that an SQL command drops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deallocation {
    All,
    One(Vec<u8>),
}

impl Kind {
    /// Whether a statement of this kind may have an effect that a commit makes permanent.
    pub fn is_work(self) -> bool {
        use Kind::{CopyIn, Notify, Query, Routine, Unknown, Utility};
        matches!(self, Query | Utility | CopyIn | Routine | Notify | Unknown)
    }

    pub(crate) fn controls_transaction(self) -> bool {
        use Kind::{Begin, Chain, End, RollbackTo, Savepoint};
        matches!(self, Begin | End | Chain | Savepoint | RollbackTo)
    }

    fn of(statement: &[u8]) -> Kind {
        let mut rest = Scanner(statement);
        let (word, mut buffer) = (rest.word(), [0; "deallocate".len()]);
        let Some(first) = buffer.get_mut(..word.len()) else {
            return Kind::Utility;
        };
        first.copy_from_slice(word);
        first.make_ascii_lowercase();
        match &*first {
            b"begin" | b"start" => Kind::Begin,
            b"commit" | b"rollback" if rest.keyword("prepared") => Kind::TwoPhase,
            b"prepare" if rest.keyword("transaction") => Kind::TwoPhase,
            b"commit" | b"end" | b"abort" | b"rollback" => {
                let _ = rest.keyword("work") || rest.keyword("transaction");
                if rest.keyword("to") {
                    Kind::RollbackTo
                } else if rest.keyword("and") && rest.keyword("chain") {
                    Kind::Chain
                } else {
                    Kind::End
                }
            }
            b"savepoint" => Kind::Savepoint,
            b"release" => Kind::Release,
            b"do" | b"call" => Kind::Routine,
            b"copy" if reads_from_client(rest) => Kind::CopyIn,
            b"notify" => Kind::Notify,
            b"lock" => Kind::Lock,
            b"vacuum" => Kind::Vacuum,
            b"deallocate" => Kind::Deallocate,
            b"reset" if rest.keyword("all") => Kind::ResetAll,
            b"discard" if rest.keyword("all") => Kind::DiscardAll,
            b"close" if rest.keyword("all") => Kind::CloseAll,
            b"set" | b"reset" if names_ticket_setting(rest) => Kind::Unset,
            b"set" if may_set_read_only(statement) => Kind::ReadOnly,
            b"set" | b"reset" | b"show" | b"listen" | b"unlisten" | b"checkpoint" => Kind::Setting,
            // A query in parentheses has no first word.
            b"" | b"select" | b"insert" | b"update" | b"delete" | b"with" | b"merge"
            | b"values" | b"table" | b"copy" | b"declare" | b"fetch" | b"execute" | b"explain" => {
                Kind::Query
            }
            _ => Kind::Utility,
        }
    }

    /// Classifies a statement of which only the start is known.
    fn of_start(start: &[u8]) -> Kind {
        let mut rest = Scanner(start);
        let is_certain =
            !is_one_of(rest.word(), &["copy", "close", "discard", "prepare"]) && !rest.0.is_empty();
        match Kind::of(start) {
            kind if is_certain && kind.is_work() => kind,
            _ => Kind::Unknown,
        }
    }
}

/// Returns the statements of a Query, and whether more may follow. In that case the last one is
/// the statement in which the reading stopped.
pub fn read(text: &[u8], is_whole: bool) -> (Vec<Statement>, bool) {
    let mut statements = Vec::new();
    for span in spans(text) {
        let is_cut = !is_whole && span.end == text.len();
        let (kind, deallocation) = classify(text.get(span.clone()).unwrap_or_default(), !is_cut);
        statements.push(Statement {
            span,
            kind,
            deallocation,
        });
        if is_cut || statements.len() == QUERY_STATEMENTS_MAX {
            return (statements, true);
        }
    }
    if !is_whole {
        // The text ends between two statements, perhaps within a comment.
        let start = statements.last().map_or(0, |last| last.span.end + 1);
        statements.push(Statement {
            span: start..text.len(),
            kind: Kind::Unknown,
            deallocation: None,
        });
    }
    (statements, !is_whole)
}

/// Classifies the text of a Parse, which has at most one statement.
pub fn read_first(text: &[u8], is_whole: bool) -> (Kind, Option<Deallocation>) {
    let mut rest = Scanner(text);
    match rest.is_at_end() && is_whole {
        true => (Kind::Setting, None),
        false => classify(rest.0, is_whole),
    }
}

fn classify(statement: &[u8], is_whole: bool) -> (Kind, Option<Deallocation>) {
    match if is_whole {
        Kind::of(statement)
    } else {
        Kind::of_start(statement)
    } {
        Kind::DiscardAll => (Kind::DiscardAll, Some(Deallocation::All)),
        Kind::Deallocate => (Kind::Deallocate, Some(deallocation(statement))),
        kind => (kind, None),
    }
}

fn deallocation(statement: &[u8]) -> Deallocation {
    let mut rest = Scanner(statement);
    rest.word();
    rest.keyword("prepare");
    match rest.quoted(b'"') {
        Some(name) => Deallocation::One(significant(name).to_vec()),
        None if rest.keyword("all") => Deallocation::All,
        None => Deallocation::One(significant(rest.word()).to_ascii_lowercase()),
    }
}

/// Whether the text behind `SET` or `RESET` names `fence.ticket`.
fn names_ticket_setting(mut rest: Scanner<'_>) -> bool {
    let _ = rest.keyword("local") || rest.keyword("session");
    rest.ticket_setting()
}

/// Whether a `SET` has `READ ONLY`, or names the setting `transaction_read_only`.
fn may_set_read_only(statement: &[u8]) -> bool {
    statement.windows(4).any(|it| is_one_of(it, &["only"]))
}

/// Whether a `COPY` has `FROM STDIN`, for which the server also accepts `FROM STDOUT`.
fn reads_from_client(mut rest: Scanner<'_>) -> bool {
    while let Some(token) = rest.token() {
        if is_one_of(token, &["from"]) && (rest.keyword("stdin") || rest.keyword("stdout")) {
            return true;
        }
    }
    false
}

/// Returns the command tag if a text is only a valid `BEGIN` or `START TRANSACTION`, without
/// comments.
pub(crate) fn plain_begin(text: &[u8]) -> Option<&'static str> {
    let text = str::from_utf8(without_ends(text)).ok()?;
    let text = text.to_ascii_lowercase().replace(',', " , ");
    let words: Vec<_> = text.split_ascii_whitespace().collect();
    let (tag, mut modes) = match words.as_slice() {
        ["begin", "work" | "transaction", modes @ ..] | ["begin", modes @ ..] => ("BEGIN", modes),
        ["start", "transaction", modes @ ..] => ("START TRANSACTION", modes),
        _ => return None,
    };
    while !modes.is_empty() {
        modes = match TRANSACTION_MODES
            .iter()
            .find_map(|it| modes.strip_prefix(*it))?
        {
            [",", rest @ ..] if !rest.is_empty() => rest,
            rest => rest,
        };
    }
    Some(tag)
}

/// The options of `BEGIN`, except for `DEFERRABLE`, with which a presentation could wait for long.
const TRANSACTION_MODES: [&[&str]; 7] = [
    &["isolation", "level", "read", "uncommitted"],
    &["isolation", "level", "read", "committed"],
    &["isolation", "level", "repeatable", "read"],
    &["isolation", "level", "serializable"],
    &["read", "write"],
    &["read", "only"],
    &["not", "deferrable"],
];

#[cfg(test)]
mod tests {
    use super::Kind::*;
    use super::*;

    fn kinds(text: &str, is_whole: bool) -> Vec<Kind> {
        let (statements, _) = read(text.as_bytes(), is_whole);
        statements.iter().map(|it| it.kind).collect()
    }

    #[test]
    fn statements_are_split_and_classified_as_the_server_does() {
        for (text, expected) in [
            (
                "ROLLBACK; rollback and chain; end and no chain",
                &[End, Chain, End][..],
            ),
            (";; rollback work to savepoint s ; -- done", &[RollbackTo]),
            (
                "PREPARE TRANSACTION 'x'; commit /* now */ prepared 'x'; prepare p as table t",
                &[TwoPhase, TwoPhase, Utility],
            ),
            ("select ';commit'; (table t)", &[Query, Query]),
            ("select 1 -- a\r; rollback to s", &[Query, RollbackTo]),
            ("select 1;\x0brollback to s", &[Query, RollbackTo]),
            (
                "select a$b$; rollback to s; select $b$;$b$",
                &[Query, RollbackTo, Query],
            ),
            ("select 1$b$;$b$; commit", &[Query, End]),
            ("select e'a''\\'; end'; commit", &[Query, End]),
            ("select e'a'\n'\\'; end'; commit", &[Query, End]),
            ("select 'a\\'; commit", &[Query, End]),
            (
                "create rule r as on insert to t do (notify a; notify b); end",
                &[Utility, End],
            ),
            (
                "create function f(out int) begin atomic select case when a then 1 end; end; end",
                &[Utility, End],
            ),
            (
                "create procedure p() begin atomic end; end",
                &[Utility, End],
            ),
            (
                "create view v as select begin atomic from t; end",
                &[Utility, End],
            ),
            (
                "SET TRANSACTION READ ONLY; set work_mem = 64",
                &[ReadOnly, Setting],
            ),
            ("copy t from stdin; copy t to stdout", &[CopyIn, Query]),
            (
                "close all;\nunlisten *;\nRESET ALL;",
                &[CloseAll, Setting, ResetAll],
            ),
            (
                "set local \"fence\" . ticket to default; reset role",
                &[Unset, Setting],
            ),
            (
                "set fence.ticket = ''; reset fence.ticket; set session fence.ticket to default",
                &[Unset, Unset, Unset],
            ),
        ] {
            assert_eq!(kinds(text, true), expected, "{text}");
        }
    }

    #[test]
    fn a_statement_that_is_cut_off_is_unknown_unless_it_is_certainly_work() {
        for (text, last) in [
            ("begin; insert into t values ('", Query),
            ("begin; rollback ", Unknown),
            ("begin; rollb", Unknown),
            ("begin; /* ", Unknown),
        ] {
            assert_eq!(kinds(text, false), [Begin, last], "{text}");
        }
    }

    #[test]
    fn deallocations_name_their_statements() {
        let text = b"deallocate A; DEALLOCATE PREPARE \"B\"; discard temp; deallocate all";
        let found = read(text, true)
            .0
            .into_iter()
            .filter_map(|it| it.deallocation);
        let (a, b) = (Deallocation::One("a".into()), Deallocation::One("B".into()));
        assert_eq!(found.collect::<Vec<_>>(), [a, b, Deallocation::All]);
    }
}
