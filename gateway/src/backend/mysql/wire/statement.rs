//! Classifies a statement's text: it presents a ticket, is refused, or (nearly always) passes
//! through. Inspects only the beginning of each statement; the database keeps stale writers out
//! regardless of their SQL.

use crate::backend::mysql::relay::transaction::{Effect, Isolation};

/// The classification of a query's text: whether it presents tickets, and in which form.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'a> {
    /// The query has nothing to do with the fence, and is forwarded.
    Pass,
    /// The query is only `SET @fence_ticket = '...'`, which sets the session's tickets. An empty
    /// string clears them.
    Ticket(&'a str),
    /// The query is only `SET @fence_transaction_ticket = '...'`, which presents tickets for one
    /// transaction.
    TransactionTicket(&'a str),
    /// The query presents a ticket in an unsupported form.
    Misplaced,
    Xa,
}

/// The user variable that carries a session's tickets, without its `@`.
pub(crate) const VARIABLE: &str = "fence_ticket";

/// The user variable that carries a transaction's tickets.
pub(crate) const TRANSACTION_VARIABLE: &str = "fence_transaction_ticket";

/// Classifies the inspected part of a statement's text.
pub(crate) fn judge(text: &[u8]) -> Verdict<'_> {
    let mut rest = Scanner(text);
    let (mut alone, mut without_ticket) = (true, Verdict::Pass);
    loop {
        rest.skip_blanks();
        match judge_one(rest.0) {
            Verdict::Pass => {}
            Verdict::Xa => without_ticket = Verdict::Xa,
            Verdict::Ticket(_) | Verdict::TransactionTicket(_) if !alone => {
                return Verdict::Misplaced;
            }
            verdict => return verdict,
        }
        alone = false;
        // Nearly all queries are a single statement, which one fast search for a semicolon detects.
        if !rest.0.contains(&b';') || !rest.skip_statement() {
            return without_ticket;
        }
    }
}

fn judge_one(text: &[u8]) -> Verdict<'_> {
    let mut rest = Scanner(text);
    let first = rest.word();
    if first.eq_ignore_ascii_case(b"xa") {
        return Verdict::Xa;
    }
    if !first.eq_ignore_ascii_case(b"set") {
        return Verdict::Pass;
    }
    // SET takes a list, in which a ticket variable may appear anywhere, but only once.
    let mut presented = None;
    loop {
        if let Some(variable) = rest.carrier() {
            match (presented, rest.assigned_text()) {
                (None, Some(tickets)) if rest.is_at_comma() || rest.is_at_end() => {
                    presented = Some((variable, tickets));
                }
                _ => return Verdict::Misplaced,
            }
        }
        if !rest.skip_to_comma() {
            break;
        }
    }
    match presented {
        None => Verdict::Pass,
        Some(_) if !rest.is_at_end() => Verdict::Misplaced,
        Some((VARIABLE, tickets)) => Verdict::Ticket(tickets),
        Some((_, tickets)) => Verdict::TransactionTicket(tickets),
    }
}

/// Returns the effect of each statement of a text on the session's transaction.
pub(crate) fn effects(text: &[u8]) -> impl Iterator<Item = Effect> {
    statements(text).map(effect)
}

/// Whether the text is one statement that certainly uses no table and calls no routine, like those
/// that pools and drivers send between transactions.
pub(crate) fn uses_no_table(text: &[u8]) -> bool {
    const FIRST: [&str; 9] = [
        "do",
        "set",
        "select",
        "begin",
        "commit",
        "rollback",
        "savepoint",
        "release",
        "use",
    ];
    const FORBIDDEN: [&str; 6] = ["select", "from", "table", "for", "snapshot", "atomic"];
    let mut rest = Scanner(text);
    let mut last = rest.word();
    let is_known = if is_one_of(last, &["show"]) {
        let kinds = [
            "session",
            "global",
            "status",
            "variables",
            "warnings",
            "errors",
        ];
        is_one_of(rest.word(), &kinds)
    } else {
        is_one_of(last, &FIRST)
            || is_one_of(last, &["start"]) && is_one_of(rest.word(), &["transaction"])
    };
    // Where a string with a backslash ends depends on the session's `sql_mode`.
    if !is_known || text.contains(&b'\\') || has_code_in_comment(text) {
        return false;
    }
    while !rest.0.is_empty() {
        let word = rest.word();
        match word {
            [] => match rest.skip_one() {
                Some(b'(') if !is_one_of(last, &["in"]) => return false,
                // After a dot, even a keyword is a name.
                Some(b'.') if text.contains(&b'(') => return false,
                Some(b';') => return rest.is_at_end(),
                _ => {}
            },
            _ if is_one_of(word, &FORBIDDEN) => return false,
            _ => {}
        }
        last = word;
    }
    true
}

