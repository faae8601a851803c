//! A ticket after its verification.

use lockd_protocol::types::{LockName, Token};

/// The lock and token of a verified ticket.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct VerifiedTicket {
    pub lock: LockName,
    /// The fencing token with which the lock was granted.
    pub token: Token,
}
