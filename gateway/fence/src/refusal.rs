//! The fence's refusals, each with a code and a message. Each protocol wraps them in its own error
//! format. None is worth a retry with the same ticket.

use lockd_protocol::login::InvalidLogin;
use lockd_protocol::ticket::TicketError;
use lockd_protocol::types::{LockName, Token};

use crate::verified::VerifiedTicket;

/// The words before the fence's mark in an `FN001` message. Installed fences have them in their
/// SQL, and other processes recognise them, so they must not change.
pub const FENCE_NEEDS: &str = "the fence needs";

/// The number of presented locks that an `FN002` message names.
const LOCKS_NAMED_MAX: usize = 4;

/// The reason why the fence refuses a ticket or a write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// `FN001`: a higher token has been admitted, or the cell no longer grants this one.
    #[error("stale ticket: lock {lock:?} was shown with token {presented}, {}", needs(*.needed))]
    Stale {
        /// The lock whose ticket is stale.
        lock: LockName,
        /// The token in the presented ticket.
        presented: Token,
        /// The lowest token that would be accepted, if known.
        needed: Option<Token>,
    },
    /// `FN001`: a login claims a token above all that the lock's cell has granted.
    // Clients recognise `FN001` by the same first words as in `Stale`.
    #[error(
        "stale ticket: lock {lock:?} was shown with token {presented}, which the gateway's cell \
         has never reached: it may come from another cell"
    )]
    UnreachedToken { lock: LockName, presented: Token },
    /// `FN002`: a write that no ticket covers.
    #[error("a write to {resource} needs a ticket of {wanted}, and has {}", others(.presented))]
    NoTicket {
        /// The target of the write.
        resource: String,
        /// A description of the lock that must be held.
        wanted: String,
        /// The writer's tickets, none of which covers the write.
        presented: Vec<VerifiedTicket>,
    },
    /// `FN002`: this user is one of `fenced_users`, and has logged in without a lock.
    #[error("the user {0:?} may log in only under a lock")]
    NoLogin(String),
    /// `FN003`: the presented text is not a ticket of this cell, or the ticket does not allow
    /// writes.
    #[error("bad ticket: {0}")]
    BadTicket(BadTicket),
    /// `FN004`: the fence cannot decide now. This is the only transient refusal.
    #[error("the fence is not available: {0}")]
    Unavailable(String),
    /// `FN005`: a ticket was presented at a point where it cannot be accepted.
    // Released Python clients recognise this refusal by the words before the colon.
    #[error("a ticket cannot be shown here: {0}")]
    Misplaced(&'static str),
}

/// Why a ticket is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadTicket {
    #[error(transparent)]
    NotGenuine(#[from] TicketError),
    #[error(transparent)]
    NotALogin(#[from] InvalidLogin),
    /// A user outside `fenced_users` has named a lock in its user name. Such a claim is unsigned,
    /// and in this database it would allow writes that need a ticket.
    #[error(
        "this database has guard rules, so only the gateway's `fenced_users` may name a lock in \
         their user name; list {0:?} there, or present the signed ticket"
    )]
    Unsigned(String),
    /// The ticket is genuine, but its lock belongs to another cell.
    #[error(
        "lock {lock:?} belongs to {belongs_to}, and this ticket is of {granted_by}: clients and \
         gateways need the same `[[prefix]]` tables in client.toml"
    )]
    WrongCell {
        lock: LockName,
        /// A description of the cell that signed the ticket.
        granted_by: String,
        /// A description of the cell that owns the lock.
        belongs_to: String,
    },
    /// The ticket is genuine, but its lock mode does not allow writes.
    #[error(
        "lock {0:?} is not held exclusively, and only an exclusive grant admits writes; acquire it \
         exclusively"
    )]
    NotExclusive(LockName),
    /// The text does not have the format of an etcd ticket.
    #[error(
        "this is not a ticket: it must be etcd:<key>:<revision>, with the key <lock>/<lease> that \
         holds the lock and the revision at which it was created"
    )]
    NotOfEtcd,
    /// The ticket's key exists in etcd, but does not hold the lock: older keys are ahead of it.
    #[error(
        "lock {0:?} is not held yet: an older key in etcd is ahead of this ticket's key; wait \
         until the lock is acquired"
    )]
    NotYetHeld(LockName),
    /// The ticket's key exists in etcd, but was created at an earlier revision than the ticket
    /// names.
    #[error(
        "the lock's key was created at revision {created} of etcd, but the ticket names \
         {presented}: use the key's create revision, not ETCD_LOCK_REV, which is another number"
    )]
    OtherRevision {
        /// The etcd revision that the ticket names as its token.
        presented: Token,
        created: Token,
    },
    /// The text does not have the format of a ZooKeeper ticket.
    #[error(
        "this is not a ticket: it must be zookeeper:<path>:<czxid>, with the normalised path of \
         the node that holds the lock, /<lock>/..lock-<number> without '//', and the czxid of that \
         node in decimal"
    )]
    NotOfZookeeper,
    /// The ticket's node exists in ZooKeeper, but does not hold the lock: nodes with lower numbers
    /// are ahead of it.
    #[error(
        "lock {0:?} is not held yet: a ZooKeeper node with a lower number is ahead of this \
         ticket's node; wait until the lock is acquired"
    )]
    NodeWaits(LockName),
    /// The ticket's node exists in ZooKeeper, but was created by another transaction than the
    /// ticket names.
    #[error(
        "the czxid of the node is {created}, but the ticket names {presented}: use the czxid of \
         the lock's node"
    )]
    OtherCzxid {
        /// The ZooKeeper transaction ID (czxid) that the ticket names as its token.
        presented: Token,
        created: Token,
    },
    /// The client presented more tickets than a session may have.
    #[error(
        "{presented} tickets were presented, and at most {most} are allowed; use fewer locks at \
         once"
    )]
    TooMany {
        /// Number of tickets presented.
        presented: usize,
        /// Number of tickets allowed.
        most: usize,
    },
}

