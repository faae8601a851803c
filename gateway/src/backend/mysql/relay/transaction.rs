//! Follows a session's transactions, to tell when transaction tickets expire and whether the open
//! transaction may have a snapshot already. No I/O.
//!
//! The status in the server's answers says whether a transaction is open. It does not show that one
//! transaction replaced another (`BEGIN`, `COMMIT AND CHAIN`), so the statements are consulted too.
//!
//! With autocommit off, the server reports a transaction only once a table was used, and drivers
//! skip `COMMIT` and `ROLLBACK` until then. So the gateway reports an open transaction from the
//! presentation on. Before a statement whose effect it cannot predict, it sets a savepoint as a
//! marker. `START TRANSACTION` would forbid `SET TRANSACTION`, and drop savepoints and table locks.

use crate::backend::mysql::wire::response::{AUTOCOMMIT, IN_TRANSACTION};

/// The effect of one statement on the session's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The statement reads no table and is not a transaction by itself: a plain `SET`, a ping.
    Neutral,
    Savepoint,
    ReleaseSavepoint,
    RollbackTo,
    /// The statement switches autocommit on, which commits, or off.
    Autocommit(bool),
    Isolation(Isolation),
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
    /// The statement is a query, which cannot commit an open transaction.
    Query {
        reads_tables: bool,
    },
    /// The statement may write tables, and cannot commit an open transaction.
    Write,
    /// The statement may read, write or commit, as `CALL` does.
    Other,
    /// Like [`Effect::Other`], and the statement may set an isolation level.
    HiddenIsolation,
}

/// The isolation level of the open transaction, or of the next one if none is open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// The transaction uses the session's isolation level, which the gateway can query, or a level
    /// that keeps no snapshot.
    #[default]
    OfSession,
    /// The isolation level lets each statement see the latest commits.
    ReadCommitted,
    /// The isolation level is unknown, or may keep one snapshot for the whole transaction.
    MayKeepSnapshot,
}

impl Isolation {
    /// Returns the level to assume if the server may or may not have gone back to the session's
    /// level. A statement that uses no table, such as `SELECT 1`, does not make it go back.
    fn or_of_session(self) -> Isolation {
        match self {
            Isolation::ReadCommitted => Isolation::OfSession,
            other => other,
        }
    }
}

/// The state of the tickets that a session has presented for one transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tickets {
    #[default]
    None,
    Valid,
    /// The transaction has ended, but the fence may still have its tickets. No statement that may
    /// write is forwarded until they are released.
    Expired,
    /// The transaction has ended, and its registration stays for the next one: see
    /// [`keeping`](super::keeping).
    Kept,
}

/// A task that the gateway performs between the server's answer and the client's next command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Asks the server whether the transaction has survived an error.
    AskStatus,
    /// Keeps or removes the registration of a transaction that has ended.
    Release,
    /// Removes expired or kept tickets for a command that waits, and must be refused if that fails.
    ReleaseOrRefuse,
    /// Sends a deferred `BEGIN` to the server.
    Begin,
    /// Answers the client's `BEGIN`, which reaches the server with the next command.
    DeferBegin,
    /// Answers a repeated presentation in the server's place, with these status flags.
    AnswerRepeated(u16),
    SetMarker,
    CheckMarker,
    /// Gives the registration up for a successor.
    Yield,
    /// Rolls back a transaction that has lost its tickets.
    Abandon,
    SetScope,
}

/// The state of the savepoint that shows whether a command has ended an unreported transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Marker {
    #[default]
    None,
    Set,
    /// The command is over. The check waits until it matters, because it clears the warnings.
    Unchecked,
}

/// The state of a session's transaction between two commands, or as predicted for the end of a
/// command.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    open: bool,
    autocommit: bool,
    /// The open transaction may have read or written a table.
    used: bool,
    isolation: Isolation,
    locks_tables: bool,
}

