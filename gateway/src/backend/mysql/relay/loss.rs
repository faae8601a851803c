//! Decides what a session may do after it has lost its tickets through no act of its own. No I/O.
//!
//! A failed statement does not abort a transaction in these servers, so the client's next writes
//! would commit as those of an ordinary writer. They are refused for as long as the tickets would
//! have lasted.

use super::keeping::Command;
use super::transaction::{Effect, Transaction};
use crate::backend::mysql::wire::command::Special;
use crate::backend::mysql::wire::messages::Refused;
use crate::fence::refusal::Refusal;

#[derive(Debug)]
pub(crate) struct Loss {
    cause: Cause,
    span: Span,
    /// Whether the client has had an error that tells of the loss.
    is_reported: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Refused,
    /// The server rolled the transaction back, as after a deadlock.
    RolledBack,
    /// The gateway released the tickets, for a successor, before the transaction used a table.
    Revoked(Refusal),
    /// The gateway rolled the transaction back, and released its tickets.
    Undone(Refusal),
}

/// The work for which the lost tickets were presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// A transaction that the server has not opened yet, or one statement with autocommit.
    Next,
    Open,
    Connection,
}

/// The fate of a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pass,
    Refuse,
    /// The gateway rolls back, which ends the loss, and then forwards the command.
    EndAndPass,
    EndAndRefuse,
}

impl Loss {
    pub(crate) fn new(cause: Cause, span: Span) -> Loss {
        let is_reported = !matches!(cause, Cause::Undone(_));
        Loss {
            cause,
            span,
            is_reported,
        }
    }

    pub(crate) fn is_of_connection(&self) -> bool {
        self.span == Span::Connection
    }

    /// Whether answers must report an open transaction, without which drivers skip `ROLLBACK`.
    /// Clients recognise a deadlock by the server's status, so that stays as it is.
    pub(crate) fn awaits_rollback(&self, transaction: &Transaction) -> bool {
        self.cause != Cause::RolledBack && self.is_of_transaction(transaction)
    }

    fn is_of_transaction(&self, transaction: &Transaction) -> bool {
        self.span == Span::Open || self.span == Span::Next && !transaction.autocommits()
    }

    /// Whether a rollback to a savepoint ends the loss. No savepoint can be set after a refusal, so
    /// each precedes the refused tickets.
    pub(crate) fn ends_at_savepoint(&self) -> bool {
        self.cause == Cause::Refused && !self.is_of_connection()
    }

    /// Records that the server has opened a transaction.
    pub(crate) fn begun(&mut self) {
        if self.span == Span::Next {
            self.span = Span::Open;
        }
    }

    /// Returns the error for a refused command.
    pub(crate) fn report(&mut self) -> Refused {
        self.is_reported = true;
        Refused::Lost(match (&self.cause, self.span) {
            (Cause::Revoked(why) | Cause::Undone(why), _) => return Refused::Tickets(why.clone()),
            (_, Span::Connection) => {
                "the connection's ticket was refused. Present a current one, or clear it with \
                 SET @fence_ticket = ''."
            }
            (Cause::Refused, _) => {
                "its transaction's ticket was refused. Send ROLLBACK, or present a current ticket."
            }
            (Cause::RolledBack, _) => {
                "the server has rolled back the transaction that had the ticket. Send ROLLBACK, \
                 and repeat the transaction with its ticket."
            }
        })
    }

    pub(crate) fn judge(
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
            // The inspected part of a long query may be blank.
            return pass_if(command.is_whole || command.payload.first() != Some(&0x03));
        };
        let is_alone = effects.next().is_none();
        let is_harmless = !command.may_use_table();
        let switches_on = first == Effect::Autocommit(true) && !transaction.autocommits();
        let commits_implicitly = switches_on || matches!(first, Effect::Begin { .. });
        match (special, first) {
            (Some(Special::ShowForTransaction(_)), _) if self.is_of_connection() => Verdict::Refuse,
            (Some(_), _) => pass_if(self.is_reported),
            (_, Effect::Rollback) if !self.is_of_connection() => Verdict::EndAndPass,
            (_, Effect::Commit) => Verdict::EndAndRefuse,
            (_, Effect::Savepoint) if self.cause != Cause::RolledBack => Verdict::Refuse,
            (_, Effect::RollbackTo | Effect::ReleaseSavepoint) => {
                pass_if(is_harmless && !matches!(self.cause, Cause::Undone(_)))
            }
            (_, Effect::UnlockTables) => pass_if(is_alone && transaction.used_at().is_none()),
            _ if self.is_of_connection() => pass_if(is_harmless && !commits_implicitly),
            (_, Effect::Begin { .. }) if self.span == Span::Next && is_alone => Verdict::Pass,
            _ if switches_on || commits_implicitly && self.span == Span::Open => {
                match self.is_reported {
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
