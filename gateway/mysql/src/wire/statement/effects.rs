//! Reads the effect of each statement on the session's transaction, from its first words.
//!
//! A wrongly assumed end of a transaction would end its tickets. So a statement counts as such an
//! end only if every mode and encoding of the server reads it alike, and the text behind an
//! ambiguous spot is [`Effect::Unread`].

use super::scanner::{Scanner, contains, has_code_in_comment, is_one_of};

/// The effect of one statement on the session's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The statement reads no table and is not a transaction by itself: a plain `SET`, `USE`.
    Neutral,
    Savepoint,
    ReleaseSavepoint,
    RollbackTo,
    /// A `SET` of autocommit, the isolation level, or both. Switching autocommit on commits.
    Set {
        autocommit: Option<bool>,
        isolation: Option<Isolation>,
        /// Whether the statement may call a stored function.
        reads_tables: bool,
    },
    /// The statement commits the open transaction, if there is one, and begins another.
    Begin {
        snapshot: bool,
    },
    LockTables,
    UnlockTables,
    Commit,
    Rollback,
    /// The statement commits the transaction implicitly, as most DDL does.
    Commits,
    /// The statement commits implicitly and changes no rows, as `ANALYZE TABLE` does.
    Maintenance,
    /// The statement is a query, which cannot commit an open transaction.
    Query {
        reads_tables: bool,
    },
    /// The statement may write tables, and cannot commit an open transaction.
    Write,
    /// The statement may read, write or commit, as `CALL` does.
    Other(Mentions),
    /// The rest of a text that is too long or ambiguous. It may contain any number of statements,
    /// including none.
    Unread(Mentions),
}

/// The settings that a text may change, although the gateway cannot read how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mentions {
    pub(crate) isolation: bool,
    pub(super) autocommit: bool,
}

impl Mentions {
    pub(super) const NONE: Mentions = Mentions {
        isolation: false,
        autocommit: false,
    };

    fn of(text: &[u8]) -> Mentions {
        Mentions {
            isolation: names_isolation(text),
            autocommit: contains(text, "autocommit"),
        }
    }
}

/// The isolation level of the open transaction, or of the next one if none is open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// The transaction uses the session's isolation level, which the gateway can query, or a level
    /// that keeps no snapshot.
    #[default]
    OfSession,
    /// The isolation level lets each statement see the latest commits.
    ReadCommitted,
    /// The isolation level is unknown, or may keep one snapshot for the whole transaction.
    MayKeepSnapshot,
}

impl Effect {
    /// The effect of a statement whose text is unknown.
    pub(crate) const UNKNOWN: Effect = Effect::Other(Mentions::NONE);

    /// Whether the statement's own text may switch autocommit on, unlike a procedure's body.
    pub(crate) fn may_switch_autocommit_on(self) -> bool {
        match self {
            Effect::Set { autocommit, .. } => autocommit == Some(true),
            Effect::Other(mentions) | Effect::Unread(mentions) => mentions.autocommit,
            _ => false,
        }
    }

    /// Whether the statement may write rows, by itself or through a stored function.
    pub fn may_write(self) -> bool {
        match self {
            Effect::Query { reads_tables } | Effect::Set { reads_tables, .. } => reads_tables,
            Effect::Write | Effect::Maintenance | Effect::Other(_) | Effect::Unread(_) => true,
            _ => false,
        }
    }

    /// Whether the statement neither uses a table nor begins a transaction.
    pub fn is_inert(self) -> bool {
        match self {
            Effect::Set { reads_tables, .. } => !reads_tables,
            Effect::Neutral
            | Effect::Savepoint
            | Effect::UnlockTables
            | Effect::ReleaseSavepoint
            | Effect::RollbackTo
            | Effect::Commit
            | Effect::Rollback => true,
            _ => false,
        }
    }
}

impl Isolation {
    /// Returns the level to assume when a level that was set for one transaction may have expired.
    /// The gateway cannot be sure: a statement that uses no table, such as `SELECT 1`, does not
    /// make the server return to the session's level.
    pub(crate) fn or_of_session(self) -> Isolation {
        match self {
            Isolation::ReadCommitted => Isolation::OfSession,
            other => other,
        }
    }
}

