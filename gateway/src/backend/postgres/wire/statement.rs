//! Classifies a statement's text: it presents a ticket, is refused, or (nearly always) passes
//! through. Inspects only the beginning of each statement; the database keeps stale writers out
//! regardless of their SQL.

pub(crate) mod control;
pub(crate) mod local;

/// The classification of a message's SQL text: whether it presents tickets, is refused, or is
/// forwarded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'a> {
    /// The statement has nothing to do with the fence, and is forwarded.
    Pass,
    /// The text is only `SET fence.ticket = '...'`, which sets the session's tickets. An empty
    /// string clears them.
    Ticket(&'a str),
    /// A statement may present tickets for one transaction: see [`local`].
    Local,
    /// The statement presents a ticket in a form that the gateway does not accept.
    Misplaced,
    /// A statement of two-phase commit, which the gateway refuses: PREPARE TRANSACTION, COMMIT
    /// PREPARED or ROLLBACK PREPARED.
    Prepared,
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
    shows(text, "transaction_read_only")
}

/// Whether a text is only the `SHOW` of this setting.
pub(crate) fn shows(text: &[u8], setting: &str) -> bool {
    let mut rest = Scanner(text);
    rest.word().eq_ignore_ascii_case(b"show")
        && rest.word().eq_ignore_ascii_case(setting.as_bytes())
        && rest.is_at_end()
}

/// The setting that carries tickets.
pub(crate) const SETTING: &str = "fence.ticket";

/// Classifies the inspected part of the text of a Query or Parse message.
pub(crate) fn judge(text: &[u8]) -> Verdict<'_> {
    let mut found = Verdict::Pass;
    for (number, statement) in statements(text).enumerate() {
        match judge_one(statement) {
            Verdict::Pass => {}
            Verdict::Local => found = Verdict::Local,
            Verdict::Ticket(_) if number > 0 => return Verdict::Misplaced,
            verdict => return verdict,
        }
    }
    found
}

/// For each statement in an SQL text, yields the rest of the text from that statement's start.
fn statements(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let next = |rest: &Scanner<'_>| without_ends(rest.0).contains(&b';');
    let scanners = std::iter::successors(Some(Scanner(text)), move |rest| {
        let mut rest = *rest;
        // Nearly all queries are a single statement, which one fast search for a semicolon detects.
        (next(&rest) && rest.skip_statement()).then_some(rest)
    });
    scanners.map(|mut rest| {
        rest.skip_blanks();
        rest.0
    })
}

/// Trims trailing semicolons and white space.
fn without_ends(text: &[u8]) -> &[u8] {
    let mut text = text.trim_ascii_end();
    while let [rest @ .., b';'] = text {
        text = rest.trim_ascii_end();
    }
    text
}

/// Classifies one statement. This is a hot path: it allocates only for `set_config` and tickets.
fn judge_one(text: &[u8]) -> Verdict<'_> {
    let mut rest = Scanner(text);
    let first = rest.word();
    if first.eq_ignore_ascii_case(b"set") || first.eq_ignore_ascii_case(b"reset") {
        return judge_set(first.len() == 5, rest, text);
    }
    let second_is = |mut rest: Scanner<'_>, word: &[u8]| rest.word().eq_ignore_ascii_case(word);
    let first_is = |word: &[u8]| first.eq_ignore_ascii_case(word);
    let names_setting = || {
        let (head, _) = text.split_at(text.len().min(200));
        head.windows(SETTING.len())
            .any(|part| part.eq_ignore_ascii_case(SETTING.as_bytes()))
    };
    let configures = second_is(rest, b"set_config") || second_is(rest, b"pg_catalog.set_config");
    if first_is(b"select") && configures {
        return match local::parse(text) {
            Some(statement) if statement.sets_session_tickets() => Verdict::Misplaced,
            Some(statement) if statement.may_present_tickets() => Verdict::Local,
            None if names_setting() => Verdict::Misplaced,
            _ => Verdict::Pass,
        };
    }
    let ends = first_is(b"commit") || first_is(b"rollback");
    let prepared = (ends && second_is(rest, b"prepared"))
        || (first_is(b"prepare") && second_is(rest, b"transaction"));
    match prepared {
        true => Verdict::Prepared,
        false => Verdict::Pass,
    }
}