/// The predicted effect on the transaction of the command in flight.
#[derive(Clone, Copy, Debug, Default)]
struct Command {
    after: State,
    statements: usize,
    /// Whether the command contains a statement that may read a table, or begin or end a
    /// transaction.
    runs: bool,
    /// The command ends a transaction.
    ends: bool,
    /// Whether the command ends a transaction and begins another, so that the server's answer still
    /// reports an open one.
    chains: bool,
    /// The command has written with autocommit off, which opens a transaction for most tables.
    may_have_opened: bool,
    rolls_back_to_savepoint: bool,
    /// The command's last word on the next transaction's isolation level.
    level: Level,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Level {
    #[default]
    Unchanged,
    /// `COMMIT` or `ROLLBACK` has restored the session's level, unless the transaction was chained.
    Restored,
    Set,
}

#[derive(Debug, Default)]
pub(crate) struct Transaction {
    state: State,
    command: Command,
    /// Whether the last error has ended the transaction, unless the server reports an open one.
    may_have_ended: bool,
    /// Whether the last error may have made the server roll back unasked.
    pub(crate) may_be_victim: bool,
    /// Whether a transaction has ended since this flag was last cleared.
    pub(crate) has_ended: bool,
    marker: Marker,
    pub(crate) tickets: Tickets,
    pub(crate) is_mariadb: bool,
}

impl Transaction {
    /// Whether a transaction is open, as far as the client is concerned.
    pub(crate) fn is_open(&self) -> bool {
        self.state.open || self.is_unreported()
    }

    /// Whether the tickets' transaction has begun, although the server does not report it.
    pub(crate) fn is_unreported(&self) -> bool {
        self.tickets == Tickets::Valid && !self.state.open && !self.state.autocommit
    }

    /// Whether the server has an open transaction, or will have one after a deferred `BEGIN`.
    pub(crate) fn has_begun(&self) -> bool {
        self.state.open
    }

    pub(crate) fn autocommits(&self) -> bool {
        self.state.autocommit
    }

    /// Whether the command in flight rolls back to a savepoint.
    pub(crate) fn rolls_back_to_savepoint(&self) -> bool {
        self.command.rolls_back_to_savepoint
    }

    pub(crate) fn locks_tables(&self) -> bool {
        self.state.locks_tables
    }

    /// Returns the open transaction's isolation level if it may have read or written a table.
    pub(crate) fn used_at(&self) -> Option<Isolation> {
        (self.state.open && self.state.used).then_some(self.state.isolation)
    }

    /// Returns the task that must precede a command with these statements.
    pub(crate) fn duty_before(&self, mut effects: impl Iterator<Item = Effect>) -> Option<Duty> {
        let locks_tables = self.state.locks_tables;
        if self.tickets == Tickets::Expired {
            // A query can write through a stored function. Under `LOCK TABLES` it still comes from
            // the holder, and refusing it would refuse all reads of the locked tables.
            let may_write = |effect: Effect| match effect {
                Effect::Query { reads_tables } => reads_tables && !locks_tables,
                Effect::Begin { .. } | Effect::LockTables => false,
                other => !other.is_inert(),
            };
            return effects.any(may_write).then_some(Duty::ReleaseOrRefuse);
        }
        if !self.is_unreported() {
            return None;
        }
        match self.marker {
            Marker::None => effects
                .any(|effect| matches!(effect, Effect::Other | Effect::HiddenIsolation))
                .then_some(Duty::SetMarker),
            Marker::Set => None,
            Marker::Unchecked => match (effects.next(), effects.next()) {
                (Some(Effect::Neutral | Effect::Commit | Effect::Rollback), None) => None,
                _ => Some(Duty::CheckMarker),
            },
        }
    }

    pub(crate) fn marker_set(&mut self) {
        self.marker = Marker::Set;
    }

    pub(crate) fn has_unchecked_marker(&self) -> bool {
        self.marker == Marker::Unchecked && self.is_unreported()
    }

    pub(crate) fn forget_marker(&mut self) {
        self.marker = Marker::None;
    }

