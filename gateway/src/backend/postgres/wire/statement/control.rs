//! Recognises the statements that end a transaction, take its snapshot, reset the session or drop
//! prepared statements.

use super::{Scanner, local, statements, without_ends};

/// The effects of a message on its transaction and session, judged by its text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Control {
    /// A statement commits or rolls back the whole transaction.
    pub(crate) ends: bool,
    /// A statement rolls back to a savepoint.
    pub(crate) rolls_back_to: bool,
    /// A statement is `RESET ALL` or `DISCARD ALL`.
    pub(crate) resets: bool,
    /// The first statement is `RESET ALL` or `DISCARD ALL`.
    pub(crate) resets_first: bool,
    /// A statement is `DEALLOCATE`.
    pub(crate) deallocates: bool,
    /// The kind of the first statement.
    pub(crate) kind: Kind,
}

/// The effect of one statement on its transaction's snapshot, locks and tickets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Takes a snapshot, and runs in any transaction.
    #[default]
    Query,
    /// Takes a snapshot, and may have to run outside a transaction block, as `VACUUM` does.
    Other,
    Begin,
    End,
    RollbackTo,
    /// Changes the transaction's `fence.ticket`, or may do so.
    Unset,
    /// `LOCK TABLE`, which takes no snapshot.
    Lock,
    WithoutSnapshot,
}

/// The prepared statements that an SQL command drops.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Deallocation {
    All,
    One(Vec<u8>),
}

impl Control {
    pub(crate) fn of(text: &[u8]) -> Control {
        let mut control = Control::default();
        for (number, statement) in statements(text).enumerate() {
            let mut rest = Scanner(statement);
            let first = rest.word();
            if number == 0 {
                control.kind = Kind::of(statement);
            }
            control.deallocates |= is_one_of(first, &["deallocate"]);
            if is_one_of(first, &["commit", "end", "abort", "rollback"]) {
                // A rollback to a savepoint has the form `ROLLBACK [ WORK | TRANSACTION ] TO`.
                let is_partial = (0..2).any(|_| is_one_of(rest.word(), &["to"]));
                control.rolls_back_to |= is_partial;
                control.ends |= !is_partial;
            } else if is_one_of(first, &["reset", "discard"]) && is_one_of(rest.word(), &["all"]) {
                control.resets = true;
                control.resets_first |= number == 0;
            }
        }
        control
    }

    /// Merges in the effects that a later message has on transaction and session.
    pub(crate) fn add(&mut self, later: Control) {
        self.ends |= later.ends;
        self.rolls_back_to |= later.rolls_back_to;
        self.resets |= later.resets;
    }
}

impl Kind {
    fn of(statement: &[u8]) -> Kind {
        let mut rest = Scanner(statement);
        let first = rest.word();
        if is_one_of(first, &QUERIES) || statement.starts_with(b"(") {
            Kind::Query
        } else if is_one_of(first, &["begin", "start"]) {
            Kind::Begin
        } else if is_one_of(first, &["commit", "end", "abort", "rollback"]) {
            match (0..2).any(|_| is_one_of(rest.word(), &["to"])) {
                true => Kind::RollbackTo,
                false => Kind::End,
            }
        } else if is_one_of(first, &["lock"]) {
            Kind::Lock
        } else if is_one_of(first, &WITHOUT_SNAPSHOT) {
            let second = rest.word();
            let unsets = match is_one_of(first, &["reset"]) {
                true => is_one_of(second, &["all"]),
                false => is_one_of(second, &["local"]) && local::is_setting(rest.identifier()),
            };
            if unsets {
                Kind::Unset
            } else {
                Kind::WithoutSnapshot
            }
        } else {
            Kind::Other
        }
    }
}

/// The first words of the statements of [`Kind::Query`].
const QUERIES: [&str; 12] = [
    "select", "update", "insert", "delete", "with", "merge", "values", "table", "copy", "declare",
    "execute", "explain",
];

/// The first words of the remaining statements for which PostgreSQL's `PlannedStmtRequiresSnapshot`
/// is false, and that of an empty statement.
const WITHOUT_SNAPSHOT: [&str; 12] = [
    "set",
    "reset",
    "show",
    "savepoint",
    "release",
    "fetch",
    "move",
    "listen",
    "unlisten",
    "notify",
    "checkpoint",
    "",
];

/// Returns the offset and the kind of each statement in a message.
pub(crate) fn kinds(text: &[u8]) -> impl Iterator<Item = (usize, Kind)> {
    statements(text).map(|statement| (text.len() - statement.len(), Kind::of(statement)))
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

/// Whether a text looks like a `COPY` or has a locking clause. Other statements outside a
/// transaction block cannot wait for their client with rows locked, unless they fire a guard first.
pub(crate) fn may_keep_rows_locked(text: &[u8]) -> bool {
    let words = || {
        let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        words.filter(|word| !word.is_empty())
    };
    let is_clause = |(first, second)| {
        is_one_of(first, &["for"]) && is_one_of(second, &["update", "share", "no", "key"])
    };
    words().take(1).any(|word| is_one_of(word, &["copy"]))
        || words().zip(words().skip(1)).any(is_clause)
}

/// Returns the effect of each `DEALLOCATE` and `DISCARD ALL` in a message.
pub(crate) fn deallocations(text: &[u8]) -> impl Iterator<Item = Deallocation> {
    statements(text).filter_map(|statement| {
        let mut rest = Scanner(statement);
        let first = rest.word();
        if !is_one_of(first, &["deallocate", "discard"]) {
            return None;
        }
        let mut ahead = rest;
        if is_one_of(ahead.word(), &["prepare"]) {
            rest = ahead;
        }
        let name = match rest.quoted(b'"') {
            Some(name) => name.to_vec(),
            None => match rest.word() {
                name if is_one_of(name, &["all"]) => return Some(Deallocation::All),
                name => name.to_ascii_lowercase(),
            },
        };
        is_one_of(first, &["deallocate"]).then_some(Deallocation::One(name))
    })
}

fn is_one_of(word: &[u8], keywords: &[&str]) -> bool {
    let is = |keyword: &&str| word.eq_ignore_ascii_case(keyword.as_bytes());
    keywords.iter().any(is)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_to_a_savepoint_ends_no_transaction() {
        for (text, ends, rolls_back_to) in [
            ("ROLLBACK", true, false),
            ("rollback and chain", true, false),
            ("rollback to s; update t set a = 1", false, true),
            ("rollback work to savepoint s", false, true),
            ("rollback; to", true, false),
            ("update t set a = 'commit'; end", true, false),
            ("select ';commit'", false, false),
        ] {
            let control = Control::of(text.as_bytes());
            let found = (control.ends, control.rolls_back_to);
            assert_eq!(found, (ends, rolls_back_to), "{text}");
        }
    }

    #[test]
    fn resets_are_found_in_any_statement() {
        for (text, resets, first) in [
            ("DISCARD ALL", true, true),
            ("close all;\nunlisten *;\nRESET ALL;", true, false),
            ("reset search_path", false, false),
            ("discard plans", false, false),
        ] {
            let control = Control::of(text.as_bytes());
            let found = (control.resets, control.resets_first);
            assert_eq!(found, (resets, first), "{text}");
        }
    }

    #[test]
    fn deallocations_name_their_statements() {
        let text = b"deallocate A; DEALLOCATE PREPARE \"B\"; discard temp; deallocate all";
        let found: Vec<_> = deallocations(text).collect();
        let (a, b) = (Deallocation::One("a".into()), Deallocation::One("B".into()));
        assert_eq!(found, [a, b, Deallocation::All]);
    }
}
