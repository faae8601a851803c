//! Classifies a statement's text: it presents a ticket, is refused, or (nearly always) passes
//! through. `control` tells a statement's effect on its transaction.

use self::hidden::Suspicion;
pub use self::scanner::Quoting;
use self::scanner::{Scanner, spans};

pub mod control;
pub(crate) mod hidden;
pub mod local;
pub mod scanner;

/// The classification of a message's SQL text: whether it presents tickets, is refused, or is
/// forwarded.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The statement has nothing to do with the fence, and is forwarded.
    Pass,
    /// A statement presents tickets for the whole session, which the gateway does not accept.
    Session,
    /// A statement may present tickets for one transaction: see [`local`].
    Local,
    /// The statement presents a ticket in a form that the gateway does not accept.
    Misplaced,
}

/// Whether a text could write despite the session's read-only setting: it makes its transaction
/// writable, ends it and continues, or runs code that may do so. Servers before 16 also write large
/// objects in read-only transactions.
pub(crate) fn escapes(text: &[u8]) -> bool {
    let contains = |text: &[u8], word: &[u8]| {
        text.windows(word.len())
            .any(|part| part.eq_ignore_ascii_case(word))
    };
    let mut rest = Scanner(text);
    let mut ended = false;
    loop {
        rest.skip_blanks();
        let statement = rest.0;
        let more = rest.skip_statement();
        let (statement, _) = statement.split_at(statement.len() - rest.0.len());
        let first = Scanner(statement).word().to_ascii_lowercase();
        let writable = || {
            let names = [&b"write"[..], b"transaction_read_only", b"u&"];
            names.iter().any(|name| contains(statement, name))
        };
        match first.as_slice() {
            b"do" | b"call" => return true,
            b"set" | b"reset" | b"begin" | b"start" if writable() => return true,
            b"" => {}
            _ if ended => return true,
            _ => ended = ends_transaction(statement),
        }
        if !more {
            return LARGE_OBJECT_WRITES.iter().any(|name| contains(text, name));
        }
    }
}

const LARGE_OBJECT_WRITES: [&[u8]; 7] = [
    b"lo_creat",
    b"lo_from_bytea",
    b"lo_import",
    b"lo_put",
    b"lo_truncate",
    b"lo_unlink",
    b"lowrite",
];

/// Whether a statement ends its transaction.
pub(crate) fn ends_transaction(text: &[u8]) -> bool {
    let first = Scanner(text).word().to_ascii_lowercase();
    [&b"commit"[..], b"end", b"rollback", b"abort"].contains(&first.as_slice())
}

/// Whether a text is only `SHOW transaction_read_only`, which drivers send to find a primary server
/// (`targetServerType`, `target_session_attrs`).
pub(crate) fn asks_for_read_only(text: &[u8]) -> bool {
    let mut rest = Scanner(text);
    rest.keyword("show") && rest.keyword("transaction_read_only") && rest.is_at_end()
}

/// The setting that carries tickets.
pub(crate) const SETTING: &str = "fence.ticket";

/// Classifies the inspected part of the text of a Query or Parse message.
pub fn judge(text: &[u8]) -> Verdict {
    let mut found = Verdict::Pass;
    for span in spans(text) {
        match judge_one(text.get(span.start..).unwrap_or_default()) {
            Verdict::Pass
                if Suspicion::of(text.get(span).unwrap_or_default()) == Suspicion::Certain =>
            {
                return Verdict::Misplaced;
            }
            Verdict::Pass => {}
            Verdict::Local => found = Verdict::Local,
            verdict => return verdict,
        }
    }
    found
}

/// Classifies one statement. This is a hot path: it allocates only for `set_config` and tickets.
fn judge_one(text: &[u8]) -> Verdict {
    let mut rest = Scanner(text);
    let first = rest.word();
    if first.eq_ignore_ascii_case(b"set") {
        return judge_set(rest, text);
    }
    if first.eq_ignore_ascii_case(b"select") && is_set_config(rest.word()) {
        return match local::parse(text) {
            Some(statement) if statement.sets_session_tickets() => Verdict::Session,
            Some(statement) if statement.may_present_tickets() => Verdict::Local,
            _ => Verdict::Pass,
        };
    }
    Verdict::Pass
}

fn is_set_config(word: &[u8]) -> bool {
    scanner::is_one_of(word, &["set_config", "pg_catalog.set_config"])
}