    /// Records whether the marker still existed. Returns whether tickets must be released now.
    pub(crate) fn marker_checked(&mut self, was_found: bool) -> bool {
        self.forget_marker();
        if !was_found {
            self.state.isolation = self.state.isolation.or_of_session();
        }
        self.take_status(0, !was_found)
    }

    /// Records the gateway's own `ROLLBACK`. Returns whether tickets must be released now.
    pub(crate) fn rolled_back(&mut self, status: u16) -> bool {
        self.state.isolation = Isolation::OfSession;
        self.take_status(status, true)
    }

    /// Records that the gateway has replaced the open transaction by an empty one.
    pub(crate) fn undone(&mut self) {
        self.state.used = false;
    }

    /// Records that the gateway has sent `START TRANSACTION`.
    pub(crate) fn begun(&mut self) {
        self.state.open = true;
    }

    /// Forgets the transaction, after the server has reset the session.
    pub(crate) fn reset(&mut self) {
        self.state = State {
            autocommit: self.state.autocommit,
            ..State::default()
        };
    }

    /// Notes the statements of a command. Returns `false` if the command must be refused, because
    /// one of its statements would run under transaction tickets that have expired.
    pub(crate) fn send(&mut self, effects: impl IntoIterator<Item = Effect>) -> bool {
        let mut command = Command {
            after: self.state,
            ..Command::default()
        };
        for effect in effects {
            if command.ends && self.tickets == Tickets::Valid && !effect.is_inert() {
                return false;
            }
            command.add(effect);
        }
        self.command = command;
        true
    }

    /// Notes the status after a successful command. Returns whether tickets must be released now.
    pub(crate) fn succeeded(&mut self, status: u16) -> bool {
        let (command, before) = (std::mem::take(&mut self.command), self.state);
        self.state = command.after;
        let is_open = status & IN_TRANSACTION != 0;
        let is_switched_on = !before.autocommit && status & AUTOCOMMIT != 0;
        let ended = match is_open {
            true => command.chains,
            false if self.marker == Marker::Set => command.ends || is_switched_on,
            false => command.ends || before.open || command.after.open || is_switched_on,
        };
        if ended && !is_open {
            self.state.isolation = match command.level {
                Level::Unchanged => self.state.isolation.or_of_session(),
                Level::Restored => Isolation::OfSession,
                Level::Set => self.state.isolation,
            };
        }
        let has_unlocked = before.locks_tables && !self.state.locks_tables;
        self.take_status(status, ended) || has_unlocked && self.tickets == Tickets::Expired
    }

    /// Records a failed command, whose error `may_roll_back` the whole transaction. An error packet
    /// has no status flags. Returns whether the server must be asked for its status: see
    /// [`Transaction::status_after_error`].
    pub(crate) fn failed(&mut self, may_roll_back: bool) -> bool {
        let (command, state) = (std::mem::take(&mut self.command), &mut self.state);
        let has_opened = command.after.open && self.marker != Marker::Set;
        self.may_have_ended = state.open || has_opened || command.ends || may_roll_back;
        let is_own_end = command.statements == 1 && command.level == Level::Restored;
        self.may_be_victim =
            may_roll_back && !is_own_end && (state.open || has_opened || !state.autocommit);
        state.used |= command.runs;
        if command.statements > 1 {
            state.locks_tables |= command.after.locks_tables;
        }
        if command.after.isolation != state.isolation {
            state.isolation = Isolation::MayKeepSnapshot;
        } else if command.ends || may_roll_back {
            state.isolation = state.isolation.or_of_session();
        }
        self.tickets == Tickets::Valid && (command.runs || state.open)
    }

    /// Records the status flags that the gateway requested after an error. Returns whether tickets
    /// must be released now.
    pub(crate) fn status_after_error(&mut self, status: u16) -> bool {
        let ended = self.may_have_ended && status & IN_TRANSACTION == 0;
        if ended {
            self.state.isolation = self.state.isolation.or_of_session();
        }
        self.take_status(status, ended)
    }