/// Classifies a `SET` or `RESET` statement. `rest` is its text after that keyword.
fn judge_set<'a>(reset: bool, mut rest: Scanner<'a>, statement: &[u8]) -> Verdict<'a> {
    let mut name = rest.identifier();
    let is_local = name.eq_ignore_ascii_case(b"local");
    if is_local || name.eq_ignore_ascii_case(b"session") {
        name = rest.identifier();
    }
    if !local::is_setting(name) {
        return Verdict::Pass;
    }
    if is_local {
        return match local::parse(statement) {
            Some(_) => Verdict::Local,
            // `SET LOCAL fence.ticket TO DEFAULT` can be forwarded: it returns the transaction to
            // the session's tickets.
            None if rest.assigned_text() == Some("") => Verdict::Pass,
            None => Verdict::Misplaced,
        };
    }
    let tickets = if reset {
        Some("")
    } else {
        rest.assigned_text()
    };
    match tickets {
        Some(tickets) if rest.is_at_end() => Verdict::Ticket(tickets),
        _ => Verdict::Misplaced,
    }
}

/// A scanner for SQL words. Finds no word where the text is truncated or not understood.
#[derive(Clone, Copy)]
struct Scanner<'a>(&'a [u8]);

impl<'a> Scanner<'a> {
    fn skip(&mut self, count: usize) {
        self.0 = self.0.get(count..).unwrap_or_default();
    }

    /// Skips white space and comments.
    fn skip_blanks(&mut self) {
        loop {
            self.0 = self.0.trim_ascii_start();
            if self.0.starts_with(b"--") {
                let end = self.0.iter().position(|&b| b == b'\n');
                self.skip(end.unwrap_or(self.0.len()));
            } else if self.0.starts_with(b"/*") {
                self.skip_comment();
            } else {
                return;
            }
        }
    }

    /// Skips a `/* .. */` comment, which may nest.
    fn skip_comment(&mut self) {
        let mut depth = 0_usize;
        loop {
            match self.0 {
                [b'/', b'*', ..] => {
                    depth += 1;
                    self.skip(2);
                }
                [b'*', b'/', ..] => {
                    depth -= 1;
                    self.skip(2);
                    if depth == 0 {
                        return;
                    }
                }
                [] => return,
                _ => self.skip(1),
            }
        }
    }

