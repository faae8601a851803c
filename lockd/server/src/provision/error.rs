//! Errors from creating a cell, or its nodes, clients and keys.

use std::path::PathBuf;

use lockd_protocol::{HostPort, Token};
use paxos::MembershipError;

pub(crate) const REVOKE_AT_ISSUER: &str =
    "revoke the certificate at its issuer, and put the new list into crl.pem of every node";

/// An error in creating a cell, or its nodes, clients and keys.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The target directory is not empty.
    #[error("{0} is not empty: give a new or empty directory; a cell is never overwritten")]
    NotEmpty(PathBuf),
    /// The number of nodes is not supported.
    #[error("a cell must have 1, 3 or 5 nodes, not {0}: give one --address for each")]
    Size(usize),
    /// The client's name is not valid in a certificate.
    #[error(
        "client name {0:?}: use 1 to 63 lower-case letters, digits and hyphens, not `operator`"
    )]
    ClientName(String),
    /// An identity with this name already exists in the cell's directory.
    #[error("{0} exists: give another name, because an identity is never overwritten")]
    Taken(PathBuf),
    /// No certificate of this name is known.
    #[error(
        "no certificate of {0:?} is in the register of issued certificates, and there is no \
         {0}/cert.pem: `lockd client ls` shows the names; --unlisted revokes a client's name anyway"
    )]
    NotIssued(String),
    /// The identity to revoke has a certificate from another CA, and only that CA can revoke it.
    #[error(
        "{0:?} has a certificate of another authority, which nodes still accept: \
         {REVOKE_AT_ISSUER} (docs/operate/credentials.md)"
    )]
    OtherAuthority(String),
    /// The nodes trust only the user's own CA, and the cell's directory contains no client with
    /// a valid certificate of that CA.
    #[error(
        "{0} has no client with a valid certificate of your own authority, so the nodes cannot be \
         asked: copy the directory of an operator or of any client into it"
    )]
    NoClient(PathBuf),
    /// Two nodes share an address.
    #[error("address {0} is given twice: each node needs its own")]
    Address(HostPort),
    /// A new cell cannot begin above this token of its predecessor, because no higher tokens are
    /// left.
    #[error("no tokens are left above {0}: give the highest token of the lost cell")]
    Tokens(Token),
    /// The requested quorum sizes do not fit the number of nodes.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// A file that `lockd init` made cannot be read.
    #[error("cannot read {path}: {source}; give the directory that `lockd init` made")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    /// A file in the cell's directory has invalid contents.
    #[error("{path} cannot be used: {reason}")]
    Unusable { path: PathBuf, reason: String },
    /// A file could not be written.
    #[error("cannot write {path}: {source}")]
    Write {
        path: PathBuf,
        source: std::io::Error,
    },
    /// This machine could not provide a free port, or random numbers.
    #[error("this machine cannot provide the required {what}: {reason}")]
    Machine {
        /// Names the resource that the machine could not provide, such as a free port.
        what: &'static str,
        reason: String,
    },
    /// A certificate could not be made.
    #[error("cannot make a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// A node's log could not be made.
    #[error("cannot make a node's log: {0}")]
    Store(String),
}