    fn take_status(&mut self, status: u16, ended: bool) -> bool {
        let state = &mut self.state;
        state.autocommit = status & AUTOCOMMIT != 0;
        state.open = status & IN_TRANSACTION != 0;
        state.used &= state.open;
        self.has_ended |= ended;
        self.marker = match self.marker {
            Marker::Set | Marker::Unchecked if !ended && !state.open => Marker::Unchecked,
            _ => Marker::None,
        };
        let expires = ended && self.tickets == Tickets::Valid;
        if expires {
            self.tickets = Tickets::Expired;
        }
        // In MySQL, `LOCK TABLES` keeps the fence's tables locked beyond the commit, so a release
        // would wait for this very session.
        expires && (self.is_mariadb || !state.locks_tables)
    }
}

impl Effect {
    /// Whether the statement may write rows, by itself or through a stored function.
    pub(crate) fn may_write(self) -> bool {
        matches!(
            self,
            Effect::Query { reads_tables: true }
                | Effect::Write
                | Effect::Other
                | Effect::HiddenIsolation
        )
    }

    /// Whether the statement neither uses a table nor begins a transaction.
    fn is_inert(self) -> bool {
        matches!(
            self,
            Effect::Neutral
                | Effect::Savepoint
                | Effect::Autocommit(_)
                | Effect::Isolation(_)
                | Effect::UnlockTables
                | Effect::ReleaseSavepoint
                | Effect::RollbackTo
                | Effect::Commit
                | Effect::Rollback
        )
    }
}

impl Command {
    fn add(&mut self, effect: Effect) {
        let state = &mut self.after;
        let is_open = state.open || self.may_have_opened;
        let is_alone = state.autocommit && !state.open;
        if self.ends {
            state.isolation = state.isolation.or_of_session();
        }
        self.statements += 1;
        self.runs |= !effect.is_inert() || matches!(effect, Effect::Commit | Effect::Rollback);
        match effect {
            Effect::Neutral | Effect::Savepoint | Effect::ReleaseSavepoint => {}
            Effect::RollbackTo => self.rolls_back_to_savepoint = true,
            Effect::Autocommit(is_on) => {
                self.ends |= is_on && !state.autocommit;
                state.autocommit = is_on;
            }
            // The open transaction keeps its old isolation level, which the server no longer
            // reports.
            Effect::Isolation(_) if is_open => state.isolation = Isolation::MayKeepSnapshot,
            Effect::Isolation(isolation) => (state.isolation, self.level) = (isolation, Level::Set),
            Effect::Begin { snapshot } => {
                self.ends |= is_open;
                self.chains |= is_open;
                if is_open {
                    state.isolation = state.isolation.or_of_session();
                }
                (state.open, state.used, state.locks_tables) = (true, snapshot, false);
            }
            Effect::LockTables => {
                self.ends |= is_open;
                self.chains |= is_open;
                self.may_have_opened = !state.autocommit;
                state.isolation = state.isolation.or_of_session();
                (state.open, state.used, state.locks_tables) = (false, true, true);
            }
            Effect::UnlockTables => {
                self.ends |= is_open && state.locks_tables;
                state.locks_tables = false;
            }
            Effect::Commit | Effect::Rollback => {
                (self.ends, self.chains, self.level) = (true, true, Level::Restored);
                (state.open, state.used, self.may_have_opened) = (false, false, false);
            }
            Effect::Commits => {
                (self.ends, state.open, state.used) = (true, false, true);
            }
            Effect::Query { reads_tables } => {
                self.ends |= is_alone;
                state.used |= reads_tables;
            }
            Effect::Write => {
                self.ends |= is_alone;
                self.may_have_opened |= !state.autocommit;
                state.used = true;
            }
            Effect::Other | Effect::HiddenIsolation => {
                self.ends |= is_alone;
                state.open |= !state.autocommit;
                state.used = true;
                if effect == Effect::HiddenIsolation {
                    (state.isolation, self.level) = (Isolation::MayKeepSnapshot, Level::Set);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
