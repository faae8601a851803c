//! The results of a login or query, in the same terms for both kinds of server.

use lockd_fence::refusal::FENCE_NEEDS;

/// A failed login or query.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Error {
    pub(super) kind: ErrorKind,
    pub(super) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorKind {
    /// `FN001`.
    Stale(Staleness),
    /// `FN002`.
    NeedsLock,
    /// `FN004`.
    NoFence,
    /// `FN003` or `FN005`.
    Unfenceable,
    /// The connection was closed or killed.
    Ended,
    /// The server does not accept the user or its password.
    Denied,
    /// The user has reached its connection limit.
    AtLimit,
    /// The URL's password or TLS settings are missing or do not fit.
    Settings,
    Unreachable,
    /// Any other error, including a timeout.
    Other,
}

/// The cause of an `FN001`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Staleness {
    /// The fence has admitted a higher token.
    BelowMark,
    /// The gateway's cell does not confirm the grant.
    NotGranted,
}

/// The database server at the end of a connection, in its own words.
pub(super) struct Server {
    /// A description that is the same for all clients. Its start time tells a server from a copy.
    pub(super) identity: String,
    /// The address at which the gateway has reached the server, if the server knows it.
    pub(super) address: Option<String>,
}

impl Error {
    pub(super) fn new(kind: ErrorKind, message: impl ToString) -> Error {
        let message = message.to_string();
        Error { kind, message }
    }

    pub(super) fn settings(message: impl ToString) -> Error {
        Error::new(ErrorKind::Settings, message)
    }
}

impl ErrorKind {
    /// Classifies an SQLSTATE that has the same meaning for all servers.
    pub(super) fn of_state(state: &str, message: &str) -> ErrorKind {
        match state {
            "FN001" if message.contains(FENCE_NEEDS) => ErrorKind::Stale(Staleness::BelowMark),
            "FN001" => ErrorKind::Stale(Staleness::NotGranted),
            "FN002" => ErrorKind::NeedsLock,
            "FN004" => ErrorKind::NoFence,
            "FN003" | "FN005" => ErrorKind::Unfenceable,
            "28000" => ErrorKind::Denied,
            _ => ErrorKind::Other,
        }
    }
}
