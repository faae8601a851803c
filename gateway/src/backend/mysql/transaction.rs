//! Follows a session's transactions, to tell when transaction tickets expire and whether the open
//! transaction may have a snapshot already. No I/O.
//!
//! The status in the server's answers says whether a transaction is open. It does not show that one
//! transaction replaced another (`BEGIN`, `COMMIT AND CHAIN`), so the statements are consulted too.

use super::response::{AUTOCOMMIT, IN_TRANSACTION};

/// The effect of one statement on the session's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The statement reads no table and is not a transaction by itself: a plain `SET`, a savepoint,
    /// a ping.
    Neutral,
    Isolation(Isolation),
    /// The statement commits the open transaction, if there is one, and begins another.
    Begin {
        snapshot: bool,
    },
    /// The statement ends the transaction: `COMMIT` or `ROLLBACK`.
    End,
    /// The statement commits the transaction implicitly, as most DDL does.
    Commits,
    /// The statement is a query, which cannot commit an open transaction.
    Query {
        reads_tables: bool,
    },
    Other,
}

/// The isolation level of the open transaction, or of the next one if none is open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Isolation {
    /// The transaction uses the session's isolation level, which the gateway can query.
    #[default]
    OfSession,
    /// The isolation level lets each statement see the latest commits.
    ReadCommitted,
    /// The isolation level is unknown, or may keep one snapshot for the whole transaction.
    MayKeepSnapshot,
}

/// The state of a session's transaction between two commands, or as predicted for the end of a
/// command.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    open: bool,
    /// The open transaction may have read or written a table.
    used: bool,
    isolation: Isolation,
}

/// The predicted effect on the transaction of the command in flight.
#[derive(Clone, Copy, Debug, Default)]
struct Command {
    after: State,
    /// Whether the command contains a statement that may read a table, or begin or end a
    /// transaction.
    runs: bool,
    /// The command ends a transaction.
    ends: bool,
    /// Whether the command ends a transaction and begins another, so that the server's answer still
    /// reports an open one.
    chains: bool,
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    state: State,
    command: Command,
    autocommit: bool,
    /// Whether tickets for one transaction have been presented and have not expired.
    has_tickets: bool,
}

impl Transaction {
    pub(super) fn is_open(&self) -> bool {
        self.state.open
    }

    /// Returns the open transaction's isolation level if it may have read or written a table.
    pub(super) fn used_at(&self) -> Option<Isolation> {
        (self.state.open && self.state.used).then_some(self.state.isolation)
    }

    pub(super) fn set_has_tickets(&mut self, has_tickets: bool) {
        self.has_tickets = has_tickets;
    }

    /// Notes the statements of a command. Returns `false` if the command must be refused, because
    /// one of its statements would run under transaction tickets that have expired.
    pub(super) fn send(&mut self, effects: impl IntoIterator<Item = Effect>) -> bool {
        let mut command = Command {
            after: self.state,
            ..Command::default()
        };
        for effect in effects {
            if command.ends && self.has_tickets && effect != Effect::Neutral {
                return false;
            }
            command.add(effect, self.autocommit);
        }
        self.command = command;
        true
    }

    /// Notes the status after a successful command. Returns whether the tickets have expired.
    pub(super) fn succeeded(&mut self, status: u16) -> bool {
        let command = std::mem::take(&mut self.command);
        let was_open = self.state.open || command.after.open;
        self.state = command.after;
        let ended = match status & IN_TRANSACTION != 0 {
            true => command.chains,
            false => command.ends || was_open,
        };
        self.take_status(status, ended)
    }

    /// Records a failed command. An error packet has no status flags, and the transaction may have
    /// been rolled back. Returns whether the server must be asked for its status: see
    /// [`Transaction::status_after_error`].
    pub(super) fn failed(&mut self) -> bool {
        let command = std::mem::take(&mut self.command);
        self.state.used |= command.runs;
        if command.after.isolation != self.state.isolation {
            self.state.isolation = Isolation::MayKeepSnapshot;
        }
        self.has_tickets && (command.runs || self.state.open)
    }

    /// Records the status flags that the gateway requested after an error. Returns whether the
    /// transaction's tickets have expired.
    pub(super) fn status_after_error(&mut self, status: u16) -> bool {
        self.take_status(status, status & IN_TRANSACTION == 0)
    }

    fn take_status(&mut self, status: u16, ended: bool) -> bool {
        self.autocommit = status & AUTOCOMMIT != 0;
        self.state.open = status & IN_TRANSACTION != 0;
        self.state.used &= self.state.open;
        if ended && !self.state.open {
            self.state.isolation = Isolation::OfSession;
        }
        let expired = ended && self.has_tickets;
        self.has_tickets &= !expired;
        expired
    }
}