/// Classifies a `SET` statement. `rest` is its text after that keyword.
fn judge_set(mut rest: Scanner<'_>, statement: &[u8]) -> Verdict {
    let is_local = rest.keyword("local");
    rest.keyword("session");
    if !rest.ticket_setting() {
        return Verdict::Pass;
    }
    if is_local && local::parse(statement).is_some() {
        return Verdict::Local;
    }
    let clears = rest.assigned_text().is_some_and(|it| it.trim().is_empty());
    rest.skip_blanks();
    match (clears && matches!(rest.0, [] | [b';', ..]), is_local) {
        (true, _) => Verdict::Pass,
        (false, true) => Verdict::Misplaced,
        (false, false) => Verdict::Session,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_for_the_session_is_recognised_in_each_form() {
        for text in [
            "SET fence.ticket = 'lk1.a lk1.b'",
            "set Fence.Ticket to 'lk1.a';",
            " -- why\n /* a /* nested */ one */ set session fence.ticket='x' ; ",
            "set fence.ticket = 'a'; update t set a = 1",
            "update t set a = 1; set fence.ticket = 'a'",
            "set fence.ticket = $1",
            "set fence.ticket = a",
            "set fence.ticket = ''\n'a'",
            "set fence.ticket = 'it''s'",
            "set fence.ticket = 'open",
            "select set_config('fence.ticket', $1, false)",
            "select pg_catalog.SET_CONFIG('fence.ticket', 'a', false)",
            "select 'a;b', \"c;d\", $x$ ; $x$, e'\\';' ; set fence.ticket = 'a'",
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Session, "{text}");
        }
    }

    #[test]
    fn clearing_the_setting_passes() {
        for text in [
            "set fence.ticket = ''",
            "set session fence.ticket = default ;",
            "RESET fence.ticket;",
            "set fence.ticket to ' '; select 1",
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Pass, "{text}");
        }
    }

    #[test]
    fn a_ticket_in_an_unsupported_form_is_misplaced() {
        for text in [
            "set local fence.ticket = $1",
            "select set_config('fence.ticket', '', false)",
            "select set_config('fence.ticket', t, true) from tickets",
            "select now(), set_config('fence.ticket', $1, true)",
            "with t as (select set_config('fence.ticket', $1, true)) update u set a = 1",
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Misplaced, "{text}");
        }
    }

    #[test]
    fn tickets_for_a_transaction_are_recognised() {
        for text in [
            "set local fence.ticket = 'a'",
            "begin; SET LOCAL fence.ticket TO 'a'; update t set a = 1; commit",
            "select set_config('fence.ticket', $1, true)",
            "select set_config('app.user', 'u', true), set_config('fence.ticket', 'a', 't')",
            "select set_config($1, $2, $3)",
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Local, "{text}");
        }
    }

    #[test]
    fn escapes_from_read_only_are_recognised() {
        for text in [
            "begin read write",
            "/*x*/ BeGiN --\n READ/**/WRITE",
            "start transaction isolation level serializable, read write",
            "set U&\"transaction_read\\005fonly\" = off",
            "reset transaction_read_only",
            "select f(); commit; update t set v = 1",
            "do $$begin commit; end$$",
            "select 1; call p()",
            "select lo_put(1, 0, 'x')",
        ] {
            assert!(escapes(text.as_bytes()), "{text}");
        }
        for text in [
            "",
            "select 1",
            "begin; select 'write'; commit;",
            "begin isolation level repeatable read, read only",
            "select pg_advisory_unlock_all(); close all; unlisten *; reset all;",
            "set search_path = x; select ';commit;'",
            "select lo_get(1)",
        ] {
            assert!(!escapes(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn a_writability_query_is_recognised_only_alone() {
        assert!(asks_for_read_only(b"SHOW transaction_read_only;"));
        for text in [
            "show transaction_read_only; update t set v = 1",
            "show transaction_isolation",
            "transaction_read_only",
            "",
        ] {
            assert!(!asks_for_read_only(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn statements_unrelated_to_the_fence_pass() {
        for text in [
            "",
            ";",
            "select 1",
            "prepare p as select 1",
            "commit; select 2",
            "insert into log values ('set fence.ticket = ''a''; prepare transaction')",
            "select $a$; prepare transaction 'x'$a$",
            "select 1 as e;update t set note = 'prepare transaction'",
            "set search_path = x",
            "show fence.ticket",
            "set local fence.ticket to default",
            "select set_config('app.user', $1, true)",
            "select current_setting('fence.ticket')",
            "select $1; select $2",
            "/* open",
            "select 'open ; prepare transaction",
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Pass, "{text}");
        }
    }
}
