//! Lets a session keep the registration of its last transaction for the next one.
//!
//! An admission and a release are a synced commit each, so the registration stays for the next
//! transaction. The fence would accept any write under it. So until tickets are presented again,
//! only commands that certainly use no table are forwarded; all others wait for a release.
//!
//! A client that sends `BEGIN` and then the same tickets again needs only one round trip to the
//! server. The gateway answers the `BEGIN` itself, and sends it to the server in place of the
//! client's `SET`. That `SET` is redundant, because its variable already has the value. The server
//! never has two commands in flight.
//!
//! If no `BEGIN` precedes the repeated `SET`, the gateway answers the `SET` and sends nothing. A
//! wrapped pool repeats its tickets between statements, and the `SET` would reset `ROW_COUNT()`.

use super::Request;
use super::transaction::Transaction;
use crate::wire::command::{Command, Special};

#[derive(Clone, Debug, Default)]
pub(super) struct Keeping {
    /// The tickets of the session's last transaction that had any.
    last_tickets: String,
    /// Whether the session has used tables without a ticket since its last transaction with
    /// tickets; `None` if there has been no such transaction.
    did_other_work: Option<bool>,
    /// The bytes of the client's last `SET @fence_transaction_ticket`, for recognising a
    /// repetition. `None` if that command also did other work, or another command has changed the
    /// tickets since.
    presentation: Option<Vec<u8>>,
}

impl Keeping {
    /// Records the end of a transaction, and returns the request to keep its tickets. If a session
    /// alternates fenced and other work, keeping would only make that work wait for the release.
    pub(super) fn tickets_expired(&mut self, tickets: &str) -> Option<Request> {
        let is_repeated = self.last_tickets == tickets;
        tickets.clone_into(&mut self.last_tickets);
        (self.did_other_work.replace(false) != Some(true)).then_some(Request::Keep { is_repeated })
    }

    /// Notes a forwarded command.
    pub(super) fn sent(
        &mut self,
        command: Command<'_>,
        special: Option<&Special>,
        transaction: &Transaction,
    ) {
        if self.did_other_work == Some(false) && !transaction.has_valid_tickets() {
            self.did_other_work = Some(command.may_use_table());
        }
        if let Some(special) = special {
            let is_plain = matches!(special, Special::Present(_))
                && !command.payload().contains(&b',')
                && !command.may_use_table();
            self.presentation = is_plain.then(|| command.payload().to_vec());
        }
    }

    /// Whether the last command that changed tickets did nothing but present them.
    pub(super) fn has_plain_presentation(&self) -> bool {
        self.presentation.is_some()
    }

    /// Notes that the server has refused a command that may have been a presentation.
    pub(super) fn forget_presentation(&mut self) {
        self.presentation = None;
    }

    pub(super) fn is_repeated(&self, command: Command<'_>) -> bool {
        self.presentation.as_ref().is_some_and(|it| command.is(it))
    }
}
