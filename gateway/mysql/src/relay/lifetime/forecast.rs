//! Predicts from a command's statements what it will do to the session's transaction.
//!
//! `transaction` trusts a forecast only for the facts that the server's status cannot show.

use crate::wire::statement::{Effect, Isolation};

/// The session's transaction before a command, or as predicted for its end.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outlook {
    pub(super) is_open: bool,
    /// Whether the transaction may have read or written a table.
    pub(super) is_used: bool,
    pub(super) autocommits: bool,
    /// Whether the client has sent `BEGIN`, and has not ended that transaction itself.
    pub(super) is_explicit: bool,
    /// Whether the server has committed implicitly since the tickets were presented.
    pub(super) has_outlasted: bool,
    pub(super) isolation: Isolation,
    pub(super) tables: Tables,
}

impl Outlook {
    /// Returns the end that an implicit commit causes.
    fn implicit_commit(&self) -> End {
        match self.is_explicit || !self.autocommits {
            true => End::Outlasted,
            false => End::Implied,
        }
    }
}

/// The session's state with regard to `LOCK TABLES`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Tables {
    #[default]
    Unlocked,
    Locked,
    /// The tables were locked under the current tickets. `LOCK TABLES` commits, but its purpose is
    /// the work that follows. So autocommit does not end the tickets until `UNLOCK TABLES`.
    LockedUnderTickets,
}

/// The way in which a command ends a transaction, from the weakest evidence to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    #[default]
    None,
    /// The server commits after `BEGIN` or with autocommit off, which ends no tickets.
    Outlasted,
    /// Autocommit ends the transaction, or DDL or `UNLOCK TABLES` does.
    Implied,
    /// `COMMIT`, `ROLLBACK`, or `BEGIN` inside a transaction. Another transaction may be open
    /// afterwards.
    Explicit,
}

/// The command's last change to the next transaction's isolation level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Level {
    #[default]
    Unchanged,
    /// `COMMIT` or `ROLLBACK` has restored the session's level, unless the transaction was chained.
    Restored,
    Set,
}

/// The predicted effect of one command.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Forecast {
    pub(super) after: Outlook,
    pub(super) end: End,
    pub(super) level: Level,
    /// Whether a statement may use a table, or begin or end a transaction.
    pub(super) runs: bool,
    /// Whether a statement that may use a table or begin a transaction follows the tickets' end.
    pub(super) continues_after_end: bool,
    /// Whether the command's own text may switch autocommit on.
    pub(super) may_autocommit: bool,
    /// Whether a statement is `BEGIN`.
    pub(super) begins: bool,
    /// The last statement that was read.
    last: Option<Effect>,
    statements: usize,
    has_unread_text: bool,
}

impl Forecast {
    pub(super) fn new(before: Outlook, effects: impl IntoIterator<Item = Effect>) -> Forecast {
        let mut forecast = Forecast {
            after: before,
            ..Forecast::default()
        };
        effects.into_iter().for_each(|effect| forecast.add(effect));
        forecast
    }

    /// Whether an answer with this many results shows that the server ran the statements that were
    /// read, and no others. Each statement has at least one result.
    pub(super) fn is_confirmed_by(&self, results: usize) -> bool {
        results == self.statements || results > self.statements && !self.has_unread_text
    }

    /// Whether the command is this one statement.
    pub(super) fn is_only(&self, effect: Effect) -> bool {
        self.statements == 1 && self.last == Some(effect) && !self.has_unread_text
    }

    /// Whether the tickets must outlast the command, although its `LOCK TABLES` may have committed.
    pub(super) fn leaves_tables_locked(&self) -> bool {
        self.after.tables == Tables::LockedUnderTickets && self.end == End::None
    }

    /// Whether the command ends with this statement.
    pub(super) fn ends_with(&self, effect: Effect) -> bool {
        self.last == Some(effect)
    }

