//! Errors of configuring and connecting a client.

use std::time::Duration;

use lockd_protocol::CellId;
use lockd_protocol::client::Refusal;

use super::{CannotBlock, ErrorKind};

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file that cannot be read.
    #[error("cannot read {path}{field}: {source}")]
    Read {
        /// Path of the offending file.
        path: String,
        /// The field that named the file, as a phrase to print after the path.
        field: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A file that is not valid TOML, or lacks a required field.
    #[error("{path} is not a client configuration: {message}")]
    Parse {
        /// Path of the offending file.
        path: String,
        /// A description of the problem.
        message: String,
    },
    /// A field with a value that is not allowed.
    #[error("`{field}` {problem}")]
    Field {
        /// Name of the invalid field.
        field: &'static str,
        /// A description of the problem and the allowed values.
        problem: String,
    },
}

impl ConfigError {
    /// Classifies the error as definite, retryable or of unknown outcome.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Definite
    }
}

/// Why a client could not connect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// A setting of the builder that is not allowed.
    #[error("`{field}` {problem}")]
    Invalid {
        /// The name of the setting, or of the two that conflict.
        field: &'static str,
        /// A description of the problem and the allowed values.
        problem: String,
    },
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The UDP socket could not be opened.
    #[error("cannot open a UDP socket: {0}")]
    Socket(std::io::Error),
    /// The thread for the background task could not be started.
    #[error("cannot start the client's thread: {0}")]
    Thread(std::io::Error),
    /// No node could be reached.
    #[error("no node of the cell could be reached within {within:?}: {tried}")]
    Unreachable {
        /// How long the client tried.
        within: Duration,
        /// Each address with the reason why it failed.
        tried: String,
    },
    /// A node refused this client's certificate.
    #[error(
        "{address} refused this client's certificate ({detail}): use one that was made for \
         clients of this cell"
    )]
    CertificateRefused {
        /// Address of the node that refused this client.
        address: String,
        /// The TLS alert.
        detail: String,
    },
    /// A node's certificate was not issued by the CA of this configuration.
    #[error(
        "the certificate of {address} is not trusted ({detail}): `ca` must be the CA of the cell"
    )]
    NodeNotTrusted {
        /// Address at which the node was dialled.
        address: String,
        /// The certificate verifier's message.
        detail: String,
    },
    /// A node belongs to another cell.
    #[error("{address} belongs to cell {theirs}, not to {ours}: correct `cell` or `nodes`")]
    OtherCell {
        /// Address at which the node was dialled.
        address: String,
        /// The cell of this configuration.
        ours: CellId,
        /// The node's cell.
        theirs: CellId,
    },
    /// A node speaks another version of the protocol.
    #[error("{address} speaks another version of the client protocol ({detail})")]
    Version {
        /// Address at which the node was dialled.
        address: String,
        /// Describes the version mismatch.
        detail: String,
    },
    /// A node rejected the client for another reason.
    #[error("{address} turned this client away: {reason}")]
    Rejected {
        /// Address of the node that refused this client.
        address: String,
        /// The node's message.
        reason: String,
    },
    /// Nodes answer, but none of them leads.
    #[error("the cell had no leader within {within:?}: most of its nodes must be up and connected")]
    NoLeader {
        /// How long the client tried.
        within: Duration,
    },
    /// Nodes answer and name the leader, which cannot be reached from here.
    #[error(
        "the cell's nodes say that it is led from {leader}, which this client could not reach \
         within {within:?} ({reason}): give the nodes addresses that clients reach as well"
    )]
    LeaderUnreachable {
        /// How long the client tried.
        within: Duration,
        /// The leader's address, as the other nodes know it.
        leader: String,
        /// Why the leader could not be reached.
        reason: String,
    },
    /// This client's certificate has expired, or is not valid yet.
    #[error(
        "{address} says that this client's certificate has expired, or is not valid yet \
         ({detail}): `lockd cert renew` makes a new one"
    )]
    CertificateExpired {
        /// Address of the node that refused this client.
        address: String,
        /// The node's message.
        detail: String,
    },
    /// The cell refused to open the session.
    #[error("the cell refused to open a session: {0}")]
    Refused(Refusal),
    /// A blocking call could not wait.
    #[error(transparent)]
    CannotBlock(#[from] CannotBlock),
}

impl ConnectError {
    /// Classifies the error as definite, retryable or of unknown outcome.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            ConnectError::Unreachable { .. }
            | ConnectError::NoLeader { .. }
            | ConnectError::LeaderUnreachable { .. }
            | ConnectError::Socket(_)
            | ConnectError::Thread(_) => ErrorKind::Retry,
            ConnectError::Refused(refusal) if refusal.is_momentary() => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}