impl Refusal {
    /// The refusal of a start-up ticket without content, which an unset variable produces.
    pub const EMPTY_TICKET: Refusal = Refusal::Misplaced(
        "the connection's start-up ticket is empty, and would fence nothing; run the program under \
         its lock, or connect without the ticket",
    );

    /// The refusal of a transaction's first ticket if it is empty, blank or NULL.
    pub const EMPTY_FIRST_TICKET: Refusal = Refusal::Misplaced(
        "the ticket is empty or NULL, and would fence nothing; run the program under its lock and \
         pass it the lock's ticket, or leave this statement out",
    );

    /// The refusal of a statement that presents tickets for a whole SQL session. The gateway closes
    /// the connection, so that a program which catches the error cannot continue unfenced.
    pub const SESSION_TICKET: Refusal = Refusal::Misplaced(
        "a statement cannot present a ticket for the whole session, so the gateway has closed the \
         connection; log in under the lock (`lockd lock --login`, or `login` in the clients), or \
         present the ticket in each transaction",
    );

    /// The refusal of a superuser's ticket by a gateway without guard rules.
    pub const SUPERUSER: Refusal = Refusal::Misplaced(
        "this session belongs to a superuser, whom the fence cannot restrain; log in as an \
         ordinary user, or see `allow_superusers` in the gateway's configuration",
    );

    /// Returns the message for SQL clients. It ends with the code, because some drivers report no
    /// SQLSTATE.
    #[must_use]
    pub fn with_code(&self) -> String {
        format!("{self} ({})", self.code())
    }

    /// Returns the refusal's code, which serves as an SQLSTATE and as the `code` of an HTTP problem
    /// document.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Refusal::Stale { .. } | Refusal::UnreachedToken { .. } => "FN001",
            Refusal::NoTicket { .. } | Refusal::NoLogin(_) => "FN002",
            Refusal::BadTicket(_) => "FN003",
            Refusal::Unavailable(_) => "FN004",
            Refusal::Misplaced(_) => "FN005",
        }
    }

    /// Returns machine-readable details: `lock=.. token_shown=.. token_needed=..`.
    #[must_use]
    pub fn detail(&self) -> Option<String> {
        match self {
            Refusal::Stale {
                lock,
                presented,
                needed,
            } => {
                let needed = needed.map_or_else(|| "newer".to_owned(), |token| token.to_string());
                Some(format!(
                    "lock={lock} token_shown={presented} token_needed={needed}"
                ))
            }
            Refusal::UnreachedToken { lock, presented } => Some(format!(
                "lock={lock} token_shown={presented} token_needed=newer"
            )),
            _ => None,
        }
    }

    /// Returns advice on how to resolve the refusal.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Refusal::Stale { .. } => {
                "Stop, and do not repeat the write as it is: the ticket is out of date. Acquire \
                 the lock again and present the new ticket. If that is refused, too, tell the \
                 operator: the cell's tokens are below those of an earlier cell."
            }
            Refusal::UnreachedToken { .. } => {
                "Give the job and the gateway the same `cell` and `[[prefix]]` tables. With \
                 `gateway dev`, set LOCKD_CONFIG to the client.toml in its directory."
            }
            Refusal::NoTicket { .. } => {
                "Acquire the lock and present its ticket first, on this same session."
            }
            Refusal::NoLogin(_) => {
                "Run the job with `lockd lock NAME --login VARIABLE`, and let it take its user \
                 from that variable. The gateway lists this user in `fenced_users`."
            }
            Refusal::BadTicket(
                BadTicket::NotOfZookeeper | BadTicket::NodeWaits(_) | BadTicket::OtherCzxid { .. },
            ) => "Present the ticket of a lock that is held: zookeeper:<path>:<czxid> of its node.",
            Refusal::BadTicket(_) => {
                "Present the ticket of a lock that is held, exactly as it was issued (lk1...., or \
                 etcd:<key>:<revision> where the locks are in etcd)."
            }
            Refusal::Unavailable(_) => "Nothing was admitted. Try again, or ask the operator.",
            Refusal::Misplaced(_) => {
                "Begin a transaction and send SET LOCAL fence.ticket = '...' before its first \
                 query. To fence a whole connection, log in under the lock."
            }
        }
    }
}

fn needs(needed: Option<Token>) -> String {
    match needed {
        Some(token) => format!("{FENCE_NEEDS} {token} or higher"),
        None => "which the lock service does not grant any more".to_owned(),
    }
}

/// Describes the tickets that a refused writer has, in the words of PostgreSQL's fence.
fn others(presented: &[VerifiedTicket]) -> String {
    if presented.is_empty() {
        return "none".to_owned();
    }
    let named = presented.iter().take(LOCKS_NAMED_MAX);
    let mut locks: Vec<String> = named.map(|it| format!("{:?}", it.lock)).collect();
    if presented.len() > LOCKS_NAMED_MAX {
        locks.push("...".to_owned());
    }
    format!("only tickets of other locks: {}", locks.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_refusal_names_the_lock_and_both_tokens() {
        let refusal = Refusal::Stale {
            lock: LockName::new("orders/1").unwrap(),
            presented: Token(5),
            needed: Some(Token(7)),
        };
        assert_eq!(refusal.code(), "FN001");
        assert_eq!(
            refusal.to_string(),
            "stale ticket: lock \"orders/1\" was shown with token 5, the fence needs 7 or higher"
        );
        assert_eq!(
            refusal.detail().as_deref(),
            Some("lock=orders/1 token_shown=5 token_needed=7")
        );
    }
}