/// Whether the text is only `BEGIN` or `START TRANSACTION`.
pub(crate) fn is_plain_begin(text: &[u8]) -> bool {
    let text = text.trim_ascii();
    is_one_of(
        text.strip_suffix(b";").unwrap_or(text),
        &["begin", "start transaction"],
    )
}

/// Returns the schemas that the `USE` statements of a text name.
pub(crate) fn used_schemas(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    statements(text).filter_map(|statement| {
        let mut rest = Scanner(statement);
        is_one_of(rest.word(), &["use"]).then(|| rest.name())
    })
}

/// Returns the names that stand before a dot, among which are all schemas that the text names.
pub(crate) fn qualifiers(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Scanner(text);
    std::iter::from_fn(move || {
        while !rest.0.is_empty() {
            let name = rest.name();
            if name.is_empty() {
                rest.skip_one();
            } else if rest.skip_text(".") {
                return Some(name);
            }
        }
        None
    })
}

fn statements(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Scanner(text);
    std::iter::from_fn(move || {
        let whole = rest.0;
        if whole.trim_ascii().is_empty() {
            return None;
        }
        if !whole.contains(&b';') || is_compound(whole) || !rest.skip_statement() {
            rest.0 = &[];
        }
        whole.get(..whole.len() - rest.0.len())
    })
}

/// Returns whether the text begins with a statement that contains semicolons of its own.
fn is_compound(text: &[u8]) -> bool {
    let mut rest = Scanner(text);
    let first = rest.word();
    if is_one_of(first, &["create", "alter"]) {
        let head = text.split(|&b| b == b'(').next().unwrap_or(text);
        let mut words = head.split(u8::is_ascii_whitespace);
        return words.any(|word| is_one_of(word, &["procedure", "function", "trigger", "event"]));
    }
    is_one_of(first, &["if", "case", "loop", "while", "repeat", "for"])
        || is_one_of(first, &["begin"]) && is_one_of(rest.word(), &["not"])
}

fn effect(text: &[u8]) -> Effect {
    const COMMITS: [&str; 7] = [
        "alter", "create", "drop", "rename", "truncate", "grant", "revoke",
    ];
    const WRITES: [&str; 6] = ["insert", "update", "delete", "replace", "with", "do"];
    let mut rest = Scanner(text);
    let first = rest.word();
    let is = |word: &str| first.eq_ignore_ascii_case(word.as_bytes());
    let mut behind_first = rest;
    let second = rest.word();
    if is("select") {
        let reads_tables = contains(text, "from") || may_read(text);
        behind_first.skip_blanks();
        match behind_first.0.first() {
            Some(b'@') if !reads_tables => Effect::Neutral,
            _ => Effect::Query { reads_tables },
        }
    } else if is_one_of(first, &WRITES) {
        Effect::Write
    } else if is("set") && !is_one_of(second, &["statement"]) {
        setting(text, behind_first)
    } else if is("begin") && !is_one_of(second, &["not"])
        || is("start") && is_one_of(second, &["transaction"])
    {
        let snapshot = contains(text, "snapshot");
        Effect::Begin { snapshot }
    } else if is_one_of(first, &["lock", "unlock"]) && is_one_of(second, &["table", "tables"]) {
        match is("lock") {
            true => Effect::LockTables,
            false => Effect::UnlockTables,
        }
    } else if is("rollback") && (is_one_of(second, &["to"]) || is_one_of(rest.word(), &["to"])) {
        Effect::RollbackTo
    } else if is("commit") {
        Effect::Commit
    } else if is("rollback") {
        Effect::Rollback
    } else if is_one_of(first, &COMMITS) {
        let head = [second, rest.word(), rest.word()];
        match head
            .iter()
            .any(|word| is_one_of(word, &["temporary", "prepare"]))
        {
            true => Effect::Write,
            false => Effect::Commits,
        }
    } else if is("savepoint") {
        Effect::Savepoint
    } else if is("release") {
        Effect::ReleaseSavepoint
    } else if is("use")
        || is("show") && is_one_of(second, &["warnings", "errors"])
        || Scanner(text).is_at_end() && !has_code_in_comment(text)
    {
        Effect::Neutral
    } else if is_one_of(first, &["show", "describe", "desc", "explain"]) {
        Effect::Query { reads_tables: true }
    } else if !is("call") && names_isolation(text) {
        Effect::HiddenIsolation
    } else {
        Effect::Other
    }
}

