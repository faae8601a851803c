//! The outcome of a statement, in the same words for PostgreSQL and MariaDB.

use crate::common::{Connection, Database};

/// Runs a statement. Returns `ok`, `ended` if the connection was terminated, or else the SQLSTATE.
pub(crate) async fn outcome(connection: &mut Connection, sql: &str) -> String {
    let Err(failure) = connection.try_run(sql).await else {
        return "ok".into();
    };
    let is_closed =
        failure.message == "connection closed" || failure.message.starts_with("Input/output");
    match failure.code.as_str() {
        "57P01" => "ended".into(),
        "" if is_closed => "ended".into(),
        "" => panic!("{sql}: {failure}"),
        _ => failure.code,
    }
}

/// Asserts that a successor of `lock` has stopped a connection with a start-up ticket. PostgreSQL
/// closes the client's connection, whereas MariaDB's gateway keeps it and refuses its statements.
pub(super) async fn assert_superseded(connection: &mut Connection, sql: &str, lock: &str) {
    if connection.database() == Database::Postgres {
        assert_eq!(outcome(connection, sql).await, "ended", "{sql}");
    } else {
        let refusal = connection.refusal(sql).await;
        assert!(
            refusal.code == "FN001" && refusal.message.contains(lock),
            "{sql}: {refusal}"
        );
    }
}