impl Command {
    fn add(&mut self, effect: Effect, autocommit: bool) {
        let state = &mut self.after;
        self.runs |= !matches!(effect, Effect::Neutral | Effect::Isolation(_));
        match effect {
            Effect::Neutral => {}
            // The open transaction keeps its old isolation level, which the server no longer
            // reports.
            Effect::Isolation(_) if state.open => state.isolation = Isolation::MayKeepSnapshot,
            Effect::Isolation(isolation) => state.isolation = isolation,
            Effect::Begin { snapshot } => {
                self.ends |= state.open;
                self.chains |= state.open;
                if state.open && state.isolation != Isolation::OfSession {
                    state.isolation = Isolation::MayKeepSnapshot;
                }
                (state.open, state.used) = (true, snapshot);
            }
            Effect::End => {
                (self.ends, self.chains) = (true, true);
                (state.open, state.used) = (false, false);
            }
            Effect::Commits => (self.ends, state.open, state.used) = (true, false, true),
            Effect::Query { reads_tables } => {
                self.ends |= autocommit && !state.open;
                state.used |= reads_tables;
            }
            Effect::Other => {
                self.ends |= autocommit && !state.open;
                state.open |= !autocommit;
                state.used = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::statement::effects;
    use super::*;

    const IDLE: u16 = AUTOCOMMIT;
    const OPEN: u16 = AUTOCOMMIT | IN_TRANSACTION;
    const MANUAL_IDLE: u16 = 0;
    const MANUAL_OPEN: u16 = IN_TRANSACTION;

    fn run(transaction: &mut Transaction, (text, status): (&str, u16)) -> bool {
        assert!(transaction.send(effects(text.as_bytes())), "{text}");
        transaction.succeeded(status)
    }

    fn with_tickets(status: u16) -> Transaction {
        let mut transaction = Transaction::default();
        run(&mut transaction, ("set @a = 1", status));
        transaction.set_has_tickets(true);
        transaction
    }

    #[test]
    fn tickets_expire_with_the_last_step_only() {
        let cases: [(u16, &[(&str, u16)]); 10] = [
            (
                IDLE,
                &[("set names utf8mb4", IDLE), ("delete from t", IDLE)],
            ),
            (IDLE, &[("select @a", IDLE), ("select 1", IDLE)]),
            (IDLE, &[("begin", OPEN), ("do 1", OPEN), ("commit", IDLE)]),
            (IDLE, &[("call begins()", OPEN), ("rollback", IDLE)]),
            (OPEN, &[("rollback work to a", OPEN), ("begin", OPEN)]),
            (OPEN, &[("commit and chain", OPEN)]),
            (
                OPEN,
                &[("create temporary table t", OPEN), ("drop table t", IDLE)],
            ),
            (MANUAL_OPEN, &[("set autocommit = 1", IDLE)]),
            (
                MANUAL_IDLE,
                &[("select now()", MANUAL_IDLE), ("rollback", MANUAL_IDLE)],
            ),
            (
                MANUAL_IDLE,
                &[("begin", MANUAL_OPEN), ("call commits()", MANUAL_IDLE)],
            ),
        ];
        for (status, steps) in cases {
            let mut transaction = with_tickets(status);
            for (at, step) in steps.iter().enumerate() {
                assert_eq!(
                    run(&mut transaction, *step),
                    at + 1 == steps.len(),
                    "{steps:?}"
                );
            }
        }
    }

    #[test]
    fn no_statement_may_follow_the_end_in_one_command() {
        for (status, text, allowed) in [
            (OPEN, "commit; delete from t", false),
            (OPEN, "alter table t add a int; delete from t", false),
            (IDLE, "delete from t; delete from u", false),
            (IDLE, "begin; delete from t; delete from u; commit;", true),
            (OPEN, "commit; set autocommit = 1", true),
            (IDLE, "create procedure p() begin do 1; do 2; end", true),
        ] {
            let sent = with_tickets(status).send(effects(text.as_bytes()));
            assert_eq!(sent, allowed, "{text}");
            assert!(Transaction::default().send(effects(text.as_bytes())));
        }
    }

    #[test]
    fn an_error_expires_tickets_only_if_it_rolled_back() {
        for (status, expired) in [(OPEN, false), (IDLE, true)] {
            let mut transaction = with_tickets(OPEN);
            transaction.send([Effect::Other]);
            assert!(transaction.failed());
            assert_eq!(transaction.status_after_error(status), expired);
        }
    }

    #[test]
    fn a_possible_snapshot_is_reported_with_its_level() {
        let read = ("select v from t", OPEN);
        let next_only = ("set transaction isolation level read committed", IDLE);
        let too_late = (
            "set session transaction isolation level read committed",
            OPEN,
        );
        let begin = ("begin", OPEN);
        let snapshot = (
            "start transaction /*!40100 with consistent snapshot */",
            OPEN,
        );
        let cases: [(&[_], Option<Isolation>); 7] = [
            (&[begin, ("savepoint a", OPEN), ("select 1", OPEN)], None),
            (&[begin, read, ("commit and chain", OPEN)], None),
            (&[snapshot], Some(Isolation::OfSession)),
            (
                &[begin, ("set @a = (select v from t)", OPEN)],
                Some(Isolation::OfSession),
            ),
            (&[next_only, begin, read], Some(Isolation::ReadCommitted)),
            (
                &[next_only, begin, ("commit", IDLE), begin, read],
                Some(Isolation::OfSession),
            ),
            (&[begin, read, too_late], Some(Isolation::MayKeepSnapshot)),
        ];
        for (steps, expected) in cases {
            let mut transaction = Transaction::default();
            for step in steps {
                run(&mut transaction, *step);
            }
            assert_eq!(transaction.used_at(), expected, "{steps:?}");
        }
    }
}
