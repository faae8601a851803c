//! Classifies a statement's text: it presents a ticket, is refused, or (nearly always) passes
//! through. `effects` reads what it does to the transaction, and `read_lock` what it does to the
//! global read lock.

pub use self::effects::{Effect, Isolation, effects};
pub(crate) use self::read_lock::ReadLock;
use self::scanner::{QUOTES, Scanner, has_code_in_comment, is_one_of};

pub mod effects;
mod read_lock;
pub mod scanner;
#[cfg(test)]
mod tests;

/// The classification of a query's text: whether it presents tickets, and in which form.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'a> {
    /// The query has nothing to do with the fence, and is forwarded.
    Pass,
    /// The query assigns to `@fence_ticket`, in any form, and does not just clear it. The server
    /// would accept that, and the client would believe that its session is fenced.
    SessionTicket,
    /// The query is only `SET @fence_transaction_ticket = '...'`, which presents tickets for one
    /// transaction.
    TransactionTicket(&'a str),
    /// The query presents a ticket in an unsupported form.
    Misplaced,
    Xa,
}

/// The connection attribute with start-up tickets. A user variable of this name carries none.
pub(crate) const VARIABLE: &str = "fence_ticket";

/// The user variable that carries a transaction's tickets, without its `@`.
pub(crate) const TRANSACTION_VARIABLE: &str = "fence_transaction_ticket";

/// Classifies the inspected part of a statement's text. `has_escapes` is false under
/// `NO_BACKSLASH_ESCAPES`.
pub(crate) fn judge(text: &[u8], has_escapes: bool) -> Verdict<'_> {
    let whole = Scanner::with_escapes(text, has_escapes);
    let names_ticket = names_variable(text, "fence_t");
    if names_ticket && sets_session_ticket(whole) {
        return Verdict::SessionTicket;
    }
    let mut rest = whole;
    let (mut is_alone, mut without_ticket) = (true, Verdict::Pass);
    loop {
        match judge_one(rest) {
            Verdict::Pass => {}
            Verdict::Xa => without_ticket = Verdict::Xa,
            Verdict::TransactionTicket(_) if !is_alone => return Verdict::Misplaced,
            verdict => return verdict,
        }
        is_alone = false;
        // Nearly all queries are a single statement, which one fast search for a semicolon detects.
        if memchr::memchr(b';', rest.rest).is_none() || !rest.skip_statement() {
            break;
        }
    }
    match names_ticket && assigns_without_set(whole, TRANSACTION_VARIABLE, skip_null) {
        true => Verdict::Misplaced,
        false => without_ticket,
    }
}

fn judge_one(mut rest: Scanner<'_>) -> Verdict<'_> {
    let first = rest.word();
    if first.eq_ignore_ascii_case(b"xa") {
        return Verdict::Xa;
    }
    if !first.eq_ignore_ascii_case(b"set") {
        return Verdict::Pass;
    }
    // SET takes a list, in which the ticket variable may appear anywhere, but only once.
    let mut presented = None;
    loop {
        if skip_variable(&mut rest, TRANSACTION_VARIABLE) {
            let is_assigned = rest.skip_assignment();
            // Flyway sets all user variables to NULL, and does not mean to give up its ticket.
            let tickets = match is_assigned && skip_null(&mut rest) {
                true => None,
                false => match rest.plain_string() {
                    Some(tickets) if is_assigned && presented.is_none() => Some(tickets),
                    _ => return Verdict::Misplaced,
                },
            };
            if !ends_item(&mut rest) {
                return Verdict::Misplaced;
            }
            presented = presented.or(tickets);
        }
        if !rest.skip_to_comma() {
            break;
        }
    }
    match presented {
        None => Verdict::Pass,
        Some(_) if !rest.is_at_end() => Verdict::Misplaced,
        Some(tickets) => Verdict::TransactionTicket(tickets),
    }
}

/// Whether the text is only `SET @fence_transaction_ticket = NULL`.
pub(crate) fn is_null_ticket(text: &[u8]) -> bool {
    let mut rest = Scanner::new(text);
    is_one_of(rest.word(), &["set"])
        && skip_variable(&mut rest, TRANSACTION_VARIABLE)
        && rest.skip_assignment()
        && skip_null(&mut rest)
        && rest.is_at_end()
}

/// Whether any `SET` of the text assigns `NULL` to `@fence_transaction_ticket`.
pub(crate) fn has_null_ticket(text: &[u8]) -> bool {
    let is_null = |rest: &mut Scanner<'_>| rest.skip_assignment() && skip_null(rest);
    names_variable(text, TRANSACTION_VARIABLE)
        && sets(Scanner::new(text), TRANSACTION_VARIABLE, is_null)
}

/// Whether the text assigns anything but `NULL` or an empty string to `@fence_ticket`.
fn sets_session_ticket(whole: Scanner<'_>) -> bool {
    let is_ticket = |rest: &mut Scanner<'_>| {
        !(rest.skip_assignment() && skip_clearing(rest) && ends_item(rest))
    };
    sets(whole, VARIABLE, is_ticket) || assigns_without_set(whole, VARIABLE, skip_clearing)
}

/// Whether a `SET` of the text lists a variable, and `is_wanted` accepts the text behind its name.
fn sets(whole: Scanner<'_>, variable: &str, is_wanted: fn(&mut Scanner<'_>) -> bool) -> bool {
    statements(whole).any(|mut rest| {
        let mut has_item = is_one_of(rest.word(), &["set"]);
        while has_item {
            if skip_variable(&mut rest, variable) && is_wanted(&mut rest) {
                return true;
            }
            has_item = rest.skip_to_comma();
        }
        false
    })
}

