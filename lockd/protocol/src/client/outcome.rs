//! Outcomes of requests, and reasons for refusals.

use serde::{Deserialize, Serialize};

use super::about::InvalidAbout;
use crate::types::{EventNumber, LockName, SessionId, Token};

/// A lock that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Which of the acquisition's wants this is, counted from 0.
    pub want: u32,
    /// The fencing token.
    pub token: Token,
    /// Which permit of a semaphore this is, counted from 0; 0 in other modes.
    pub slot: u32,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Outcome {
    /// The locks were granted: one grant, or for [`super::Wants::All`] several in token order.
    Granted(Vec<Grant>),
    /// The acquisition waits; another reply follows.
    Queued {
        /// Number of waiters ahead; with several locks, the maximum over their queues.
        ahead: u32,
    },
    /// [`super::Wait::Try`] found a lock taken.
    NotAvailable {
        /// Index of the unavailable want in the acquisition, counted from 0.
        want: u32,
        /// A holder, if any. A lock without a holder can be reserved for an acquisition that also
        /// waits for another lock, or be closed for a while after its holder's session expired.
        holder: Option<SessionId>,
    },
    /// The wait was over before the lock was free.
    TimedOut,
    /// The acquisition was cancelled (answer to the acquisition).
    Cancelled,
    /// Answer to [`super::Operation::Cancel`].
    CancelDone,
    /// Answer to [`super::Operation::Release`]: the grants were released.
    Released,
    /// Answer to [`super::Operation::Release`], [`super::Operation::Downgrade`] or
    /// [`super::Operation::SetMetadata`]: the grants were not held (any more).
    NotHeld,
    /// Answer to [`super::Operation::Downgrade`]: the grants are now shared.
    Downgraded,
    /// Answer to [`super::Operation::Close`].
    Closed,
    /// Answer to [`super::Operation::Break`]: the holders that lose the lock, and a token above
    /// every grant so far, for fencing the holders off at the storage.
    Broken {
        /// The sessions that lose the lock with their tokens, the oldest grants first; at most
        /// [`crate::limits::BROKEN_HOLDERS_TOLD_MAX`] of them.
        holders: Vec<(SessionId, Token)>,
        /// No grant so far has a token this high.
        fence: Token,
    },
    /// Answer to [`super::Operation::Break`]: the lock has no holder.
    NothingToBreak,
    /// A retry of an acquisition that is neither held nor waited for any more.
    Over,
    /// Answer to [`super::Operation::SetMetadata`]: the metadata was stored.
    MetadataSet {
        /// The new version.
        version: EventNumber,
    },
    /// Answer to [`super::Operation::SetMetadata`]: the version did not match, so nothing changed.
    OtherMetadata {
        /// The current version; 0 if metadata was never set.
        version: EventNumber,
    },
    /// The request was refused and definitely had no effect.
    Refused(Refusal),
}

impl Outcome {
    /// Returns the lowest granted token, if this is a grant.
    #[must_use]
    pub fn granted_token(&self) -> Option<Token> {
        match self {
            Outcome::Granted(grants) => grants.first().map(|grant| grant.token),
            _ => None,
        }
    }
}

/// One waiter in a deadlock cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InCircle {
    /// The session that waits.
    pub session: SessionId,
    /// The waiter's owner, if it named one.
    pub owner: Option<String>,
    /// The lock waited for. The next waiter in the cycle holds this lock or is ahead in its queue.
    pub waits_for: LockName,
}

impl std::fmt::Display for InCircle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let InCircle {
            session,
            owner,
            waits_for,
        } = self;
        write!(f, "session {session}")?;
        if let Some(owner) = owner {
            write!(f, " ({owner:?})")?;
        }
        write!(f, " waits for {waits_for:?}")
    }
}

