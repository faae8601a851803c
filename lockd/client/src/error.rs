//! The client's errors, each classified by an [`ErrorKind`].

mod connect;

use std::time::Duration;

use lockd_protocol::client::{EndReason, InCircle, MetadataTooLong, ReconfigureRefusal, Refusal};
use lockd_protocol::{EventNumber, InvalidName, LockName, SessionId};

pub use connect::{ConfigError, ConnectError};

/// Whether a failed call to lockd took effect, and whether a retry of that call can help.
///
/// The kind says nothing about the work under a lock. A lost lock is [`ErrorKind::Definite`], but
/// earlier commits remain. The method `kind` of each error lists the kinds of its variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The call had no effect, and would fail again until its cause has changed, such as an invalid
    /// setting or a lost lock.
    ///
    /// A lock that is taken has this kind too, although a later attempt may succeed.
    /// [`NotAcquired::is_busy`](crate::NotAcquired::is_busy) recognises that case.
    Definite,
    /// The call had no lasting effect, and failed for a reason that may pass, such as an outage of
    /// the cell. Retry it after a pause.
    Retry,
    /// The call may or may not have taken effect.
    Unknown,
}

/// The reason why a lock is no longer held. A loss is permanent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LostReason {
    /// The session was not renewed before its deadline.
    LeaseRanOut,
    /// The cell ended the session.
    SessionEnded(EndReason),
    /// An operator is breaking the lock, which takes it from its holder.
    Broken {
        /// The reason that the operator gave for breaking the lock.
        reason: String,
    },
    /// This client closed its session.
    Closed,
    /// The session could not be renewed, because the nodes refuse this client's certificate, for
    /// example after its revocation or expiry.
    CertificateRefused(String),
    /// The limit that [`at_most`](crate::LockBuilder::at_most) set has passed. The client releases
    /// the lock, and its session continues.
    HeldTooLong,
}

impl std::fmt::Display for LostReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LostReason::LeaseRanOut => f.write_str("the lease ran out before it was renewed"),
            LostReason::SessionEnded(EndReason::Expired) => f.write_str("the session expired"),
            LostReason::SessionEnded(EndReason::Closed) | LostReason::Closed => {
                f.write_str("the session was closed")
            }
            LostReason::SessionEnded(EndReason::OtherIdentity) => {
                f.write_str("the session belongs to another identity")
            }
            LostReason::SessionEnded(_) => f.write_str("the cell does not know the session"),
            LostReason::Broken { reason } => write!(f, "broken by an operator: {reason}"),
            LostReason::CertificateRefused(refusal) => f.write_str(refusal),
            LostReason::HeldTooLong => {
                f.write_str("the lock was held for longer than `at_most` allows")
            }
        }
    }
}

impl std::error::Error for LostReason {}

impl LostReason {
    /// Returns [`ErrorKind::Definite`]: the guard is lost for good. The lock can be acquired again.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Definite
    }
}

/// Why a method of [`blocking`](crate::blocking) did not wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CannotBlock {
    /// The method was called inside an async runtime, which it would have blocked.
    #[error(
        "a blocking client cannot wait inside an async runtime: use the async client there \
         (`Client::client`), or a thread of your own"
    )]
    InsideRuntime,
    /// The client has no runtime to block on: it was created outside any runtime, and not by
    /// `connect_blocking`.
    #[error("this client has no runtime for blocking calls: connect it with `connect_blocking`")]
    WithoutRuntime,
}

impl CannotBlock {
    /// Returns [`ErrorKind::Definite`].
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Definite
    }
}

