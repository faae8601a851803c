//! The statements that present tickets, and the checks of their answers, for all libraries.

#![allow(dead_code, reason = "each library's feature uses only some of this")]

use std::error::Error;

use super::{BeginError, Tickets};
use crate::fence::FenceRefusal;

pub(super) const POSTGRES_PRESENT: &str = "SELECT set_config('fence.ticket', $1, true)";
pub(super) const POSTGRES_SCOPE: &str = "SELECT current_setting('fence.scope', true)";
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

/// Checks the answers of PostgreSQL, which returns the tickets unchanged if there is no gateway.
pub(super) fn check_postgres(passes: &str, scope: Option<&str>) -> Result<(), BeginError> {
    check(passes.starts_with('{'), scope.map(str::as_bytes))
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
        (true, Some(b"transaction" | b"observe")) => Ok(()),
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
            (Some("observe"), true),
            (Some(""), false),
            (None, false),
        ] {
            let bytes = scope.map(str::as_bytes);
            assert_eq!(check_postgres("{1}", scope).is_ok(), is_whole);
            assert_eq!(check_mysql(1, bytes).is_ok(), is_whole);
            assert!(check_postgres("lk1.a", scope).is_err());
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