/// Returns the effect of a `SET` statement. `list` begins after its first word.
fn setting(text: &[u8], mut list: Scanner<'_>) -> Effect {
    const SCOPES: [&str; 5] = ["session", "local", "global", "persist", "persist_only"];
    let is_of_session = |scope: &[u8]| is_one_of(scope, &["session", "local"]);
    let (mut isolation, mut autocommit, mut keyword) = (None, None, &b"session"[..]);
    loop {
        let (mut name, mut scope) = (list.word(), None);
        if is_one_of(name, &SCOPES) {
            (keyword, scope) = (name, Some(name));
            name = list.word();
        }
        if name.is_empty() && list.skip_text("@@") {
            name = list.name();
            if list.skip_text(".") {
                (scope, name) = (Some(name), list.name());
            }
        } else if !is_one_of(name, &["transaction"]) {
            // A plain name has the scope of the list's latest keyword.
            scope = Some(keyword);
            name = if name.is_empty() { list.name() } else { name };
        }
        let is_clause = is_one_of(name, &["transaction"]);
        let sets_level = is_clause && contains(list.0, "isolation")
            || is_one_of(name, &["tx_isolation", "transaction_isolation"]);
        match scope {
            Some(scope) if !is_of_session(scope) => {}
            Some(_) if sets_level => isolation = Some(Isolation::OfSession),
            // Without a scope, the level is that of the next transaction only.
            None if sets_level => isolation = Some(list.level(is_clause)),
            _ if is_one_of(name, &["autocommit"]) => {
                list.skip_text(":");
                list.skip_text("=");
                let mut value = list;
                value.skip_text("'");
                autocommit = Some(!is_one_of(value.word(), &["0", "off", "false"]));
            }
            _ => {}
        }
        if !list.skip_to_comma() {
            break;
        }
    }
    let has_subquery = text.contains(&b'(') && contains(text, "select");
    match (isolation, autocommit) {
        _ if has_code_in_comment(text) && names_isolation(text) => Effect::HiddenIsolation,
        (Some(_), _) if has_subquery => Effect::HiddenIsolation,
        (None, _) if has_subquery => Effect::Other,
        (Some(isolation), _) => Effect::Isolation(isolation),
        (None, _) if may_read(text) => Effect::Query { reads_tables: true },
        (None, Some(is_on)) => Effect::Autocommit(is_on),
        (None, None) => Effect::Neutral,
    }
}

fn names_isolation(text: &[u8]) -> bool {
    contains(text, "isolation") && (contains(text, "transaction") || contains(text, "tx_"))
}

/// Whether the text has a `/*!` or `/*M!` comment, whose content the server executes although the
/// scanner skips it.
fn has_code_in_comment(text: &[u8]) -> bool {
    contains(text, "/*!") || contains(text, "/*M!")
}

fn may_read(text: &[u8]) -> bool {
    text.contains(&b'(') || has_code_in_comment(text)
}

fn is_one_of(word: &[u8], words: &[&str]) -> bool {
    words
        .iter()
        .any(|one| word.eq_ignore_ascii_case(one.as_bytes()))
}

