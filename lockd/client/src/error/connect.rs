//! Errors of configuring and connecting a client.

use std::time::Duration;

use lockd_protocol::CellId;
use lockd_protocol::client::Refusal;

use super::{CannotBlock, ErrorKind};

/// An error in a client's configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file of the client's configuration cannot be read.
    #[error("cannot read {path}{field}: {source}")]
    Read {
        /// Path of the offending file.
        path: String,
        /// The configuration field that named the unreadable file, as a phrase to print after the
        /// path.
        field: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The configuration file is not valid TOML, or lacks a required field.
    #[error("{path} is not a client configuration: {message}")]
    Parse {
        /// Path of the offending file.
        path: String,
        /// A description of the error in the configuration file.
        message: String,
    },
    /// A configuration field has an invalid value.
    #[error("`{field}` {problem}")]
    Field {
        /// Name of the invalid field.
        field: &'static str,
        /// A description of the field's problem and its allowed values.
        problem: String,
    },
}

impl ConfigError {
    /// Returns [`ErrorKind::Definite`].
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Definite
    }
}

/// Why a client could not connect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// A setting of the client builder is invalid.
    #[error("`{field}` {problem}")]
    Invalid {
        /// The name of the invalid setting, or of the two settings that conflict.
        field: &'static str,
        /// A description of the field's problem and its allowed values.
        problem: String,
    },
    /// The client's configuration is invalid or cannot be read.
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
        /// How long the client tried to reach the cell.
        within: Duration,
        /// Lists each node address that was tried, with the reason why it failed.
        tried: String,
    },
    /// A node refused this client's certificate.
    #[error(
        "{address} refused this client's certificate ({detail}): get a valid client \
         certificate for this cell"
    )]
    CertificateRefused {
        /// Address of the node that refused this client.
        address: String,
        /// The TLS alert with which the node refused the certificate.
        detail: String,
    },
    /// A node's certificate was not issued by the CA of this configuration.
    #[error(
        "the certificate of {address} is not trusted ({detail}): `ca` must be the CA of the cell; \
         check `ca` and `nodes` in the client's configuration"
    )]
    NodeNotTrusted {
        /// Address at which the node was dialled.
        address: String,
        /// The TLS verifier's reason for rejecting the node's certificate.
        detail: String,
    },
    /// A node belongs to another cell than the one in the client's configuration.
    #[error(
        "{address} belongs to cell {theirs}, not to {ours}: correct `cell` or `nodes` in the \
         client's configuration"
    )]
    OtherCell {
        /// Address at which the node was dialled.
        address: String,
        /// The id of the cell that the client is configured for.
        ours: CellId,
        /// The id of the cell that the node belongs to.
        theirs: CellId,
    },
    /// A node speaks another version of the protocol.
    #[error(
        "{address} speaks another version of the client protocol ({detail}): upgrade the older of \
         client and node"
    )]
    Version {
        /// Address at which the node was dialled.
        address: String,
        /// Describes how the protocol versions of client and node differ.
        detail: String,
    },
    /// A node rejected the client for a reason other than its certificate, cell or protocol
    /// version.
    #[error("{address} refused this client: {reason}")]
    Rejected {
        /// Address of the node that refused this client.
        address: String,
        /// The reason that the node gave for rejecting the client.
        reason: String,
    },
    /// Nodes answer, but none of them leads.
    #[error("the nodes that answered had no leader within {within:?}: `lockd status` shows why")]
    NoLeader {
        /// How long the client tried to reach the cell.
        within: Duration,
    },
    /// A node has accepted the connection, but the cell did not open the session in time.
    #[error(
        "the cell was reached, but did not open a session within {within:?}: its nodes may be \
         slow, so allow more time, or check their load and disks"
    )]
    Unanswered {
        /// How long the client tried to reach the cell.
        within: Duration,
    },
    /// Nodes answer and name the leader, which cannot be reached from here.
    #[error(
        "the cell's leader is at {leader}, which this client could not reach within {within:?} \
         ({reason}): if that node is slow, allow more time; otherwise give the nodes addresses \
         that clients reach as well, or open the firewall to this address"
    )]
    LeaderUnreachable {
        /// How long the client tried to reach the cell.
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
        /// The reason that the node gave for rejecting the client.
        detail: String,
    },
    /// The cell refused to open the session.
    #[error("the cell refused to open a session: {0}")]
    Refused(Refusal),
    /// A method of the blocking client was called where it cannot block.
    #[error(transparent)]
    CannotBlock(#[from] CannotBlock),
    /// The leader was at a limit on connections until the client's time for connecting ran out.
    #[error("{address} refused this client: {reason}")]
    TooManyConnections {
        /// Address of the node that refused this client.
        address: String,
        /// The node's explanation, which names the limit.
        reason: String,
    },
    /// The cell's answers take too long for the session's TTL, so no session can stay open.
    #[error("cannot keep a session at {address}: {reason}")]
    TtlTooShort {
        /// Address of the node that the client was connected to.
        address: String,
        /// The measured round trip, the TTL, and a TTL that is long enough.
        reason: String,
    },
}

impl ConnectError {
    /// Classifies the error:
    ///
    /// - Retry: `Unreachable`, `Unanswered`, `NoLeader`, `LeaderUnreachable`, `TooManyConnections`,
    ///   `TtlTooShort`, `Socket`, `Thread`, and a [momentary](Refusal::is_momentary) refusal such
    ///   as `Refused(Busy)`.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            ConnectError::Unreachable { .. }
            | ConnectError::Unanswered { .. }
            | ConnectError::NoLeader { .. }
            | ConnectError::LeaderUnreachable { .. }
            | ConnectError::TooManyConnections { .. }
            | ConnectError::TtlTooShort { .. }
            | ConnectError::Socket(_)
            | ConnectError::Thread(_) => ErrorKind::Retry,
            ConnectError::Refused(refusal) if refusal.is_momentary() => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}
