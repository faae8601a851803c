//! Connections to the databases, with the timeout that a run's clients have.

use std::time::Duration;

pub(crate) use lockd_testbed::fenced::Connection;

/// Timeout for a login or a command. Longer than a gateway's `admission_timeout`, so that a client
/// does not hide a slow gateway by reconnecting.
const PATIENCE: Duration = Duration::from_secs(20);

/// Logs in. The URL's scheme selects the protocol.
pub(crate) async fn open(url: &str) -> Result<Connection, String> {
    open_under(url, None).await
}

/// Like [`open`], with a start-up ticket if one is given. Only SQL has those.
pub(crate) async fn open_under(url: &str, ticket: Option<&str>) -> Result<Connection, String> {
    Ok(Connection::open_within(url, ticket, PATIENCE).await?)
}
