//! The consequences of complete answers, to the client's commands and to the gateway's.

use super::forecast::Forecast;
use super::loss::{Cause, Loss, Span};
use super::transaction::{Recovery, Results, Stage, Tickets};
use super::{Event, Lifetime, Own, Phase};
use crate::wire::response::IN_TRANSACTION;
use crate::wire::statement::Effect;

/// The errors with which InnoDB may roll back the whole transaction: a changed row, a failed
/// commit, a lock wait timeout, a full lock table, a deadlock.
const ROLLBACKS: [u16; 5] = [1020, 1180, 1205, 1206, 1213];

/// The error with which MariaDB answers a statement whose connection is killed.
const CONNECTION_KILLED: u16 = 1927;

impl Lifetime {
    pub(super) fn command_succeeded(
        &mut self,
        forecast: &Forecast,
        results: Results,
        status: Option<u16>,
        held: Option<Vec<u8>>,
    ) {
        self.is_ending_loss = false;
        let (had_tickets, had_locks) = (
            self.transaction.has_valid_tickets(),
            self.transaction.locks_tables(),
        );
        if let Some(status) = status {
            let has_ended = self.transaction.succeeded(forecast, results, status);
            // Tickets for one transaction are counted when they are presented.
            if has_ended
                && self.transaction.tickets() == Tickets::None
                && self.registration.has_login()
            {
                self.report(Event::Fenced);
            }
            if forecast.ends_with(Effect::RollbackTo) {
                self.loss.take_if(|loss| loss.ends_at_savepoint());
            }
            if let Some(loss) = self.loss.as_mut().filter(|_| status & IN_TRANSACTION != 0) {
                loss.begun();
            }
        }
        if let Some(answer) = held {
            self.held_succeeded(answer);
        } else if had_tickets || had_locks && !self.transaction.locks_tables() {
            self.release_if_expired();
        }
    }

    pub(super) fn command_failed(&mut self, forecast: Forecast, results: Results, code: u16) {
        if self.transaction.stage() == Stage::Deferred {
            // The gateway has already confirmed the `BEGIN`, so the client would wrongly assume
            // that its next statements run in a transaction.
            self.enter(Phase::Broken("the server refused START TRANSACTION".into()));
            return;
        }
        if self.is_ending_loss {
            return self.close_unended();
        }
        if code == CONNECTION_KILLED {
            self.report(Event::Killed);
        }
        let may_roll_back = ROLLBACKS.contains(&code);
        let failure = self.transaction.failed(forecast, results, may_roll_back);
        self.held_failed();
        if self.transaction.has_valid_tickets() && (forecast.runs || self.transaction.has_begun()) {
            self.send(Own::Recover(Box::new(failure)));
        }
    }

    /// Closes the connection if its transaction has lost its ticket, and the client's attempt to
    /// end that transaction, such as a `ROLLBACK`, has failed. The client assumes that the
    /// transaction continues, but its next writes would run without a ticket.
    pub(super) fn close_unended(&mut self) {
        let reason = "a transaction has lost its ticket, and the statement that ends it has failed";
        self.enter(Phase::Dismissed(reason.into()));
    }

    /// Takes a complete answer: its status flags or its error's code, and its value.
    pub(super) fn own_answered(
        &mut self,
        own: Own,
        outcome: Result<Option<u16>, u16>,
        value: &[u8],
    ) {
        match (own, outcome.ok().flatten()) {
            (Own::AskIsolation, _) => self.isolation_known(value.starts_with(b"READ-")),
            (own, None) => {
                let command = own.sql().unwrap_or("ping");
                self.enter(Phase::Broken(format!(
                    "the server refused the gateway's `{command}`"
                )));
            }
            (Own::Begin | Own::Refresh, Some(status)) => self.transaction.refreshed(status),
            (Own::Recover(failure), Some(status)) => {
                let recovery = self.transaction.recovered(&failure, status);
                match recovery {
                    Recovery::RolledBack if self.counted.is_empty() => {
                        self.transaction.forget_begin()
                    }
                    Recovery::RolledBack => {
                        self.loss = Some(Loss::new(Cause::RolledBack, Span::Open))
                    }
                    Recovery::Continues | Recovery::Ended => {}
                }
                self.release_if_expired();
            }
            (Own::Undo, Some(status)) => {
                self.transaction.undone(status);
                self.give_up();
            }
            (Own::Abandon, Some(status)) => {
                let ended = self.loss.take();
                self.is_ending_loss = self.objection.is_none()
                    && ended.is_some_and(|loss| loss.is_of_transaction(&self.transaction));
                self.transaction.abandoned(status);
                if self.transaction.tickets() == Tickets::Expired && self.may_release() {
                    self.release();
                }
            }
            (Own::SetScope, _) => {}
            (Own::Disown(is_set), _) => self.ownership.is_variable_set = is_set,
        }
    }
}