/// Why a lock was not acquired. After any of these errors, the caller holds no lock. If the cell
/// grants the request after all, the client releases that grant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AcquireError {
    /// The lock's name is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The metadata to attach to the lock is invalid.
    #[error(transparent)]
    Metadata(#[from] MetadataTooLong),
    /// A builder setting is invalid, or two settings conflict.
    #[error("`{field}` {problem}")]
    Invalid {
        /// The name of the invalid setting, or of the two settings that conflict.
        field: &'static str,
        /// A description of the setting's problem and its allowed values.
        problem: String,
    },
    /// A lock is taken, and the wait was [`Wait::Try`](crate::Wait::Try).
    #[error("lock {lock:?} is {}", taken_text(*.holder))]
    NotAvailable {
        /// The lock that is taken; for `any_of`, the first one.
        lock: LockName,
        /// The session of the lock's oldest holder, if any. A lock without a holder can be reserved
        /// for an acquisition that also waits for another lock, or be unavailable for a while after
        /// its holder's session expired.
        holder: Option<SessionId>,
    },
    /// The lock did not become free in time. [`NotAcquired`](crate::NotAcquired), the error of an
    /// awaited builder, also names the lock.
    #[error("the lock did not become free in time")]
    TimedOut,
    /// The acquisition ended while the cell was unreachable: its wait expired, or it was granted
    /// and then broken. Also returned if its owner holds the lock and that lock is being broken.
    #[error(
        "the lock was not acquired: an operator has broken it, or the wait ended while the cell \
         was unreachable; try again"
    )]
    Over,
    /// The session was lost before the cell answered the acquisition.
    #[error("the session was lost while waiting: {}{}", .0, renewal_hint(.0))]
    SessionLost(LostReason),
    /// The wait would deadlock: each waiter in the cycle waits for the next one.
    #[error("a deadlock: {}", cycle_text(.0))]
    Deadlock(Vec<InCircle>),
    /// The cell refused the request.
    #[error("the cell refused: {0}")]
    Refused(Refusal),
    /// The nodes refuse this client's certificate, because it is revoked or has expired. The client
    /// keeps trying, and recovers when it is given a valid one. Until its first connection, a
    /// client that connects in the background also reports an untrusted node in this way.
    #[error("{0}")]
    CertificateRefused(String),
    /// The cell did not answer in time. The acquisition is cancelled as soon as the cell can be
    /// reached, or ends with its session.
    #[error(
        "the cell gave no answer within {within:?}: `lockd status` shows whether its nodes run \
         and have a leader; if they do, they may be slow"
    )]
    Unavailable {
        /// How long the client waited for the cell's answer.
        within: Duration,
    },
    /// The cell was restored after a loss, and grants nothing until the old leases have ended.
    #[error(
        "the cell was restored after a loss, and grants nothing for another {} s, until the old \
         leases have ended: try again then",
        left.as_secs() + 1
    )]
    Paused {
        /// The time until the restored cell grants locks again.
        left: Duration,
    },
    /// The client was closed, or the runtime it ran on is gone.
    #[error("the client is closed: connect a new one")]
    Closed,
    /// A method of the blocking client was called where it cannot block.
    #[error(transparent)]
    CannotBlock(#[from] CannotBlock),
}

impl AcquireError {
    /// Returns whether the acquisition failed only because a lock was taken, at once or for the
    /// whole wait. A later attempt may succeed.
    ///
    /// Returns `false` for [`Refusal::Busy`], which concerns the cell and not the lock.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(
            self,
            AcquireError::NotAvailable { .. } | AcquireError::TimedOut
        )
    }

    /// Classifies the error. Never returns [`ErrorKind::Unknown`], because a grant that reaches no
    /// guard is released.
    ///
    /// - Retry: `Unavailable`, `SessionLost`, `Over`, `Paused`, `CertificateRefused`, and a
    ///   [momentary](Refusal::is_momentary) refusal such as `Refused(Busy)`.
    /// - Definite: all others. That includes a lock that is taken, so call
    ///   [`is_busy`](AcquireError::is_busy) first.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            AcquireError::Over
            | AcquireError::SessionLost(_)
            | AcquireError::CertificateRefused(_)
            | AcquireError::Paused { .. }
            | AcquireError::Unavailable { .. } => ErrorKind::Retry,
            AcquireError::Refused(refusal) if refusal.is_momentary() => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}

/// Returns the likely causes of a lease that ran out, which users would otherwise blame on the TTL.
fn renewal_hint(reason: &LostReason) -> &'static str {
    match reason {
        LostReason::LeaseRanOut => {
            "; unless this process was paused, a majority of the cell's nodes was too slow or \
             unavailable: see `lockd status` and the nodes' logs"
        }
        _ => "",
    }
}

fn taken_text(holder: Option<SessionId>) -> String {
    match holder {
        Some(holder) => format!("held by session {holder}"),
        None => "not free, although nobody holds it: an earlier waiter is ahead, or the last \
            holder's session expired and its `delay_after_expiry` has not passed; try again later"
            .to_owned(),
    }
}

fn cycle_text(cycle: &[InCircle]) -> String {
    let steps: Vec<String> = cycle.iter().map(ToString::to_string).collect();
    steps.join(", ")
}

/// Why a lock was not downgraded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DowngradeProblem {
    /// The lock is no longer held.
    #[error("the lock had been lost: {0}")]
    Lost(LostReason),
    /// The cell refused the request.
    #[error("the cell refused: {0}")]
    Refused(Refusal),
    /// The client was closed, or the runtime it ran on is gone.
    #[error("the client is closed: connect a new one")]
    Closed,
    /// A method of the blocking client was called where it cannot block.
    #[error(transparent)]
    CannotBlock(#[from] CannotBlock),
}

