//! Decides what a session may do while it keeps the registration of its last transaction. No I/O.
//!
//! An admission and a release are a synced commit each, so the registration stays for the next
//! transaction. The fence would accept any write under it. So until tickets are presented again,
//! only commands that certainly use no table are forwarded; all others wait for a release.
//!
//! Presenting the same tickets again shares one round trip with `BEGIN`: the gateway answers that,
//! and later sends it in place of the `SET`, whose variable has that value already. The server
//! never has two commands in flight. Without such a `BEGIN`, the server gets nothing: a wrapped
//! pool repeats its tickets between statements, and the `SET` would reset `ROW_COUNT()`.

use super::transaction::{Duty, Tickets, Transaction};
use crate::backend::mysql::wire::command::{Special, is_plain_begin, uses_no_table};
use crate::backend::mysql::wire::response::{
    Dialect, IN_READ_ONLY_TRANSACTION, IN_TRANSACTION, SETTINGS,
};

/// The inspected part of a client's command.
#[derive(Clone, Copy)]
pub(crate) struct Command<'a> {
    pub(crate) payload: &'a [u8],
    pub(crate) is_whole: bool,
    pub(crate) dialect: Dialect,
}

#[derive(Debug, Default)]
pub(crate) struct Keeping {
    /// The tickets of the session's last transaction that had any.
    last_tickets: String,
    /// Whether the session has used tables since its last tickets expired; `None` before that.
    did_other_work: Option<bool>,
    /// Whether the client has an answer to a `BEGIN` that the server has not executed yet.
    pub(crate) is_begin_deferred: bool,
    /// The command that last set the ticket variable, if it did nothing else.
    presentation: Option<Vec<u8>>,
    /// The server's latest status flags.
    status: u16,
    /// Whether an error, which carries no status flags, has followed the latest flags.
    pub(crate) is_status_outdated: bool,
}

impl Keeping {
    /// Records the end of a transaction, and returns whether its tickets are worth keeping. If a
    /// session alternates fenced and other work, keeping would only make that work wait for the
    /// release. If its locks are contended, successors in other gateways would wait for a poll.
    pub(crate) fn tickets_expired(&mut self, tickets: &str, is_contended: bool) -> bool {
        let is_repeated = self.last_tickets == tickets;
        tickets.clone_into(&mut self.last_tickets);
        self.did_other_work.replace(false) != Some(true) && (is_repeated || !is_contended)
    }

    /// Returns the task that must precede a command.
    pub(crate) fn duty_before(
        &self,
        command: Command<'_>,
        transaction: &Transaction,
    ) -> Option<Duty> {
        match transaction.tickets {
            Tickets::Kept if command.may_use_table() => Some(Duty::ReleaseOrRefuse),
            _ if self.is_begin_deferred => (!self.is_repeated(command)).then_some(Duty::Begin),
            _ if transaction.has_begun() => None,
            Tickets::Kept => {
                is_plain_begin(command.payload, command.dialect).then_some(Duty::DeferBegin)
            }
            _ => None,
        }
    }

    /// Returns the duty to answer a `SET` of repeated tickets in the gateway, or `None` if the
    /// command must go to the server.
    pub(crate) fn duty_instead(
        &self,
        command: Command<'_>,
        transaction: &Transaction,
    ) -> Option<Duty> {
        let status = match transaction.has_begun() {
            true => self.status & (SETTINGS | IN_READ_ONLY_TRANSACTION) | IN_TRANSACTION,
            false => self.status & SETTINGS,
        };
        let needs_server = self.is_begin_deferred || self.is_status_outdated;
        (!needs_server && self.is_repeated(command)).then_some(Duty::AnswerRepeated(status))
    }

    /// Notes a forwarded command. Returns whether it presents tickets that can be admitted while
    /// the server answers it.
    pub(crate) fn sent(
        &mut self,
        command: Command<'_>,
        special: Option<&Special>,
        transaction: &Transaction,
    ) -> bool {
        if self.did_other_work == Some(false) && transaction.tickets != Tickets::Valid {
            self.did_other_work = Some(command.may_use_table());
        }
        let Some(special) = special else {
            return false;
        };
        let is_alone = matches!(special, Special::ShowForTransaction(_))
            && !command.payload.contains(&b',')
            && !command.may_use_table();
        self.presentation = is_alone.then(|| command.payload.to_vec());
        is_alone && transaction.tickets == Tickets::Kept && transaction.used_at().is_none()
    }

    /// Notes the status after a successful command.
    pub(crate) fn succeeded(&mut self, status: u16) {
        (self.status, self.is_status_outdated) = (status, false);
    }

    /// Notes that the server has refused a command that may have been a presentation.
    pub(crate) fn failed(&mut self) {
        self.presentation = None;
    }

    /// Notes a `BEGIN` that the gateway answers, and returns the status for that answer.
    pub(crate) fn defer_begin(&mut self) -> u16 {
        self.is_begin_deferred = true;
        self.status & SETTINGS | IN_TRANSACTION
    }

    fn is_repeated(&self, command: Command<'_>) -> bool {
        command.is_whole && self.presentation.as_deref() == Some(command.payload)
    }
}

impl Command<'_> {
    pub(super) fn may_use_table(self) -> bool {
        !uses_no_table(self.payload, self.is_whole, self.dialect)
    }
}