    fn add(&mut self, effect: Effect) {
        let has_ended = self.end != End::None;
        if let Effect::Unread(_) = effect {
            self.has_unread_text = true;
        } else {
            self.continues_after_end |= self.end > End::Outlasted && !effect.is_inert();
            (self.statements, self.last) = (self.statements + 1, Some(effect));
        }
        if has_ended {
            self.after.isolation = self.after.isolation.or_of_session();
        }
        self.runs |= !effect.is_inert() || matches!(effect, Effect::Commit | Effect::Rollback);
        self.end = self.end.max(self.apply(effect));
        self.after.has_outlasted |= self.end == End::Outlasted;
        self.may_autocommit |= effect.may_switch_autocommit_on();
        self.begins |= matches!(effect, Effect::Begin { .. });
    }

    /// Updates the outlook for one statement, and returns how that ends the transaction.
    fn apply(&mut self, effect: Effect) -> End {
        let state = &mut self.after;
        let (before, end_if) = (*state, |ends, end| if ends { end } else { End::None });
        let autocommit_ends = |state: &Outlook| {
            let is_alone = state.autocommits && !state.is_open;
            end_if(
                is_alone && state.tables != Tables::LockedUnderTickets,
                state.implicit_commit(),
            )
        };
        match effect {
            Effect::Neutral | Effect::Savepoint | Effect::ReleaseSavepoint | Effect::RollbackTo => {
                End::None
            }
            Effect::Set {
                autocommit,
                isolation,
                reads_tables,
            } => {
                match isolation {
                    // The open transaction keeps its earlier level, but a query would now return
                    // the new one. So assume the worst.
                    Some(_) if state.is_open => state.isolation = Isolation::MayKeepSnapshot,
                    Some(isolation) => (state.isolation, self.level) = (isolation, Level::Set),
                    None => {}
                }
                state.is_used |= reads_tables;
                state.autocommits = autocommit.unwrap_or(state.autocommits);
                match state.autocommits && !before.autocommits {
                    true => {
                        state.is_explicit = false;
                        End::Implied
                    }
                    // A `SET` of the isolation level prepares the next statement, and so must not
                    // use up the tickets.
                    false if reads_tables && isolation.is_none() => autocommit_ends(state),
                    false => End::None,
                }
            }
            Effect::Begin { snapshot } => {
                if state.is_open {
                    state.isolation = state.isolation.or_of_session();
                }
                (state.is_open, state.is_used, state.tables) = (true, snapshot, Tables::Unlocked);
                state.is_explicit = true;
                let ends = before.is_open || before.is_explicit && before.has_outlasted;
                end_if(ends, End::Explicit)
            }
            Effect::LockTables => {
                state.isolation = state.isolation.or_of_session();
                (state.is_open, state.is_used) = (!state.autocommits, true);
                state.tables = Tables::LockedUnderTickets;
                End::None
            }
            Effect::UnlockTables => {
                state.tables = Tables::Unlocked;
                let commits = state.is_open && before.tables != Tables::Unlocked;
                let was_deferred = before.tables == Tables::LockedUnderTickets;
                let ends = commits || was_deferred && state.autocommits;
                end_if(ends, before.implicit_commit())
            }
            Effect::Commit | Effect::Rollback => {
                (state.is_open, state.is_used, self.level) = (false, false, Level::Restored);
                state.is_explicit = false;
                End::Explicit
            }
            Effect::Commits => {
                (state.is_open, state.is_used) = (false, true);
                before.implicit_commit()
            }
            Effect::Query { reads_tables } => {
                state.is_used |= reads_tables;
                autocommit_ends(&before)
            }
            Effect::Write | Effect::Maintenance => {
                state.is_open |= !state.autocommits;
                state.is_used = true;
                autocommit_ends(&before)
            }
            Effect::Other(mentions) | Effect::Unread(mentions) => {
                state.is_open |= !state.autocommits;
                state.is_used = true;
                if mentions.isolation {
                    (state.isolation, self.level) = (Isolation::MayKeepSnapshot, Level::Set);
                }
                autocommit_ends(&before)
            }
        }
    }
}