impl DowngradeProblem {
    /// Classifies the error:
    ///
    /// - Retry: a [momentary](Refusal::is_momentary) refusal such as `Refused(Busy)`.
    /// - Unknown: `Closed`.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            DowngradeProblem::Closed => ErrorKind::Unknown,
            DowngradeProblem::Refused(refusal) if refusal.is_momentary() => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}

/// Why a lock's metadata was not updated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// The lock's new metadata exceeds the size limit.
    #[error(transparent)]
    TooLong(#[from] MetadataTooLong),
    /// The current version of the lock's metadata differs from the expected one.
    #[error(
        "the lock's metadata has changed to version {version}: read it again before you update it"
    )]
    OtherVersion {
        /// The current version of the lock's metadata; 0 if metadata was never set.
        version: EventNumber,
    },
    /// The lock is no longer held. If the request was in flight at the time of the loss, it may
    /// have taken effect first.
    #[error("the lock had been lost: {0}")]
    Lost(LostReason),
    /// The cell refused the request.
    #[error("the cell refused: {0}")]
    Refused(Refusal),
    /// The client was closed, or the runtime it ran on is gone.
    #[error("the client is closed: connect a new one")]
    Closed,
}

impl MetadataError {
    /// Classifies the error:
    ///
    /// - Retry: `Refused(Busy)`.
    /// - Unknown: `Lost` and `Closed`.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            MetadataError::Refused(Refusal::Busy) => ErrorKind::Retry,
            MetadataError::Lost(_) | MetadataError::Closed => ErrorKind::Unknown,
            _ => ErrorKind::Definite,
        }
    }
}

/// Why a watch ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The lock's name is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The watched locks belong to several cells, but a watch covers only one cell.
    #[error(
        "locks that begin with {prefix:?} belong to {cells}, but a watch covers only one cell: \
         watch each cell's prefix separately"
    )]
    SeveralCells {
        /// The prefix of lock names that was to be watched.
        prefix: String,
        /// A description of the names that belong to each cell.
        cells: String,
    },
    /// The cell refused the request.
    #[error("the cell refused: {0}")]
    Refused(Refusal),
    /// The client's background task has ended, because the runtime that it ran on is gone.
    #[error("the client is closed: connect a new one")]
    Closed,
}

impl WatchError {
    /// Returns [`ErrorKind::Definite`].
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Definite
    }
}

/// The result of a confirmed release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseOutcome {
    /// The hold has ended with this release, or with the client's close. Other shared holders and
    /// reentries may still have the lock.
    Released,
    /// The lock was no longer held at the release, because an operator had broken it. Another
    /// holder may have run meanwhile.
    NotHeld,
}

/// Why a release was not confirmed. The hold ends at the latest with its session, which an outage
/// of the cell can prolong.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReleaseError {
    /// The session had been lost, so another client may have held the lock.
    #[error("the lock had been lost: {0}")]
    SessionLost(LostReason),
    /// The limit of [`at_most`](crate::LockBuilder::at_most) had passed, so another client may have
    /// held the lock. The limit does not end the session.
    #[error("the lock had been lost: {}", LostReason::HeldTooLong)]
    HeldTooLong,
    /// The client was closed, or the runtime it ran on is gone.
    #[error("the client is closed: the lock becomes free when its lease ends")]
    Closed,
    /// The release was handed to the background task, but the blocking call could not wait for it.
    #[error("{0}; the lock is released in the background")]
    CannotBlock(#[from] CannotBlock),
}

impl ReleaseError {
    /// Classifies the error:
    ///
    /// - Unknown: `Closed` and `CannotBlock`.
    /// - Definite: `SessionLost` and `HeldTooLong`.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            ReleaseError::SessionLost(_) | ReleaseError::HeldTooLong => ErrorKind::Definite,
            ReleaseError::Closed | ReleaseError::CannotBlock(_) => ErrorKind::Unknown,
        }
    }
}