/// Whether the text assigns to a ticket variable by `:=` or `INTO`, or in a comment that the server
/// executes. The server would accept that, and nothing would be fenced. `skip_harmless` skips the
/// values that are no tickets.
fn assigns_without_set(
    mut rest: Scanner<'_>,
    variable: &str,
    skip_harmless: fn(&mut Scanner<'_>) -> bool,
) -> bool {
    let mut last: &[u8] = &[];
    loop {
        rest.rest = rest.rest.trim_ascii_start();
        if rest.rest.starts_with(b"/*!") || rest.rest.starts_with(b"/*M!") {
            rest.skip("/*".len());
        }
        let mut ahead = rest;
        if ahead.peek().is_none() {
            return false;
        }
        if skip_variable(&mut rest, variable) {
            let may_assign = is_one_of(last, &["set"]) && rest.skip_text("=");
            let assigns = is_one_of(last, &["into"]) || may_assign || rest.skip_text(":=");
            if assigns && !skip_harmless(&mut rest) {
                return true;
            }
        } else {
            rest.skip_one();
        }
        last = ahead.word();
    }
}

/// Skips this user variable if it comes next. Returns whether it did.
fn skip_variable(rest: &mut Scanner<'_>, variable: &str) -> bool {
    let mut ahead = *rest;
    if !ahead.skip_text("@") {
        return false;
    }
    let quote = ahead.rest.first().copied().filter(|b| QUOTES.contains(b));
    ahead.skip(usize::from(quote.is_some()));
    let name = ahead.word();
    if let Some(quote) = quote {
        if ahead.rest.first() != Some(&quote) {
            return false;
        }
        ahead.skip(1);
    }
    let is_next = name.eq_ignore_ascii_case(variable.as_bytes());
    if is_next {
        *rest = ahead;
    }
    is_next
}

/// Whether the current item of a `SET` list ends here.
fn ends_item(rest: &mut Scanner<'_>) -> bool {
    matches!(rest.peek(), None | Some(b',' | b';'))
}

/// Skips `NULL` or an empty string if one comes next. Returns whether it did.
fn skip_clearing(rest: &mut Scanner<'_>) -> bool {
    let mut ahead = *rest;
    // The server joins a string with a following one, and in some modes `||` does so too.
    let is_empty =
        ahead.plain_string() == Some("") && !matches!(ahead.peek(), Some(b'\'' | b'"' | b'|'));
    if is_empty {
        *rest = ahead;
    }
    is_empty || skip_null(rest)
}

/// Skips `NULL` if it comes next. Returns whether it did.
fn skip_null(rest: &mut Scanner<'_>) -> bool {
    let mut ahead = *rest;
    let is_null = is_one_of(ahead.word(), &["null"]);
    if is_null {
        *rest = ahead;
    }
    is_null
}

/// Whether the bytes contain a user variable whose name has this beginning, even inside a string.
pub(crate) fn names_variable(bytes: &[u8], beginning: &str) -> bool {
    memchr::memchr_iter(b'@', bytes).any(|at| {
        let is_quoted = bytes.get(at + 1).is_some_and(|b| QUOTES.contains(b));
        let name = bytes.get(at + 1 + usize::from(is_quoted)..);
        let name = name.and_then(|name| name.get(..beginning.len()));
        name.is_some_and(|name| name.eq_ignore_ascii_case(beginning.as_bytes()))
    })
}

/// Whether the text is one statement that certainly uses no table, calls no routine and changes
/// only its own session, like those that pools and drivers send between transactions.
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
    const FORBIDDEN: [&str; 9] = [
        "select", "from", "table", "for", "snapshot", "atomic", "outfile", "dumpfile", "nextval",
    ];
    const BEYOND_SESSION: [&str; 5] = ["password", "role", "global", "persist", "persist_only"];
    let mut rest = Scanner::new(text);
    let mut last = rest.word();
    let is_setting = is_one_of(last, &["set"]);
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
    if !is_known || has_code_in_comment(text) {
        return false;
    }
    while !rest.rest.is_empty() {
        let mut ahead = rest;
        let word = ahead.word();
        match rest.skip_one() {
            Some(b'(') if !is_one_of(last, &["in"]) => return false,
            // After a dot, even a keyword is a name.
            Some(b'.') if text.contains(&b'(') => return false,
            Some(b';') if !rest.is_at_end() => return false,
            _ if is_one_of(word, &FORBIDDEN) => return false,
            _ if is_setting && is_one_of(word, &BEYOND_SESSION) => return false,
            _ => {}
        }
        last = word;
    }
    !rest.is_ambiguous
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
    statements(Scanner::new(text)).filter_map(|mut rest| {
        let first = rest.word();
        is_one_of(first, &["use"]).then(|| rest.name())
    })
}

/// Returns a scanner at the beginning of each statement of a text.
fn statements(text: Scanner<'_>) -> impl Iterator<Item = Scanner<'_>> {
    std::iter::successors(Some(text), |statement| {
        let mut rest = *statement;
        (rest.rest.contains(&b';') && rest.skip_statement()).then_some(rest)
    })
}

/// Returns the names that stand before a dot, among which are all schemas that the text names.
pub(crate) fn qualifiers(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Scanner::new(text);
    std::iter::from_fn(move || {
        while !rest.rest.is_empty() {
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