/// The reason why a request definitely had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The session expired, was closed, or never existed.
    #[error("the session has ended")]
    NoSession,
    /// A session TTL outside the allowed range.
    #[error("a session's TTL must lie between {min_ms} and {max_ms} ms")]
    BadTtl {
        /// Shortest allowed.
        min_ms: u64,
        /// Longest allowed.
        max_ms: u64,
    },
    /// The session's description or labels are invalid.
    #[error(transparent)]
    BadAbout(InvalidAbout),
    /// The session belongs to another identity than the one that asks.
    #[error(
        "session {session} was opened by another identity than {asks:?}: use the certificate that \
         opened it, or a session of your own"
    )]
    OtherIdentity {
        /// The session that the request named.
        session: SessionId,
        /// The identity that made the request.
        asks: String,
    },
    /// The action requires an operator's certificate.
    #[error("only an operator may {what}: use the `operator` identity")]
    NotOperator {
        /// The refused action, worded to follow "only an operator may".
        what: String,
    },
    /// A quota of the node's configuration is used up.
    #[error("{quota}")]
    Quota {
        /// The exhausted quota; its message names the remedy.
        quota: Quota,
    },
    /// An owner or reason that is too long or has control characters.
    #[error("{field} must be at most {max} bytes of UTF-8 without control characters")]
    BadText {
        /// Name of the invalid field.
        field: String,
        /// Longest allowed, bytes.
        max: u32,
    },
    /// A number outside its range.
    #[error("{field} must lie between {min} and {max}")]
    OutOfRange {
        /// Name of the invalid field.
        field: String,
        /// Smallest allowed.
        min: u64,
        /// Largest allowed.
        max: u64,
    },
    /// One lock is named twice in one acquisition.
    #[error("lock {0:?} is named twice in one acquisition: name each lock once")]
    NamedTwice(LockName),
    /// The name leaves no room for a permit's number.
    #[error("the name of semaphore {lock:?} must be at most {max} bytes long")]
    SemaphoreName {
        /// The name that was refused.
        lock: LockName,
        /// Longest allowed, bytes.
        max: u32,
    },
    /// The semaphore is in use with another number of permits, which is fixed while it has holders
    /// or waiters.
    #[error(
        "semaphore {lock:?} has {permits} permits at present: ask with that number, or wait until \
         nobody uses it"
    )]
    OtherSemaphore {
        /// The semaphore that is already in use.
        lock: LockName,
        /// The semaphore's current number of permits.
        permits: u32,
    },
    /// The owner has reached its reentry limit for the lock.
    #[error(
        "lock {lock:?} is held {limit} times by this owner, as often as it may: release it, or \
         raise the owner's limit"
    )]
    HeldAlready {
        /// The lock that the owner already holds.
        lock: LockName,
        /// The owner's reentry limit.
        limit: u32,
    },
    /// The owner holds the lock as shared. Upgrades are refused because two upgrading holders would
    /// deadlock.
    #[error(
        "lock {lock:?} is held as shared by this owner, and cannot be upgraded (two that upgrade \
         wait for each other): release it and acquire it as exclusive"
    )]
    Upgrade {
        /// The lock that the owner already holds.
        lock: LockName,
    },
    /// Only an exclusive hold that has not been reentered can be downgraded.
    #[error("only a lock that is held as exclusive, and once, can be downgraded")]
    NotDowngradable,
    /// The wait would deadlock: each waiter in the cycle waits for the next one.
    #[error("the wait would be a deadlock: {}", circle_text(.0))]
    Deadlock(Vec<InCircle>),
    /// The client is more than a window ahead of its lowest unanswered request.
    #[error("request {sequence} is more than {window} ahead of the oldest unanswered one")]
    WindowExceeded {
        /// Number of the request.
        sequence: u64,
        /// How far ahead is allowed.
        window: u64,
    },
    /// Too many acquisitions in one session.
    #[error("the session has {0} acquisitions, the most it may have")]
    TooManyAcquisitions(u64),
    /// The cell has granted 2^48 locks since it was made or restored.
    #[error("the cell has used up its tokens: restore it from a backup to start a new epoch")]
    TokensUsedUp,
    /// Too many watches on one connection.
    #[error(
        "the connection has {0} watches, the most it may have: drop some, watch a prefix, or use \
         another client"
    )]
    TooManyWatches(u64),
    /// The cell is overloaded. The request had no effect and may be retried.
    #[error("the cell is busy: send the request again in a moment")]
    Busy,
    /// The client's certificate does not cover this lock.
    #[error(
        "the certificate of {identity:?} gives no right to lock {lock:?}: use a lock that it \
         covers, or a certificate for this one"
    )]
    NoRight {
        /// The lock that the certificate does not cover.
        lock: LockName,
        /// The identity that made the request.
        identity: String,
    },
    /// The request was introduced in a later release than the node's.
    #[error("the node runs lockd {node}, which does not know this request: upgrade the nodes")]
    Unsupported {
        /// The node's release.
        node: String,
    },
}

impl Refusal {
    /// Whether the request may be retried unchanged after a short delay.
    #[must_use]
    pub fn is_momentary(&self) -> bool {
        let quota = match self {
            Refusal::Quota { quota } => quota,
            refusal => return *refusal == Refusal::Busy,
        };
        matches!(quota, Quota::RequestsPerSecond { .. })
    }
}

/// A quota that is used up; `[quota]` in the node's configuration sets it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Quota {
    /// Sessions of one identity.
    #[error(
        "identity {identity:?} has {limit} sessions, the most it may have: close sessions, or \
         raise `sessions_per_identity` in [quota] of the nodes"
    )]
    SessionsPerIdentity {
        /// The identity that reached the quota.
        identity: String,
        /// The configured limit.
        limit: u64,
    },
    /// Requests of one identity in a second. May be tried again in a moment.
    #[error(
        "identity {identity:?} sends more than {limit} requests in a second: send fewer, or raise \
         `requests_per_second` in [quota] of the nodes"
    )]
    RequestsPerSecond {
        /// The identity that reached the quota.
        identity: String,
        /// The configured limit.
        limit: u64,
    },
    /// Acquisitions of one session.
    #[error(
        "the session has {limit} acquisitions, the most it may have: release some, open another \
         session, or raise `acquisitions_per_session` in [quota] of the nodes"
    )]
    AcquisitionsPerSession {
        /// The configured limit.
        limit: u64,
    },
    /// Waiters of one lock.
    #[error(
        "lock {lock:?} has {limit} waiters, the most it may have: try again later, or raise \
         `waiters_per_lock` in [quota] of the nodes"
    )]
    WaitersPerLock {
        /// The lock whose queue is full.
        lock: LockName,
        /// The configured limit.
        limit: u64,
    },
}

fn circle_text(circle: &[InCircle]) -> String {
    let steps: Vec<String> = circle.iter().map(ToString::to_string).collect();
    steps.join(", ")
}

/// Why a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EndReason {
    /// The session was not renewed within its TTL.
    Expired,
    /// The client closed the session.
    Closed,
    /// The cell does not know the session, or no longer does.
    Unknown,
    /// The session belongs to another identity, for which it remains open.
    OtherIdentity,
}
