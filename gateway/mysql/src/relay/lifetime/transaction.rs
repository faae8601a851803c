//! The state of a session's transaction, and the decision that its tickets have ended.
//!
//! Tickets that end too early let a stale write through, while tickets that end too late only fence
//! more work than necessary. So they end only on the evidence of a complete answer:
//!
//! | the answer's status    | the tickets end if                                                  |
//! |------------------------|---------------------------------------------------------------------|
//! | in a transaction       | unambiguous text has replaced the transaction, as `COMMIT AND CHAIN`|
//! | idle, in autocommit    | a transaction was open, or a statement has used them up             |
//! | idle, after `BEGIN` or | unambiguous text has ended the transaction, or has switched         |
//! | with autocommit off    | autocommit on; never DDL or a procedure                             |
//! | none (an error)        | the server then says that it is idle: see [`Transaction::recovered`]|
//!
//! So tickets *outlast* an implicit commit if the client has a transaction of its own to end. The
//! client's next tickets replace them, because a pool's next borrower may present those.
//!
//! Drivers skip `COMMIT` and `ROLLBACK` while the server reports no transaction, as it does after
//! an implicit commit, and with autocommit off until a table was used. So the gateway reports an
//! open transaction from the presentation until the client ends it.

use super::forecast::{End, Forecast, Level, Outlook, Tables};
use crate::wire::response::{
    AUTOCOMMIT, IN_READ_ONLY_TRANSACTION, IN_TRANSACTION, NO_BACKSLASH_ESCAPES, SETTINGS,
};
use crate::wire::statement::{Effect, Isolation};

#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    stage: Stage,
    tickets: Tickets,
    isolation: Isolation,
    tables: Tables,
    /// The server's latest status flags.
    status: u16,
    /// Whether an error, which carries no status flags, has followed the latest flags.
    is_outdated: bool,
    /// Whether the client has had autocommit off under the current tickets, and has not switched it
    /// on itself. A procedure that does so ends no tickets.
    stays_manual: bool,
    /// Whether the client has sent `BEGIN`, and has not ended that transaction itself. Without
    /// tickets, an implicit commit ends it too, because drivers then skip their `COMMIT`.
    is_explicit: bool,
    /// Whether the current tickets have outlasted a commit, and have no uncommitted work.
    has_outlasted: bool,
}

/// How far the session's transaction has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Outside,
    /// The gateway has answered `BEGIN`, which reaches the server with the next command.
    Deferred,
    /// The server has an open transaction, which has used no table.
    Begun,
    /// The server has an open transaction, which may have read or written a table.
    Used,
    /// A command has failed outside a transaction, and may have opened one.
    Unknown,
}

/// The state of the tickets that a session has presented for one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tickets {
    None,
    Valid,
    /// The transaction has ended, but the fence may still have its tickets. No statement that may
    /// write is forwarded until they are released.
    Expired,
    /// The transaction has ended, and its registration stays for the next one: see
    /// [`keeping`](super::keeping).
    Kept,
}

/// The results of one command, as far as they have arrived.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Results {
    count: usize,
    /// Whether one of the results has reported an open transaction.
    saw_open: bool,
}

/// A command that the server has answered with an error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure {
    forecast: Forecast,
    was_open: bool,
    /// Whether the error is one with which the server may roll back the whole transaction.
    may_roll_back: bool,
}

/// The fate of a transaction after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    Continues,
    Ended,
    /// The server has rolled the transaction back unasked.
    RolledBack,
}

impl Results {
    pub(crate) fn add(&mut self, status: u16) {
        self.count = self.count.saturating_add(1);
        self.saw_open |= status & IN_TRANSACTION != 0;
    }
}

