//! The statements that present tickets, and the checks of their answers, for all libraries.

#![allow(dead_code, reason = "each library's feature uses only some of this")]

use std::error::Error;

use super::{BeginError, Tickets};
use crate::fence::FenceRefusal;

pub(super) const POSTGRES_PRESENT: &str = "SELECT set_config('fence.ticket', $1, true)";
/// Not a query, because the gateway refuses a late `LOCK TABLE` only before the first one.
pub(super) const POSTGRES_SCOPE: &str = "SHOW fence.scope";
pub(super) const MYSQL_SCOPE: &str = "SELECT @fence_scope";

/// Builds the statement for MariaDB and MySQL, which the gateway accepts only as plain text.
pub(super) fn mysql_present(Tickets(tickets): Tickets<'_>) -> Result<String, BeginError> {
    // The tickets came over the network and become part of the SQL text, so refuse quotes and
    // backslashes. No genuine ticket contains them.
    if tickets.contains(['\'', '\\']) {
        return Err(BeginError::NoTicket);
    }
    Ok(format!("SET @fence_transaction_ticket = '{tickets}'"))
}

/// Checks PostgreSQL's first answer. Without a gateway it has the tickets, and the second one
/// fails.
pub(super) fn check_passes(passes: &str) -> Result<(), BeginError> {
    let is_accepted = passes.starts_with('{');
    is_accepted.then_some(()).ok_or(BeginError::NoGateway)
}

/// Checks PostgreSQL's second answer.
pub(super) fn check_scope(scope: Option<&str>) -> Result<(), BeginError> {
    check(true, scope.map(str::as_bytes))
}

/// Checks the answers of MariaDB or MySQL. A gateway reports accepted tickets as affected rows.
pub(super) fn check_mysql(affected_rows: u64, scope: Option<&[u8]>) -> Result<(), BeginError> {
    check(affected_rows > 0, scope)
}

/// Converts an error of a library.
pub(super) fn failed(error: impl Error + Send + Sync + 'static) -> BeginError {
    let source = Box::new(error);
    match FenceRefusal::of(&*source) {
        Some(refusal) => BeginError::Refused { refusal, source },
        None => BeginError::Database(source),
    }
}

/// Fails unless a gateway has accepted the tickets and fences the whole transaction. A gateway
/// that sets no scope fences only guarded tables.
fn check(is_accepted: bool, scope: Option<&[u8]>) -> Result<(), BeginError> {
    match (is_accepted, scope) {
        (true, Some(b"transaction")) => Ok(()),
        _ => Err(BeginError::NoGateway),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_must_be_accepted_for_the_whole_transaction() {
        for (scope, is_whole) in [
            (Some("transaction"), true),
            (Some("observe"), false),
            (Some(""), false),
            (None, false),
        ] {
            let bytes = scope.map(str::as_bytes);
            assert_eq!(check_scope(scope).is_ok(), is_whole);
            assert_eq!(check_mysql(1, bytes).is_ok(), is_whole);
            assert!(check_passes("{1}").is_ok() && check_passes("lk1.a").is_err());
            assert!(check_mysql(0, bytes).is_err());
        }
    }

    #[test]
    fn a_ticket_cannot_leave_its_quotes() {
        assert!(mysql_present(Tickets("lk1.a lk1.b")).is_ok());
        assert!(mysql_present(Tickets("lk1.a'; DROP")).is_err());
        assert!(mysql_present(Tickets("lk1.a\\")).is_err());
    }
}
