//! Decides what a session may do after it has lost its tickets through no act of its own.
//!
//! A failed statement does not abort a transaction in these servers, so the client's next writes
//! would commit as those of an ordinary writer. They are refused for as long as the tickets would
//! have lasted.

use lockd_fence::refusal::Refusal;

use super::transaction::Transaction;
use crate::wire::command::{Command, Special};
use crate::wire::messages::Refused;
use crate::wire::statement::Effect;

#[derive(Clone, Debug)]
pub(super) struct Loss {
    cause: Cause,
    span: Span,
    /// Whether the gateway has rolled work back, and must report that as an error before the client
    /// may continue.
    is_unreported: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Refused,
    /// The server rolled the transaction back, as after a deadlock.
    RolledBack,
    /// The gateway released the tickets, for a successor, before the transaction used a table.
    Revoked(Refusal),
    /// The gateway released tickets that had outlasted a commit, and has refused no work since. All
    /// of the client's work is committed, so its `COMMIT` may succeed.
    Outlasted(Refusal),
    /// The gateway rolled the transaction back, and released its tickets.
    Undone(Refusal),
}

/// The work for which the lost tickets were presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// A transaction that the server has not opened yet, or one statement with autocommit.
    Next,
    Open,
}

/// The fate of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Pass,
    Refuse,
    /// The gateway rolls back, which ends the loss, and then forwards the command.
    EndAndPass,
    EndAndRefuse,
    /// The command presents tickets, and this refusal closes the connection.
    Close(Refusal),
}

impl Loss {
    pub(super) fn new(cause: Cause, span: Span) -> Loss {
        Loss {
            is_unreported: matches!(cause, Cause::Undone(_)),
            cause,
            span,
        }
    }

    pub(super) fn is_undone(&self) -> bool {
        matches!(self.cause, Cause::Undone(_))
    }

    /// Whether answers must report an open transaction, without which drivers skip `ROLLBACK`.
    /// Clients recognise a deadlock by the server's status, so that stays as it is.
    pub(super) fn awaits_rollback(&self, transaction: &Transaction) -> bool {
        self.cause != Cause::RolledBack && self.is_of_transaction(transaction)
    }

    pub(super) fn is_of_transaction(&self, transaction: &Transaction) -> bool {
        self.span == Span::Open || transaction.awaits_own_end()
    }

    /// Whether a rollback to a savepoint ends the loss. No savepoint can be set after a refusal, so
    /// each precedes the refused tickets.
    pub(super) fn ends_at_savepoint(&self) -> bool {
        self.cause == Cause::Refused
    }

    /// Records that the server has opened a transaction.
    pub(super) fn begun(&mut self) {
        self.span = Span::Open;
    }

    /// Records that the client has got [`Loss::error`].
    pub(super) fn reported(&mut self) {
        self.is_unreported = false;
        if let Cause::Outlasted(why) = &self.cause {
            self.cause = Cause::Revoked(why.clone());
        }
    }

    /// Returns the error for a refused command.
    pub(super) fn error(&self) -> Refused {
        Refused::Lost(match &self.cause {
            Cause::Revoked(why) | Cause::Outlasted(why) | Cause::Undone(why) => {
                return Refused::Tickets(why.clone());
            }
            Cause::Refused => {
                "its transaction's ticket was refused. Send ROLLBACK, or present a current ticket."
            }
            Cause::RolledBack => {
                "the server has rolled back the transaction that had the ticket. Send ROLLBACK, \
                 and repeat the transaction with its ticket."
            }
        })
    }

    pub(super) fn judge(
        &self,
        command: Command<'_>,
        special: Option<&Special>,
        mut effects: impl Iterator<Item = Effect>,
        transaction: &Transaction,
    ) -> Verdict {
        let pass_if = |passes| {
            if passes {
                Verdict::Pass
            } else {
                Verdict::Refuse
            }
        };
        let Some(first) = effects.next() else {
            return Verdict::Pass;
        };
        let (is_alone, is_rest_inert) = effects.fold((true, true), |(_, inert), it| {
            (false, inert && it.is_inert())
        });
        let (is_harmless, is_reported) = (!command.may_use_table(), !self.is_unreported);
        let switches_on = !transaction.autocommits()
            && matches!(first, Effect::Set { autocommit, .. } if autocommit == Some(true));
        let commits_implicitly = switches_on || matches!(first, Effect::Begin { .. });
        match (special, first) {
            // No ticket can bring back the work that the gateway has rolled back.
            (Some(Special::Present(tickets)), _) if let Cause::Undone(why) = &self.cause => {
                match why {
                    Refusal::Stale { .. } if !tickets.is_empty() => Verdict::Close(why.clone()),
                    _ => Verdict::Refuse,
                }
            }
            (Some(_), _) => pass_if(is_reported),
            (_, Effect::Rollback) if is_rest_inert => Verdict::EndAndPass,
            (_, Effect::Commit) if is_rest_inert && matches!(self.cause, Cause::Outlasted(_)) => {
                Verdict::EndAndPass
            }
            (_, Effect::Commit) => Verdict::EndAndRefuse,
            (_, Effect::Savepoint) if self.cause != Cause::RolledBack => Verdict::Refuse,
            (_, Effect::RollbackTo | Effect::ReleaseSavepoint) => {
                pass_if(is_harmless && matches!(self.cause, Cause::Refused | Cause::RolledBack))
            }
            (_, Effect::UnlockTables) => pass_if(is_alone && transaction.used_at().is_none()),
            (_, Effect::Begin { .. }) if self.span == Span::Next && is_alone => Verdict::Pass,
            _ if switches_on || commits_implicitly && self.span == Span::Open => {
                match is_reported && is_rest_inert {
                    true => Verdict::EndAndPass,
                    false => Verdict::Refuse,
                }
            }
            _ if self.is_of_transaction(transaction) => pass_if(is_harmless),
            _ if !is_harmless => Verdict::EndAndRefuse,
            // With autocommit, even `SELECT 1` would have used the tickets up.
            (_, Effect::Query { .. } | Effect::Write) => Verdict::EndAndPass,
            _ => Verdict::Pass,
        }
    }
}