impl Transaction {
    /// Creates the state of a new session. `init_connect` may change the status of its login.
    pub(super) fn new(status: u16) -> Transaction {
        Transaction {
            stage: Stage::Outside,
            tickets: Tickets::None,
            isolation: Isolation::OfSession,
            tables: Tables::Unlocked,
            status,
            is_outdated: true,
            stays_manual: false,
            is_explicit: false,
            has_outlasted: false,
        }
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    pub(super) fn tickets(&self) -> Tickets {
        self.tickets
    }

    pub(crate) fn defers_begin(&self) -> bool {
        self.stage == Stage::Deferred
    }

    pub(crate) fn has_valid_tickets(&self) -> bool {
        self.tickets == Tickets::Valid
    }

    /// Whether a transaction is open, as far as the client is concerned.
    pub(crate) fn is_open(&self) -> bool {
        self.has_begun() || self.is_unreported()
    }

    /// Whether the tickets' transaction has begun, although the server does not report it.
    pub(super) fn is_unreported(&self) -> bool {
        self.has_valid_tickets() && !self.has_begun() && self.awaits_own_end()
    }

    /// Whether the client is after `BEGIN`, even if the server has committed since.
    pub(super) fn is_explicit(&self) -> bool {
        self.is_explicit
    }

    /// Whether the client takes its statements for one transaction, which it has to end itself.
    pub(super) fn awaits_own_end(&self) -> bool {
        self.is_explicit || !self.autocommits()
    }

    /// Whether the tickets have outlasted a commit, and have no uncommitted work.
    pub(super) fn has_outlasted(&self) -> bool {
        self.has_outlasted
    }

    /// Whether a presentation or withdrawal first ends the tickets, as the server has committed.
    pub(super) fn is_replaced(&self, is_withdrawal: bool) -> bool {
        self.has_outlasted || is_withdrawal && self.is_explicit && self.is_unreported()
    }

    /// Whether the server has an open transaction, or will have one after a deferred `BEGIN`.
    pub(super) fn has_begun(&self) -> bool {
        matches!(self.stage, Stage::Deferred | Stage::Begun | Stage::Used)
    }

    /// Whether autocommit is on, as far as the client is concerned.
    pub(super) fn autocommits(&self) -> bool {
        self.status & AUTOCOMMIT != 0 && !self.stays_manual
    }

    pub(crate) fn has_backslash_escapes(&self) -> bool {
        self.status & NO_BACKSLASH_ESCAPES == 0
    }

    pub(crate) fn locks_tables(&self) -> bool {
        self.tables != Tables::Unlocked
    }

    /// Whether the session may hold locks on rows or tables.
    pub(crate) fn is_working(&self) -> bool {
        matches!(self.stage, Stage::Used | Stage::Unknown) || self.locks_tables()
    }

    /// Returns the open transaction's isolation level if it may have read or written a table.
    pub(super) fn used_at(&self) -> Option<Isolation> {
        (self.stage == Stage::Used).then_some(self.isolation)
    }

    /// Whether the status flags may be outdated, so that the gateway has to ask the server for
    /// them.
    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns the status flags for an answer that the gateway gives in the server's place.
    pub(crate) fn status(&self) -> u16 {
        match self.stage {
            Stage::Outside | Stage::Unknown => self.status & SETTINGS,
            Stage::Deferred => self.status & SETTINGS | IN_TRANSACTION,
            Stage::Begun | Stage::Used => {
                self.status & (SETTINGS | IN_READ_ONLY_TRANSACTION) | IN_TRANSACTION
            }
        }
    }

    /// Predicts the effect of a command with these statements.
    pub(super) fn forecast(&self, effects: impl IntoIterator<Item = Effect>) -> Forecast {
        let before = Outlook {
            is_open: self.has_begun(),
            is_used: matches!(self.stage, Stage::Used | Stage::Unknown),
            autocommits: self.autocommits(),
            is_explicit: self.is_explicit,
            has_outlasted: self.has_outlasted,
            isolation: self.isolation,
            tables: self.tables,
        };
        Forecast::new(before, effects)
    }

    pub(super) fn set_tickets(&mut self, tickets: Tickets) {
        self.tickets = tickets;
        self.stays_manual &= self.has_valid_tickets();
        self.has_outlasted &= self.has_valid_tickets();
        self.set_tables(self.tables);
    }

    pub(super) fn defer_begin(&mut self) {
        (self.stage, self.is_explicit) = (Stage::Deferred, true);
    }

    /// Records that the client owes no `COMMIT` or `ROLLBACK` for its `BEGIN`.
    pub(super) fn forget_begin(&mut self) {
        self.is_explicit = false;
    }

    /// Ends tickets that have outlasted a commit.
    pub(super) fn drop_outlasting(&mut self) {
        self.end_if(true);
    }

    /// Records the successful answer to a command, whose last result has this status. Returns
    /// whether a transaction has ended.
    pub(super) fn succeeded(&mut self, forecast: &Forecast, results: Results, status: u16) -> bool {
        let was_manual = !self.autocommits();
        self.note_autocommit(forecast, status);
        let is_open = status & IN_TRANSACTION != 0;
        let autocommits = status & AUTOCOMMIT != 0 && !self.stays_manual;
        let was_open = self.has_begun() || results.saw_open;
        let stated_end = match forecast.is_confirmed_by(results.count) {
            true => forecast.end,
            false => End::None,
        };
        let has_switched_on = was_manual && autocommits;
        let is_own_end = stated_end == End::Explicit || has_switched_on;
        self.is_explicit = if is_open {
            let chains = forecast.ends_with(Effect::Commit) || forecast.ends_with(Effect::Rollback);
            let continues = chains || forecast.end != End::Explicit;
            forecast.after.is_explicit || self.is_explicit && continues
        } else if has_switched_on || was_open && !self.has_valid_tickets() {
            false
        } else if forecast.is_confirmed_by(results.count) {
            forecast.after.is_explicit
        } else {
            self.is_explicit
        };
        let has_committed = if is_open {
            stated_end == End::Explicit
        } else if forecast.leaves_tables_locked() {
            false
        } else if autocommits {
            was_open || forecast.end != End::None || was_manual
        } else {
            was_open || stated_end != End::None || forecast.is_only(Effect::Maintenance)
        };
        // A procedure that commits or handles a deadlock also leaves the session idle, and its
        // client continues as if the transaction were intact.
        let has_ended = has_committed && (is_own_end || autocommits && !self.is_explicit);
        let has_closed = !is_open && (has_committed || was_open);
        self.isolation = match forecast.level {
            Level::Unchanged if has_closed => forecast.after.isolation.or_of_session(),
            Level::Restored if has_closed => Isolation::OfSession,
            _ => forecast.after.isolation,
        };
        self.set_tables(forecast.after.tables);
        self.take_status(status, forecast.after.is_used);
        self.outlast_if(has_committed);
        self.end_if(has_ended)
    }

    /// Records a failed command. An error has no status flags, so this ends no tickets.
    pub(super) fn failed(
        &mut self,
        forecast: Forecast,
        results: Results,
        may_roll_back: bool,
    ) -> Failure {
        let was_open = self.has_begun() || results.saw_open;
        self.is_outdated = true;
        self.is_explicit |= forecast.begins && results.saw_open;
        if forecast.runs {
            self.stage = if was_open {
                Stage::Used
            } else {
                Stage::Unknown
            };
        }
        if results.count > 0 && forecast.after.tables != Tables::Unlocked {
            self.set_tables(forecast.after.tables);
        }
        if forecast.after.isolation != self.isolation {
            self.isolation = Isolation::MayKeepSnapshot;
        } else if forecast.end != End::None || may_roll_back {
            self.isolation = self.isolation.or_of_session();
        }
        Failure {
            forecast,
            was_open,
            may_roll_back,
        }
    }

    /// Records the status that the gateway has requested after a failure.
    ///
    /// After `BEGIN` or with autocommit off, the client believes that its tickets still apply. So
    /// they end only if the client's own `COMMIT` or `ROLLBACK` has failed, or if the gateway will
    /// refuse the next statement.
    pub(super) fn recovered(&mut self, failure: &Failure, status: u16) -> Recovery {
        let Failure {
            forecast,
            was_open,
            may_roll_back,
        } = *failure;
        self.note_autocommit(&forecast, status);
        self.refreshed(status);
        let is_own_end = forecast.is_only(Effect::Commit) || forecast.is_only(Effect::Rollback);
        let had_transaction = was_open || forecast.after.is_open || self.awaits_own_end();
        let has_committed = was_open || self.autocommits() && forecast.end != End::None;
        let recovery = if self.has_begun() {
            Recovery::Continues
        } else if may_roll_back && had_transaction && !is_own_end {
            Recovery::RolledBack
        } else if forecast.leaves_tables_locked() {
            Recovery::Continues
        } else if is_own_end && (was_open || may_roll_back) {
            self.is_explicit = false;
            Recovery::Ended
        } else if has_committed && !self.awaits_own_end() {
            Recovery::Ended
        } else {
            self.outlast_if(has_committed && !is_own_end);
            Recovery::Continues
        };
        if !self.has_begun() && (was_open || recovery != Recovery::Continues) {
            self.isolation = self.isolation.or_of_session();
        }
        self.end_if(recovery != Recovery::Continues);
        recovery
    }

    /// Records the answer to a command of the gateway that uses no table and ends no transaction.
    pub(super) fn refreshed(&mut self, status: u16) {
        self.take_status(status, matches!(self.stage, Stage::Used | Stage::Unknown));
    }

    /// Records the gateway's own `ROLLBACK`, which ends the tickets.
    pub(super) fn abandoned(&mut self, status: u16) {
        (self.isolation, self.is_explicit) = (Isolation::OfSession, false);
        self.take_status(status, false);
        self.end_if(true);
    }

    /// Records that the gateway has replaced the open transaction by an empty one.
    pub(super) fn undone(&mut self, status: u16) {
        self.take_status(status, false);
    }

    /// Forgets the state that the server drops when it resets a session.
    pub(super) fn reset(&mut self) {
        (self.stage, self.tables) = (Stage::Outside, Tables::Unlocked);
        (self.isolation, self.is_explicit) = (Isolation::OfSession, false);
    }

    fn note_autocommit(&mut self, forecast: &Forecast, status: u16) {
        let is_unasked =
            status & AUTOCOMMIT != 0 && !self.autocommits() && !forecast.may_autocommit;
        self.stays_manual = self.has_valid_tickets() && is_unasked;
    }

    fn take_status(&mut self, status: u16, is_used: bool) {
        (self.status, self.is_outdated) = (status, false);
        self.stage = match (status & IN_TRANSACTION != 0, is_used) {
            (true, true) => Stage::Used,
            (true, false) => Stage::Begun,
            (false, _) => Stage::Outside,
        };
        self.has_outlasted &= self.stage != Stage::Used;
    }

    /// Notes that the tickets have outlasted a commit. If a procedure has switched autocommit on,
    /// only these tickets keep that from counting, so no others may replace them.
    fn outlast_if(&mut self, has_committed: bool) {
        self.has_outlasted |= has_committed && self.has_valid_tickets();
        self.has_outlasted &= !self.stays_manual;
    }

    fn set_tables(&mut self, tables: Tables) {
        self.tables = match tables {
            Tables::LockedUnderTickets if !self.has_valid_tickets() => Tables::Locked,
            tables => tables,
        };
    }

    fn end_if(&mut self, has_ended: bool) -> bool {
        if has_ended && self.has_valid_tickets() {
            self.set_tickets(Tickets::Expired);
        }
        has_ended
    }
}

#[cfg(test)]
mod tests;