fn contains(text: &[u8], part: &str) -> bool {
    let mut windows = text.windows(part.len());
    windows.any(|window| window.eq_ignore_ascii_case(part.as_bytes()))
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
            match self.0 {
                [b'#', ..] | [b'-', b'-', b' ' | b'\t' | b'\n', ..] => {
                    let end = self.0.iter().position(|&b| b == b'\n');
                    self.skip(end.unwrap_or(self.0.len()));
                }
                [b'/', b'*', ..] => {
                    let end = self.0.windows(2).skip(2).position(|pair| pair == b"*/");
                    self.skip(end.map_or(self.0.len(), |end| end + 4));
                }
                _ => return,
            }
        }
    }

    /// Reads the next word. Returns an empty slice if no word follows.
    fn word(&mut self) -> &'a [u8] {
        self.skip_blanks();
        let part = |b: &u8| b.is_ascii_alphanumeric() || matches!(*b, b'_' | b'$' | 0x80..);
        let end = self.0.iter().position(|b| !part(b)).unwrap_or(self.0.len());
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        word
    }

    /// Skips this text if it comes next. Returns whether it did.
    fn skip_text(&mut self, text: &str) -> bool {
        self.skip_blanks();
        let is_next = self.0.starts_with(text.as_bytes());
        self.skip(if is_next { text.len() } else { 0 });
        is_next
    }

    /// Reads a word, or a name in backticks or double quotes.
    fn name(&mut self) -> &'a [u8] {
        self.skip_blanks();
        let [quote @ (b'`' | b'"'), inside @ ..] = self.0 else {
            return self.word();
        };
        self.0 = inside;
        self.skip_quoted(*quote);
        let end = (inside.len() - self.0.len()).saturating_sub(1);
        inside.get(..end).unwrap_or_default()
    }

    /// Reads ahead to the isolation level in the clauses of `SET TRANSACTION`, or in an assignment.
    fn level(mut self, is_clause: bool) -> Isolation {
        let mut reads_committed = false;
        if is_clause {
            while !self.0.is_empty() {
                match self.word() {
                    [] => self.skip(1),
                    word => reads_committed |= is_one_of(word, &["committed", "uncommitted"]),
                }
            }
        } else if let Some(value) = self.assigned_text() {
            reads_committed = is_one_of(value.as_bytes(), &["read-committed", "read-uncommitted"]);
        }
        match reads_committed {
            true => Isolation::ReadCommitted,
            false => Isolation::MayKeepSnapshot,
        }
    }

    /// Skips and returns the next variable, if it is one of the two that carry tickets.
    fn carrier(&mut self) -> Option<&'static str> {
        let mut ahead = *self;
        ahead.skip_blanks();
        if ahead.0.first() != Some(&b'@') {
            return None;
        }
        ahead.skip(1);
        let quote = ahead.0.first().copied().filter(|b| b"`'\"".contains(b));
        ahead.skip(usize::from(quote.is_some()));
        let name = ahead.word();
        if let Some(quote) = quote {
            if ahead.0.first() != Some(&quote) {
                return None;
            }
            ahead.skip(1);
        }
        let mut variables = [VARIABLE, TRANSACTION_VARIABLE].into_iter();
        let found = variables.find(|variable| name.eq_ignore_ascii_case(variable.as_bytes()))?;
        *self = ahead;
        Some(found)
    }

    /// Reads `= '...'` or `:= "..."`. NULL yields an empty text.
    fn assigned_text(&mut self) -> Option<&'a str> {
        self.skip_blanks();
        self.skip(usize::from(self.0.first() == Some(&b':')));
        if self.0.first() != Some(&b'=') {
            return None;
        }
        self.skip(1);
        self.skip_blanks();
        let quote = match self.0.first() {
            Some(quote @ (b'\'' | b'"')) => *quote,
            _ => return self.word().eq_ignore_ascii_case(b"null").then_some(""),
        };
        self.skip(1);
        let end = self.0.iter().position(|&b| b == quote)?;
        let text = std::str::from_utf8(self.0.get(..end)?).ok()?;
        self.skip(end + 1);
        // Reject a string with a doubled or escaped quote, because no ticket contains a quote.
        (self.0.first() != Some(&quote) && !text.contains('\\')).then_some(text)
    }

    fn is_at_comma(&mut self) -> bool {
        self.skip_blanks();
        self.0.first() == Some(&b',')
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
        while !self.0.is_empty() {
            if self.skip_one() == Some(b';') {
                return true;
            }
        }
        false
    }

    /// Skips past this statement's next comma outside parentheses. Returns `false` if there is
    /// none.
    fn skip_to_comma(&mut self) -> bool {
        let mut depth = 0_usize;
        while !self.0.is_empty() {
            match self.skip_one() {
                Some(b'(') => depth += 1,
                Some(b')') => depth = depth.saturating_sub(1),
                Some(b',') if depth == 0 => return true,
                Some(b';') => return false,
                _ => {}
            }
        }
        false
    }

    /// Skips comments and one token. Returns the token if it is a single punctuation character.
    fn skip_one(&mut self) -> Option<u8> {
        self.skip_blanks();
        let first = *self.0.first()?;
        if matches!(first, b'\'' | b'"' | b'`') {
            self.skip(1);
            self.skip_quoted(first);
        } else if self.word().is_empty() {
            self.skip(1);
            return Some(first);
        }
        None
    }

    fn skip_quoted(&mut self, quote: u8) {
        while let Some((&first, rest)) = self.0.split_first() {
            self.0 = rest;
            if first == quote {
                return;
            }
            if first == b'\\' && quote != b'`' {
                self.skip(1);
            }
        }
    }
}

#[cfg(test)]
mod tests;
