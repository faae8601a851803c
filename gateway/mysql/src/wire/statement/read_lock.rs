//! Recognises the statements that take and release a server's global read lock.
//!
//! In doubt a text takes no lock, and releases any. A missed lock only makes a login wait, whereas
//! a missed release has it refused.

use super::scanner::{Entered, Scanner, is_one_of};
use super::statements;

const TABLES: [&str; 2] = ["table", "tables"];

/// A lock that blocks all commits of the server. MySQL's `LOCK INSTANCE FOR BACKUP` and MariaDB's
/// earlier backup stages do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadLock {
    /// `FLUSH TABLES WITH READ LOCK`, until `UNLOCK TABLES`.
    Flush,
    /// `BACKUP STAGE BLOCK_COMMIT`, until `BACKUP STAGE END`.
    BackupStage,
}

impl ReadLock {
    /// Returns the lock that a session holds if this text succeeds.
    pub(crate) fn taken_by(text: &[u8]) -> Option<ReadLock> {
        let taking = statements(Scanner::new(text).entering(Entered::Certain))
            .filter_map(|mut rest| Some((ReadLock::read(&mut rest)?, rest.rest)));
        let (lock, rest) = taking.last()?;
        (!lock.may_be_released_by(rest)).then_some(lock)
    }

    /// Whether a text may release this lock, even if a part of it fails. `CALL` and `EXECUTE`
    /// count, because they run statements that the text does not show.
    pub(crate) fn may_be_released_by(self, text: &[u8]) -> bool {
        let (verb, objects): (_, &[&str]) = match self {
            ReadLock::Flush => ("unlock", &TABLES),
            ReadLock::BackupStage => ("backup", &["stage"]),
        };
        [true, false].into_iter().any(|has_escapes| {
            let mut rest = Scanner::with_escapes(text, has_escapes).entering(Entered::All);
            while !rest.rest.is_empty() {
                let mut ahead = rest;
                let word = ahead.word();
                if is_one_of(word, &["call", "execute"])
                    || is_one_of(word, &[verb]) && is_one_of(ahead.word(), objects)
                {
                    return true;
                }
                rest.skip_one();
            }
            false
        })
    }

    /// Reads the first words of a statement, and returns the lock that it takes.
    fn read(statement: &mut Scanner<'_>) -> Option<ReadLock> {
        let first = statement.word();
        if is_one_of(first, &["flush"]) {
            let mut object = statement.word();
            if is_one_of(object, &["local", "no_write_to_binlog"]) {
                object = statement.word();
            }
            let is_global = is_one_of(object, &TABLES) && is_one_of(statement.word(), &["with"]);
            return is_global.then_some(ReadLock::Flush);
        }
        let blocks_commits = is_one_of(first, &["backup"])
            && is_one_of(statement.word(), &["stage"])
            && is_one_of(statement.word(), &["block_commit"]);
        blocks_commits.then_some(ReadLock::BackupStage)
    }
}

#[cfg(test)]
mod tests {
    use super::ReadLock::{self, BackupStage, Flush};

    #[test]
    fn only_locks_that_block_all_commits_count_as_read_locks() {
        let (flush, stage) = (Some(Flush), Some(BackupStage));
        for (text, lock) in [
            ("FLUSH TABLES WITH READ LOCK", flush),
            ("/* dump */ flush table\nwith read lock", flush),
            ("flush local tables with read lock", flush),
            ("flush /*!40101 local */ tables with read lock", flush),
            ("flush no_write_to_binlog table with read lock", flush),
            ("flush tables; flush tables with read lock;", flush),
            ("unlock tables; flush tables with read lock", flush),
            ("/*!40000 FLUSH TABLES WITH READ LOCK */", flush),
            ("backup stage start; backup stage block_commit", stage),
            ("/*!99999 flush tables with read lock */", None),
            ("/*M! flush tables with read lock */", None),
            ("flush tables with read lock; unlock tables", None),
            ("backup stage block_commit; backup stage end", None),
            ("flush tables orders with read lock", None),
            ("select '; flush tables with read lock'", None),
            ("backup stage block_ddl", None),
            ("lock instance for backup", None),
        ] {
            assert_eq!(ReadLock::taken_by(text.as_bytes()), lock, "{text}");
        }
    }

    #[test]
    fn every_form_of_a_release_counts() {
        for (lock, text) in [
            (Flush, "UNLOCK TABLE /* FTWRL */"),
            (Flush, "/*!40000 UNLOCK TABLES */"),
            (Flush, "/*M!100100unlock*/ /*!tables*/"),
            (
                Flush,
                "set statement max_statement_time = 1 for unlock tables",
            ),
            (Flush, "select 'C:\\'; unlock tables"),
            (Flush, "execute immediate @text"),
            (Flush, "call end_backup()"),
            (BackupStage, "backup stage end"),
            (BackupStage, "/*M! backup stage end */"),
        ] {
            assert!(lock.may_be_released_by(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn the_names_and_values_in_a_dumps_queries_release_nothing() {
        for (lock, text) in [
            (
                Flush,
                "SELECT /*!40001 SQL_NO_CACHE */ `call` FROM `unlock tables`",
            ),
            (
                Flush,
                "select */* unlock tables */ from unlock_codes where a = 'unlock tables'",
            ),
            (Flush, "unlock instance"),
            (Flush, "flush logs; begin; commit"),
            (BackupStage, "unlock tables"),
            (BackupStage, "select stage from backup"),
        ] {
            assert!(!lock.may_be_released_by(text.as_bytes()), "{text}");
        }
    }
}
