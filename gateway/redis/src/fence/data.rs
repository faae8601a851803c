//! The fence that lives in the data, for servers whose access list the gateway cannot change.
//!
//! Marks and eras are in the same hash as for the access-list fence, so an eviction loses all of
//! them or none. Each admission also writes a *watch key* for each lock, in the same transaction.
//! A holder's connection watches these keys and reads them. If they still name its tokens, the
//! relay sends its guarded writes as a transaction, which the server aborts if a watch key was
//! touched since. So a write that stalls on its way cannot land after a newer admission.
//!
//! A watch key decides nothing else. If it expires or is evicted, the tickets are admitted again
//! and the write is repeated.
//!
//! | module | job |
//! |---|---|
//! | `admitting` | raises marks and writes watch keys |
//! | `full` | replaces transactions by scripts while the server is out of memory |
//! | `table` | finds the keys that a command writes |

use lockd_fence::admission::Era;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::LockName;

pub(crate) mod admitting;
pub(crate) mod full;
pub(crate) mod table;

/// The prefix of each watch key's name. The braces put these keys in the same cluster slot as the
/// fence's hash, which a transaction needs even on a cluster with one shard.
pub(crate) const WATCH_PREFIX: &str = "{lockd:fence}:";

/// The fixed value that replaces the seal when the fence lives in the data. That fence and the
/// access-list fence cannot guard one server together, and each treats the other's seal as invalid.
pub(crate) const SEAL: &str = "data";

pub(crate) const OTHER_FENCE: &str = "the server has the access-list fence (Redis ACLs), but the \
    configuration asks for the data fence";

pub(crate) const OTHER_FENCE_REMEDY: &str = "run `gateway uninstall` with the configuration that \
    installed it, or remove `fence = \"data\"`";

pub(crate) fn watch_key(lock: &LockName) -> String {
    format!("{WATCH_PREFIX}{lock}")
}

/// Returns the value of a ticket's watch key. The era is random, so a connection that reads this
/// value has reached the server on which the ticket was admitted.
pub(crate) fn watch_value(ticket: &VerifiedTicket, era: Era) -> String {
    format!("{} {}", ticket.token.0, era.0)
}
