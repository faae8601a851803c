//! Keeps or releases a session's registration when its transaction has ended, or a successor waits.
//!
//! A release lets the successor in. So it happens only when the server has answered all work under
//! the registration completely, and has committed it or rolled it back.

use lockd_fence::refusal::Refusal;

use super::loss::Cause;
use super::transaction::{Stage, Tickets};
use super::{Event, Lifetime, Output, Own, Phase, Request};
use crate::wire::messages::Refused;

impl Lifetime {
    /// Takes the next step towards giving the registration up for a successor.
    pub(super) fn yield_to_successor(&mut self, reason: Refusal) {
        let is_of_login = match &reason {
            Refusal::Stale { lock, .. } => self.registration.login.contains(lock),
            _ => self.registration.has_login(),
        };
        if is_of_login {
            return self.end_login(reason);
        }
        if self.transaction.locks_tables() {
            self.report(Event::Ended(reason.clone()));
            self.enter(Phase::Dismissed(reason.to_string()));
            return;
        }
        match self.transaction.tickets() {
            Tickets::Kept | Tickets::Expired => {
                if matches!(reason, Refusal::Stale { .. }) {
                    self.report(Event::Contended);
                }
                self.release();
            }
            Tickets::Valid if self.transaction.is_outdated() => self.send(Own::Refresh),
            Tickets::Valid => self.revoke(reason),
            // Only a login binds a connection that has no tickets for a transaction.
            Tickets::None => self.end_login(reason),
        }
    }

    /// Ends the server connection of an idle login whose locks are lost.
    pub(super) fn end_login(&mut self, reason: Refusal) {
        if self.transaction.locks_tables() {
            self.report(Event::Ended(reason.clone()));
        } else if self.transaction.stage() == Stage::Used {
            self.report(Event::RolledBack(reason.clone()));
        } else {
            self.report(Event::Disconnected(reason.clone()));
        }
        self.transaction.set_tickets(Tickets::None);
        self.transaction.reset();
        self.objection = None;
        if let Refusal::Stale { .. } = reason {
            self.outputs.push_back(Output::Quit);
            self.enter(Phase::Superseded(reason));
        } else {
            self.enter(Phase::Dismissed(reason.to_string()));
        }
    }

    /// Asks the fence to drop revoked tickets. Those of the login stay in force.
    pub(super) fn give_up(&mut self) {
        self.ask(match self.registration.has_login() {
            true => Request::Restore,
            false => Request::Unbind,
        });
    }

    /// Rolls back any work under the registration, releases it, and records the loss.
    fn revoke(&mut self, reason: Refusal) {
        self.counted.revoke(reason.clone());
        let cause = match self.transaction.stage() {
            Stage::Used => {
                self.report(Event::RolledBack(reason.clone()));
                Cause::Undone(reason)
            }
            _ if self.transaction.has_outlasted() && self.loss.is_none() => {
                Cause::Outlasted(reason)
            }
            _ => Cause::Revoked(reason),
        };
        self.loss.take_if(|loss| !loss.is_undone());
        self.lose(cause);
        // Roll back even if the statements' text suggests that no table was used.
        match self.transaction.has_begun() {
            true => self.send(Own::Undo),
            false => self.give_up(),
        }
    }

    /// Keeps the registration of expired tickets if the session holds no locks, or releases it.
    pub(super) fn release_if_expired(&mut self) {
        if self.transaction.tickets() != Tickets::Expired || !self.may_release() {
            return;
        }
        let request = self.keeping.tickets_expired(&self.registration.carried);
        let may_keep = !self.transaction.is_working() && !self.registration.has_login();
        match request.filter(|_| may_keep) {
            Some(request) => self.ask(request),
            None => self.release(),
        }
    }

    /// In MySQL, `LOCK TABLES` keeps the fence's tables locked beyond the commit, so a release
    /// would wait for this very session.
    pub(super) fn may_release(&self) -> bool {
        self.is_mariadb || !self.transaction.locks_tables()
    }

    /// Releases expired or kept tickets for a waiting command, which is refused if that fails.
    pub(super) fn release_for_command(&mut self) {
        self.objection = Some(match self.transaction.locks_tables() {
            true => Refused::UnderTableLocks,
            false => Refused::NotReleased,
        });
        self.release();
    }

    /// Replaces expired or kept tickets by those of the login, if there are any.
    pub(super) fn release(&mut self) {
        let may_unbind = self.registration.is_bound() && !self.transaction.locks_tables();
        self.ask(match !self.registration.has_login() && may_unbind {
            true => Request::Unbind,
            false => Request::Restore,
        });
    }

    pub(super) fn kept(&mut self, is_kept: bool) {
        match is_kept {
            true => self.transaction.set_tickets(Tickets::Kept),
            false => self.release(),
        }
    }

    /// Takes the outcome of [`Request::Unbind`]. If the fence cannot be changed, as during a
    /// backup, the session continues without tickets while the release is retried.
    pub(super) fn unbound(&mut self, is_released: bool) {
        self.ownership.is_given_up |= !is_released;
        if !self.transaction.has_valid_tickets() {
            self.released();
        }
    }

    /// Takes the outcome of [`Request::Restore`]. If the earlier tickets could not be released,
    /// their state stays, and the next command that may write tries again.
    pub(super) fn restored(&mut self, outcome: Result<(), Refusal>) {
        match outcome {
            // Revoked tickets last until the client ends their transaction.
            _ if self.transaction.has_valid_tickets() => {}
            Ok(()) => self.released(),
            Err(refusal) => self.report(Event::Refused(refusal)),
        }
    }

    fn released(&mut self) {
        self.transaction.set_tickets(Tickets::None);
        self.objection
            .take_if(|why| matches!(why, Refused::UnderTableLocks | Refused::NotReleased));
    }
}