/// Returns the effect of each statement of a text. `is_whole` is false if the text is truncated.
pub fn effects(text: &[u8], is_whole: bool) -> impl Iterator<Item = Effect> {
    let (mut rest, mut is_unread) = (text, !is_whole);
    let mut mentions = Mentions::NONE;
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (statement, split) = first_statement(rest);
            rest = match split {
                Split::Before(next) => next,
                Split::Last | Split::Unknown => &[],
            };
            if split == Split::Unknown {
                (is_unread, mentions) = (true, Mentions::of(statement));
            }
            match effect(statement) {
                Some(effect) if split == Split::Last && !is_whole => {
                    return Some(truncated(effect));
                }
                None => {}
                effect => return effect,
            }
        }
        std::mem::take(&mut is_unread).then_some(Effect::Unread(mentions))
    })
}

/// The end of a text's first statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Split<'a> {
    Before(&'a [u8]),
    Last,
    /// One of the text's semicolons may end the statement.
    Unknown,
}

fn first_statement(text: &[u8]) -> (&[u8], Split<'_>) {
    // Nearly all queries are a single statement, which one fast search detects.
    if memchr::memchr(b';', text).is_none() {
        return (text, Split::Last);
    }
    let mut scanner = Scanner::new(text);
    let is_split = scanner.skip_statement();
    if scanner.is_ambiguous || is_compound(text) {
        return (text, Split::Unknown);
    }
    let (statement, rest) = text.split_at(text.len() - scanner.rest.len());
    match is_split {
        true => (statement, Split::Before(rest)),
        false => (statement, Split::Last),
    }
}

/// Returns whether the text begins with a statement that contains semicolons of its own.
fn is_compound(text: &[u8]) -> bool {
    const PROGRAMS: [&str; 5] = ["procedure", "function", "trigger", "event", "package"];
    const BLOCKS: [&str; 7] = ["if", "case", "loop", "while", "repeat", "for", "declare"];
    let mut rest = Scanner::new(text);
    let first = rest.word();
    if is_one_of(first, &["create", "alter"]) {
        let head = text.split(|&b| b == b'(').next().unwrap_or(text);
        let mut words = head.split(u8::is_ascii_whitespace);
        return words.any(|word| is_one_of(word, &PROGRAMS));
    }
    // Under `sql_mode = ORACLE`, a block begins without `NOT ATOMIC`, and a label with `<<`.
    is_one_of(first, &BLOCKS)
        || is_one_of(first, &["begin"]) && !has_only(rest, &["work"])
        || matches!(rest.peek(), Some(b':' | b'<'))
}

/// Returns the effect of a statement that may continue beyond the words that were read.
fn truncated(effect: Effect) -> Effect {
    match effect {
        Effect::Write | Effect::Other(_) => effect,
        Effect::Query { .. } => Effect::Query { reads_tables: true },
        Effect::Set { isolation, .. } => Effect::Other(Mentions {
            isolation: isolation.is_some(),
            autocommit: effect.may_switch_autocommit_on(),
        }),
        _ => Effect::UNKNOWN,
    }
}

/// Returns the effect of a text's first statement, or `None` if that is empty.
fn effect(text: &[u8]) -> Option<Effect> {
    const COMMITS: [&str; 7] = [
        "alter", "create", "drop", "rename", "truncate", "grant", "revoke",
    ];
    const WRITES: [&str; 6] = ["insert", "update", "delete", "replace", "with", "do"];
    const MAINTENANCE: [&str; 4] = ["analyze", "check", "optimize", "repair"];
    const MAINTAINED: [&str; 4] = ["table", "tables", "local", "no_write_to_binlog"];
    const ENDINGS: [&str; 5] = ["work", "and", "no", "chain", "release"];
    let mut rest = Scanner::new(text);
    let first = rest.word();
    let is = |word: &str| first.eq_ignore_ascii_case(word.as_bytes());
    let other = || match is("call") {
        true => Effect::UNKNOWN,
        false => Effect::Other(Mentions::of(text)),
    };
    if rest.is_ambiguous {
        return Some(other());
    }
    let mut behind_first = rest;
    let second = rest.word();
    Some(if is("select") {
        let reads_tables = contains(text, "from") || may_read(text);
        match behind_first.peek() {
            Some(b'@') if !reads_tables => Effect::Neutral,
            _ => Effect::Query { reads_tables },
        }
    } else if is_one_of(first, &WRITES) {
        Effect::Write
    } else if is("set") && !is_one_of(second, &["statement"]) {
        setting(text, behind_first)
    } else if is("begin") && has_only(behind_first, &["work"])
        || is("start") && is_one_of(second, &["transaction"])
    {
        let snapshot = contains(text, "snapshot");
        Effect::Begin { snapshot }
    } else if is("lock") && is_one_of(second, &["table", "tables"]) {
        Effect::LockTables
    } else if is("unlock") && is_one_of(second, &["table", "tables"]) {
        Effect::UnlockTables
    } else if is("commit") && has_only(behind_first, &ENDINGS) {
        Effect::Commit
    } else if is("rollback") && has_only(behind_first, &ENDINGS) {
        Effect::Rollback
    } else if is("rollback") && (is_one_of(second, &["to"]) || is_one_of(rest.word(), &["to"])) {
        Effect::RollbackTo
    } else if is_one_of(first, &COMMITS) {
        definition(behind_first).unwrap_or_else(other)
    } else if is("flush") || is_one_of(first, &MAINTENANCE) && is_one_of(second, &MAINTAINED) {
        Effect::Maintenance
    } else if is("savepoint") {
        Effect::Savepoint
    } else if is("release") {
        Effect::ReleaseSavepoint
    } else if is("use") || is("show") && is_one_of(second, &["warnings", "errors"]) {
        Effect::Neutral
    } else if is_one_of(first, &["show", "describe", "desc", "explain"]) {
        Effect::Query { reads_tables: true }
    } else if first.is_empty() && has_only(behind_first, &[]) {
        return None;
    } else {
        other()
    })
}