/// Why a query was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The lock's name is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The cell refused the request.
    #[error("the cell refused: {0}")]
    Refused(Refusal),
    /// The nodes refuse this client's certificate, because it is revoked or has expired. The client
    /// keeps trying, and recovers when it is given a valid one. Until its first connection, a
    /// client that connects in the background also reports an untrusted node in this way.
    #[error("{0}")]
    CertificateRefused(String),
    /// The cell gave no answer in time.
    #[error(
        "the cell gave no answer within {within:?}: `lockd status` shows whether its nodes run \
         and have a leader; if they do, they may be slow"
    )]
    Unavailable {
        /// How long the client waited for the cell's answer.
        within: Duration,
    },
    /// The node's answer is of the wrong type for the query.
    #[error(
        "the node's answer has the wrong type for this query; check the versions of the client and \
         the nodes"
    )]
    Unexpected,
    /// The client was closed, or the runtime it ran on is gone.
    #[error("the client is closed: connect a new one")]
    Closed,
    /// A method of the blocking client was called where it cannot block.
    #[error(transparent)]
    CannotBlock(#[from] CannotBlock),
}

impl QueryError {
    /// Classifies the error:
    ///
    /// - Retry: `Unavailable`, `CertificateRefused`, and a [momentary](Refusal::is_momentary)
    ///   refusal such as `Refused(Busy)`.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            QueryError::Unavailable { .. } | QueryError::CertificateRefused(_) => ErrorKind::Retry,
            QueryError::Refused(refusal) if refusal.is_momentary() => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}

/// Why a change of the cell's membership was not confirmed to have begun.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReconfigureError {
    /// The leader refused the membership change, so nothing has changed.
    #[error(transparent)]
    Refused(ReconfigureRefusal),
    /// The leader gave no answer, or none that matches the request. The membership change may have
    /// begun.
    #[error(transparent)]
    Query(#[from] QueryError),
}

impl ReconfigureError {
    /// Classifies the error. A retry is always safe, because a membership change names its epoch
    /// and is applied only once.
    ///
    /// - Retry: `Refused(InProgress)`, `Refused(NotSeen)`, `Refused(NotCaughtUp)`, and a
    ///   [momentary](Refusal::is_momentary) refusal such as `Query(Refused(Busy))`.
    /// - Unknown: `Query(Unavailable)`, `Query(CertificateRefused)`, `Query(Unexpected)` and
    ///   `Query(Closed)`.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            ReconfigureError::Refused(
                ReconfigureRefusal::InProgress
                | ReconfigureRefusal::NotSeen { .. }
                | ReconfigureRefusal::NotCaughtUp { .. },
            ) => ErrorKind::Retry,
            ReconfigureError::Refused(_) => ErrorKind::Definite,
            ReconfigureError::Query(QueryError::Refused(refusal)) if refusal.is_momentary() => {
                ErrorKind::Retry
            }
            ReconfigureError::Query(
                QueryError::Unavailable { .. }
                | QueryError::CertificateRefused(_)
                | QueryError::Unexpected
                | QueryError::Closed,
            ) => ErrorKind::Unknown,
            ReconfigureError::Query(_) => ErrorKind::Definite,
        }
    }
}

/// The reason why an operator's request to break a lock failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BreakError {
    /// The lock's name is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The lock has no holder.
    #[error("nobody holds the lock, so there is nothing to break")]
    NothingToBreak,
    /// The cell refused the request.
    #[error("the cell refused: {0}")]
    Refused(Refusal),
    /// The cell gave no answer in time: the lock may have been broken.
    #[error(
        "the cell gave no answer within {within:?}: the lock may have been broken or not; check \
         who holds it now"
    )]
    Unavailable {
        /// How long the client waited for the cell's answer.
        within: Duration,
    },
    /// The operator's session was lost before the cell answered: the lock may have been broken.
    #[error(
        "the session was lost ({0}): the lock may have been broken or not; check who holds it now"
    )]
    SessionLost(LostReason),
    /// The client was closed, or the runtime it ran on is gone.
    #[error("the client is closed: the lock may have been broken or not; check who holds it now")]
    Closed,
    /// A method of the blocking client was called where it cannot block.
    #[error(transparent)]
    CannotBlock(#[from] CannotBlock),
}

impl BreakError {
    /// Classifies the error:
    ///
    /// - Retry: a [momentary](Refusal::is_momentary) refusal such as `Refused(Busy)`.
    /// - Unknown: `Unavailable`, `SessionLost` and `Closed`.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            BreakError::Name(_) | BreakError::NothingToBreak | BreakError::CannotBlock(_) => {
                ErrorKind::Definite
            }
            BreakError::Refused(refusal) if refusal.is_momentary() => ErrorKind::Retry,
            BreakError::Refused(_) => ErrorKind::Definite,
            _ => ErrorKind::Unknown,
        }
    }
}

#[cfg(test)]
mod tests;
