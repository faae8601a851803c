//! The gateway's own commands on a client's connection. The client sees neither these nor their
//! answers.

use super::transaction::Failure;

pub(in super::super) const BEGIN: &str = "start transaction";

#[derive(Clone, Debug)]
pub(in super::super) enum Own {
    /// Sends a `BEGIN` that the gateway has answered already.
    Begin,
    /// Asks whether the tickets' transaction has survived an error.
    Recover(Box<Failure>),
    /// Asks for the status flags, which an earlier error did not have.
    Refresh,
    AskIsolation,
    /// Rolls back for a successor, and opens an empty transaction. The client still believes in its
    /// transaction, and has to end it itself.
    Undo,
    /// Rolls back a transaction that has lost its tickets.
    Abandon,
    SetScope,
    /// Tells the triggers whether to ignore the session's registration.
    Disown(bool),
}

impl Own {
    /// Returns the command's SQL, or `None` for a ping, which does not clear the last statement's
    /// warnings. The query has a `LIMIT` and a cast, so that the session's `sql_select_limit`
    /// and `character_set_results` cannot change its answer.
    pub(in super::super) fn sql(&self) -> Option<&'static str> {
        Some(match self {
            Own::Recover(_) | Own::Refresh => return None,
            Own::Begin => BEGIN,
            Own::AskIsolation => {
                "select cast(/*M! @@tx_isolation */ /*!80000 @@transaction_isolation */ as binary) \
                 limit 1"
            }
            Own::Undo => "rollback and chain no release",
            Own::Abandon => "rollback and no chain no release",
            Own::SetScope => "set @fence_scope = 'transaction'",
            Own::Disown(true) => "set @fence_released = 1",
            Own::Disown(false) => "set @fence_released = null",
        })
    }
}
