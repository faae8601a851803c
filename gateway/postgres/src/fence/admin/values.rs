//! Converts values and errors between the driver's types and the gateway's.

use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::Mark;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::Token;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

/// Whether the server ended the connection along with the statement, or sent a message that cannot
/// be parsed, after which its output is unpredictable.
pub(super) fn ends_connection(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_none_or(|reason| {
        [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN].contains(reason.code())
    })
}

pub fn server_error(error: &tokio_postgres::Error) -> CallError {
    match error.as_db_error() {
        Some(reason)
            if [
                SqlState::INVALID_SCHEMA_NAME,
                SqlState::UNDEFINED_FUNCTION,
                SqlState::UNDEFINED_TABLE,
                SqlState::INSUFFICIENT_PRIVILEGE,
            ]
            .contains(reason.code()) =>
        {
            CallError::NotInstalled {
                what: "the fence is not installed in this database, or not for this role",
                reason: reason.message().to_owned(),
            }
        }
        Some(reason) if *reason.code() == SqlState::CANNOT_CONNECT_NOW => {
            CallError::Broken(reason.message().to_owned())
        }
        Some(reason) => {
            CallError::coded(reason.message(), reason.code().code()).with_hint(reason.hint())
        }
        None => CallError::Broken(with_sources(error)),
    }
}

/// Whether the server has asked for a password, and the driver has none. The driver has no error
/// kind for this.
pub fn lacks_password(error: &tokio_postgres::Error) -> bool {
    std::error::Error::source(error).is_some_and(|cause| cause.to_string() == "password missing")
}

fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// Reads one column of a row.
pub fn get<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a Row,
    column: usize,
) -> Result<T, CallError> {
    row.try_get(column)
        .map_err(|error| CallError::Failed(with_sources(&error)))
}

/// Reads a row of `fence.marks`.
pub(super) fn mark(row: &Row) -> Result<Mark, CallError> {
    Ok(Mark {
        lock: get(row, 0)?,
        token: get(row, 1)?,
        drained: get(row, 2)?,
        sessions: get(row, 3)?,
        stale_sessions: get(row, 4)?,
    })
}

/// Splits tickets into an array of locks and an array of tokens.
pub fn columns(tickets: &[VerifiedTicket]) -> (Vec<&str>, Vec<i64>) {
    tickets
        .iter()
        .map(|ticket| (ticket.lock.as_str(), signed(ticket.token)))
        .unzip()
}

/// Tokens stay below 2^63, which is checked where tickets are verified.
pub fn signed(token: Token) -> i64 {
    i64::try_from(token.0).unwrap_or(i64::MAX)
}