    /// Reads the next word, dots included. Returns an empty slice if no word follows.
    fn word(&mut self) -> &'a [u8] {
        self.skip_blanks();
        let part = |b: &u8| b.is_ascii_alphanumeric() || *b == b'_' || *b == b'.' || *b >= 0x80;
        let end = self.0.iter().position(|b| !part(b)).unwrap_or(self.0.len());
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        word
    }

    /// Reads the next word, or the text between the next double quotes.
    fn identifier(&mut self) -> &'a [u8] {
        self.quoted(b'"').unwrap_or_else(|| self.word())
    }

    /// Reads the text of the next string literal.
    fn string(&mut self) -> Option<&'a [u8]> {
        self.quoted(b'\'')
    }

    /// Reads a quoted text. Returns `None` if it contains a doubled quote, which no ticket or
    /// setting name does.
    fn quoted(&mut self, quote: u8) -> Option<&'a [u8]> {
        self.skip_blanks();
        let inner = self.0.strip_prefix(&[quote])?;
        let (text, rest) = inner.split_at(inner.iter().position(|&b| b == quote)?);
        let rest = rest.get(1..).filter(|rest| !rest.starts_with(&[quote]))?;
        self.0 = rest;
        Some(text)
    }

    /// Reads `= '...'` or `TO '...'`. DEFAULT yields an empty text.
    fn assigned_text(&mut self) -> Option<&'a str> {
        self.skip_blanks();
        if self.0.first() == Some(&b'=') {
            self.skip(1);
        } else if !self.word().eq_ignore_ascii_case(b"to") {
            return None;
        }
        self.skip_blanks();
        if self.0.first() != Some(&b'\'') {
            return self.word().eq_ignore_ascii_case(b"default").then_some("");
        }
        std::str::from_utf8(self.string()?).ok()
    }

    fn is_at_end(&mut self) -> bool {
        self.skip_blanks();
        while self.0.first() == Some(&b';') {
            self.skip(1);
            self.skip_blanks();
        }
        self.0.is_empty()
    }

    /// Skips past the next unquoted `;`. Returns `false` if there is none.
    fn skip_statement(&mut self) -> bool {
        loop {
            self.skip_blanks();
            match self.0 {
                [] => return false,
                [b';', ..] => {
                    self.skip(1);
                    return true;
                }
                [b'\'', ..] => self.skip_quoted(b'\'', false),
                [b'"', ..] => self.skip_quoted(b'"', false),
                [b'e' | b'E', b'\'', ..] => {
                    self.skip(1);
                    self.skip_quoted(b'\'', true);
                }
                [b'$', ..] => self.skip_dollar_quoted(),
                _ => {
                    // Skip a whole word, so that an identifier's final E is not taken for the
                    // prefix of an escape string (`E'..'`).
                    if self.word().is_empty() {
                        self.skip(1);
                    }
                }
            }
        }
    }

    fn skip_quoted(&mut self, quote: u8, escapes: bool) {
        self.skip(1);
        while let Some(&byte) = self.0.first() {
            self.skip(if escapes && byte == b'\\' { 2 } else { 1 });
            if byte == quote {
                return;
            }
        }
    }

    /// Skips `$tag$ .. $tag$`, or only the dollar sign if it begins no such string.
    fn skip_dollar_quoted(&mut self) {
        let tag_part = |b: &u8| b.is_ascii_alphanumeric() || *b == b'_' || *b >= 0x80;
        let inner = self
            .0
            .iter()
            .skip(1)
            .position(|b| !tag_part(b))
            .unwrap_or(0);
        if self.0.get(inner + 1) != Some(&b'$') {
            return self.skip(1);
        }
        let (tag, _) = self.0.split_at(inner + 2);
        self.skip(tag.len());
        let end = self.0.windows(tag.len()).position(|window| window == tag);
        self.skip(end.map_or(self.0.len(), |end| end + tag.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_taken_in_each_form_of_set() {
        for (text, tickets) in [
            ("SET fence.ticket = 'lk1.a lk1.b'", "lk1.a lk1.b"),
            ("set Fence.Ticket to 'lk1.a';", "lk1.a"),
            (
                " -- why\n /* a /* nested */ one */ set session fence.ticket='x' ; ",
                "x",
            ),
            ("set fence.ticket = ''", ""),
            ("set fence.ticket = default", ""),
            ("RESET fence.ticket;", ""),
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Ticket(tickets), "{text}");
        }
    }

    #[test]
    fn a_ticket_in_an_unsupported_form_is_misplaced() {
        for text in [
            "set fence.ticket = 'a'; update t set a = 1",
            "update t set a = 1; set fence.ticket = 'a'",
            "set local fence.ticket = $1",
            "select set_config('fence.ticket', t, true) from tickets",
            "set fence.ticket = $1",
            "set fence.ticket = a",
            "set fence.ticket = 'it''s'",
            "set fence.ticket = 'open",
            "select set_config('fence.ticket', $1, false)",
            "select pg_catalog.SET_CONFIG('fence.ticket', 'a', false)",
            "select 'a;b', \"c;d\", $x$ ; $x$, e'\\';' ; set fence.ticket = 'a'",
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
    fn prepared_transactions_are_found_in_any_place() {
        for text in [
            "PREPARE TRANSACTION 'x'",
            "commit /* now */ prepared 'x'",
            "select 1; rollback prepared 'x'",
        ] {
            assert_eq!(judge(text.as_bytes()), Verdict::Prepared, "{text}");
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