/// Whether the rest of the statement certainly consists of these keywords.
fn has_only(mut rest: Scanner<'_>, keywords: &[&str]) -> bool {
    while !matches!(rest.peek(), None | Some(b';')) {
        if !is_one_of(rest.word(), keywords) {
            return false;
        }
    }
    !rest.is_ambiguous
}

/// Returns the effect of DDL, or `None` if the text does not show whether it commits. `rest` begins
/// after the first word.
fn definition(mut rest: Scanner<'_>) -> Option<Effect> {
    let mut object = rest.word();
    while is_one_of(object, &["or", "replace", "global"]) {
        object = rest.word();
    }
    match object {
        _ if rest.is_ambiguous || !object.is_ascii() => None,
        _ if is_one_of(object, &["temporary", "prepare"]) => Some(Effect::Write),
        _ => Some(Effect::Commits),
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
        let sets_level = is_clause && contains(list.rest, "isolation")
            || is_one_of(name, &["tx_isolation", "transaction_isolation"]);
        match scope {
            Some(scope) if !is_of_session(scope) => {}
            Some(_) if sets_level => isolation = Some(Isolation::OfSession),
            // Without a scope, the level is that of the next transaction only.
            None if sets_level => isolation = Some(level(list, is_clause)),
            _ if is_one_of(name, &["autocommit"]) => {
                list.skip_assignment();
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
    let may_hide_level = list.is_ambiguous && names_isolation(text);
    let reads_tables = may_read(text);
    let may_hide_autocommit =
        list.is_ambiguous && autocommit.is_none() && contains(text, "autocommit");
    if may_hide_level || may_hide_autocommit || text.contains(&b'(') && contains(text, "select") {
        return Effect::Other(Mentions {
            isolation: may_hide_level || isolation.is_some(),
            autocommit: may_hide_autocommit || autocommit == Some(true),
        });
    }
    match (autocommit, isolation) {
        (None, None) if reads_tables => Effect::Query { reads_tables },
        (None, None) => Effect::Neutral,
        _ => Effect::Set {
            autocommit,
            isolation,
            reads_tables,
        },
    }
}

/// Reads the isolation level in the clauses of `SET TRANSACTION`, or in an assignment.
fn level(mut rest: Scanner<'_>, is_clause: bool) -> Isolation {
    let mut reads_committed = false;
    if is_clause {
        while !rest.rest.is_empty() {
            match rest.word() {
                [] => rest.skip(1),
                word => reads_committed |= is_one_of(word, &["committed", "uncommitted"]),
            }
        }
    } else if rest.skip_assignment()
        && let Some(value) = rest.plain_string()
    {
        reads_committed = is_one_of(value.as_bytes(), &["read-committed", "read-uncommitted"]);
    }
    match reads_committed {
        true => Isolation::ReadCommitted,
        false => Isolation::MayKeepSnapshot,
    }
}

fn names_isolation(text: &[u8]) -> bool {
    contains(text, "isolation") && (contains(text, "transaction") || contains(text, "tx_"))
}

fn may_read(text: &[u8]) -> bool {
    text.contains(&b'(') || has_code_in_comment(text)
}
