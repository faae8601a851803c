//! Follows a session's transaction through the server's command tags, also within a pipeline, where
//! no `ReadyForQuery` reports it. No I/O.
//!
//! Safety does not depend on this module. A wrong guess causes a refusal, or lets the trigger
//! report an error that the gateway could have reported earlier.

use super::idle::Transaction;
use crate::backend::postgres::wire::statement::control::Control;
use crate::fence::set::TicketSet;

/// Tags of the commands that PostgreSQL runs without taking the transaction's snapshot.
const WITHOUT_SNAPSHOT: [&[u8]; 8] = [
    b"SET",
    b"RESET",
    b"SHOW",
    b"RELEASE",
    b"LOCK",
    b"LISTEN",
    b"UNLISTEN",
    b"NOTIFY",
];

/// The state of the current transaction, as of the server's last answer.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) transaction: Transaction,
    /// Whether the transaction has run a statement that takes its snapshot under `REPEATABLE READ`.
    pub(crate) has_snapshot: bool,
    /// Whether the transaction has made a savepoint.
    pub(crate) has_savepoint: bool,
    /// The tickets that the client has presented for this transaction.
    pub(crate) tickets: TicketSet,
    /// The effects of the statements in flight, needed because the command tag `ROLLBACK` does not
    /// say whether the transaction continues.
    in_flight: Control,
}

impl Progress {
    /// Records statements that were sent to the server.
    pub(crate) fn sent(&mut self, control: Control) {
        self.in_flight.add(control);
        if control.ends || control.resets {
            self.tickets = TicketSet::default();
        }
    }

    /// Whether the command tag `ROLLBACK` would now mean a rollback to a savepoint, rather than of
    /// the whole transaction.
    pub(crate) fn rolls_back_to_savepoint(&self) -> bool {
        self.in_flight.rolls_back_to && !self.in_flight.ends
    }

    /// Records a `CommandComplete` with this tag.
    pub(crate) fn done(&mut self, tag: &[u8]) {
        let is_partial = tag.starts_with(b"ROLLBACK") && self.rolls_back_to_savepoint();
        if is_partial || tag.starts_with(b"BEGIN") || tag.starts_with(b"START") {
            self.transaction = Transaction::Open;
        } else if tag.starts_with(b"COMMIT") || tag.starts_with(b"ROLLBACK") {
            (self.transaction, self.has_snapshot) = (Transaction::None, false);
            self.has_savepoint &= self.in_flight.rolls_back_to;
        } else if tag.starts_with(b"SAVEPOINT") {
            self.has_savepoint = true;
        } else if !WITHOUT_SNAPSHOT.iter().any(|it| tag.starts_with(it)) {
            self.has_snapshot = true;
        }
    }

    /// Records that the server has answered every message.
    pub(crate) fn answered(&mut self) {
        self.in_flight = Control::default();
    }

    /// Records a `ReadyForQuery` from the server, with its transaction state.
    pub(crate) fn ready(&mut self, transaction: Transaction) {
        if transaction == Transaction::None {
            *self = Progress::default();
        }
        self.transaction = transaction;
        self.answered();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(statements: &[(&str, &str)]) -> Progress {
        let mut progress = Progress::default();
        for (text, tag) in statements {
            progress.sent(Control::of(text.as_bytes()));
            progress.done(tag.as_bytes());
            progress.answered();
        }
        progress
    }

    #[test]
    fn the_snapshot_lasts_until_the_transaction_ends() {
        let (begin, read) = (("begin", "BEGIN"), ("select 1", "SELECT 1"));
        assert!(!after(&[begin, ("set local a.b = 1", "SET")]).has_snapshot);
        assert!(after(&[begin, read, ("rollback to s", "ROLLBACK")]).has_snapshot);
        assert!(!after(&[begin, read, ("rollback", "ROLLBACK"), begin]).has_snapshot);
    }
}
