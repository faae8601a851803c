//! Outcomes of requests, and reasons for refusals.

use serde::{Deserialize, Serialize};

use super::about::InvalidAbout;
use crate::types::{EventNumber, LockName, NodeId, SessionId, Token};

/// A lock that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The granted lock's index among the locks that the acquisition requested, counted from 0.
    pub want: u32,
    /// The fencing token.
    pub token: Token,
    /// The number of the granted semaphore permit, counted from 0; 0 for other kinds of lock.
    pub slot: u32,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Outcome {
    /// The locks were granted: one grant, or for [`super::Wants::All`] several in token order.
    Granted(Vec<Grant>),
    /// The acquisition waits in the lock's queue; a second reply follows when the wait ends.
    Queued {
        /// The number of waiters ahead of this acquisition; with several locks, the maximum over
        /// their queues.
        ahead: u32,
    },
    /// [`super::Wait::Try`] found a lock taken.
    NotAvailable {
        /// The unavailable lock's index among the locks that the acquisition requested, counted
        /// from 0.
        want: u32,
        /// A session that holds the unavailable lock, if any. A lock without a holder can be
        /// reserved for an acquisition that also waits for another lock, or be unavailable for a
        /// while after its holder's session expired.
        holder: Option<SessionId>,
    },
    /// The acquisition's wait timed out before the lock became free.
    TimedOut,
    /// The final answer to an acquisition that its client has cancelled.
    Cancelled,
    /// Confirms that an [`super::Operation::Cancel`] was executed.
    CancelDone,
    /// Answer to [`super::Operation::Release`]: the grants were released.
    Released,
    /// Answer to [`super::Operation::Release`], [`super::Operation::Downgrade`] or
    /// [`super::Operation::SetMetadata`]: the grants were not held (any more).
    NotHeld,
    /// Answer to [`super::Operation::Downgrade`]: the grants are now shared.
    Downgraded,
    /// Confirms that [`super::Operation::Close`] has ended the session.
    Closed,
    /// Answer to [`super::Operation::Break`]: the holders that lose the lock, and a token above
    /// every grant so far, for fencing the holders off at the storage.
    Broken {
        /// The sessions that lose the lock with their tokens, the oldest grants first; at most
        /// [`crate::limits::BROKEN_HOLDERS_TOLD_MAX`] of them.
        holders: Vec<(SessionId, Token)>,
        /// A token above that of every grant so far, with which the storage can fence off the old
        /// holders.
        fence: Token,
    },
    /// Answer to [`super::Operation::Break`]: the lock has no holder.
    NothingToBreak,
    /// The answer to a retry of an acquisition that is no longer held or waited for.
    Over,
    /// Answer to [`super::Operation::SetMetadata`]: the metadata was stored.
    MetadataSet {
        /// The version that the grant's metadata has after the update.
        version: EventNumber,
    },
    /// Answer to [`super::Operation::SetMetadata`]: the version did not match, so nothing changed.
    OtherMetadata {
        /// The current version of the grant's metadata; 0 if metadata was never set.
        version: EventNumber,
    },
    /// The request was refused and definitely had no effect.
    Refused(Refusal),
    /// Answer to [`super::Operation::Job`]: the job's record was changed.
    Recorded,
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
    /// The session of this waiter in the deadlock cycle.
    pub session: SessionId,
    /// The waiter's owner (such as a thread) within its session, if the acquisition named one.
    pub owner: Option<String>,
    /// The lock that this waiter wants. The next waiter in the deadlock cycle holds this lock or is
    /// ahead in its queue.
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
    /// The requested session TTL is outside the allowed range.
    #[error("a session's TTL must lie between {min_ms} and {max_ms} ms")]
    BadTtl {
        /// The shortest allowed session TTL, in milliseconds.
        min_ms: u64,
        /// The longest allowed session TTL, in milliseconds.
        max_ms: u64,
    },
    /// The session's description or labels are invalid.
    #[error(transparent)]
    BadAbout(InvalidAbout),
    /// The session belongs to another client identity than the one that sent the request.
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
    /// An owner's name, or an operator's reason, is too long or has control characters.
    #[error("{field} must be at most {max} bytes of UTF-8 without control characters")]
    BadText {
        /// The name of the request's text field that is too long or has control characters.
        field: String,
        /// The maximum allowed length of the refused text field, in bytes.
        max: u32,
    },
    /// A numeric field of the request is outside its allowed range.
    #[error("{field} must lie between {min} and {max}")]
    OutOfRange {
        /// The name of the request's numeric field that is out of range.
        field: String,
        /// The smallest value that the request's field allows.
        min: u64,
        /// The largest value that the request's field allows.
        max: u64,
    },
    /// One lock is named twice in one acquisition.
    #[error("lock {0:?} is named twice in one acquisition: name each lock once")]
    NamedTwice(LockName),
    /// The semaphore's name is too long to have a permit's number appended.
    #[error("the name of semaphore {lock:?} must be at most {max} bytes long")]
    SemaphoreName {
        /// The semaphore name that was refused as too long.
        lock: LockName,
        /// The maximum allowed length of a semaphore's name, in bytes.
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
        "lock {lock:?} is already held {limit} times by this owner, which is its limit: release \
         it, or raise the owner's limit"
    )]
    HeldAlready {
        /// The lock that the owner already holds.
        lock: LockName,
        /// How many times the owner may hold the lock at once.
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
    #[error("a lock can be downgraded only if it is held exclusively and has not been reentered")]
    NotDowngradable,
    /// The wait would deadlock: each waiter in the cycle waits for the next one.
    #[error("the wait would be a deadlock: {}", cycle_text(.0))]
    Deadlock(Vec<InCircle>),
    /// The request's sequence number is too far ahead of the client's oldest unanswered request.
    #[error(
        "request {sequence} is more than {window} ahead of the session's oldest unanswered \
         request: wait for answers before sending more"
    )]
    WindowExceeded {
        /// The sequence number of the refused request.
        sequence: u64,
        /// How far a sequence number may be ahead of the client's oldest unanswered request.
        window: u64,
    },
    /// Too many acquisitions in one session.
    #[error(
        "the session has {0} acquisitions, the most it may have: release some, or open another \
         session"
    )]
    TooManyAcquisitions(u64),
    /// The cell has used up its tokens: it has made 2^48 grants since it was created or restored.
    #[error(
        "the cell has used up its tokens: restore it from a backup, which starts a new range of \
         tokens"
    )]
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
        /// The version of lockd that the node runs.
        node: String,
    },
    /// Not every member was known to be able to read the record of a run. No leader sends this any
    /// more, but logs and snapshots of 0.10.0 and earlier may contain it.
    #[error("an earlier release refused to record the run: try again")]
    NotUpgraded {
        /// The members that run an earlier release.
        outdated: Vec<NodeId>,
        /// The other members that the leader does not hear.
        silent: Vec<NodeId>,
    },
    /// The cell cannot remember a further job.
    #[error(
        "the cell remembers {0} jobs, the most it may: let an operator remove retired ones with \
         `lockd runs NAME --forget`, and keep dates and ids out of job names"
    )]
    TooManyJobs(u64),
    /// The job to forget has no record.
    #[error("no job {0:?} is on record: `lockd runs` lists the jobs")]
    NoJob(LockName),
    /// The job to forget is running.
    #[error("the job {0:?} is running: remove it from its schedule, and let that run end first")]
    JobRunning(LockName),
    /// A holder has recorded a second start, or an end without a start.
    #[error("a grant can record only one run: first its start, and then its end")]
    RunOutOfOrder,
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
    /// A client identity has reached its quota of sessions, or a quota of bytes refuses a session.
    #[error(
        "a quota of this identity or the cell is full, and the leader's log names it (identity \
         {identity:?} has {limit} sessions): find the program that fills it with `lockd \
         sessions`, or raise `sessions_per_identity`, `bytes_per_identity` or `bytes_per_cell` \
         in [quota] of the nodes"
    )]
    SessionsPerIdentity {
        /// The identity that reached the quota.
        identity: String,
        /// The configured limit, or the identity's sessions if a quota of bytes is reached.
        limit: u64,
    },
    /// A client identity has reached its quota of requests per second. The request may be retried
    /// in a moment.
    #[error(
        "identity {identity:?} sends more than {limit} requests in a second: send fewer, or raise \
         `requests_per_second` in [quota] of the nodes"
    )]
    RequestsPerSecond {
        /// The identity that reached the quota.
        identity: String,
        /// The limit that the node's configuration sets for this quota.
        limit: u64,
    },
    /// A session has reached its quota of acquisitions, or a quota of bytes refuses an acquisition
    /// or longer metadata.
    #[error(
        "a quota of this session, its identity or the cell is full, and the leader's log names it \
         (the session has {limit} acquisitions): find the program that fills it with `lockd \
         sessions`, or raise `acquisitions_per_session`, `bytes_per_identity` or \
         `bytes_per_cell` in [quota] of the nodes"
    )]
    AcquisitionsPerSession {
        /// The configured limit, or the session's acquisitions if a quota of bytes is reached.
        limit: u64,
    },
    /// A lock's queue has reached its quota of waiters.
    #[error(
        "lock {lock:?} has {limit} waiters, the most it may have: try again later, or raise \
         `waiters_per_lock` in [quota] of the nodes"
    )]
    WaitersPerLock {
        /// The lock whose queue is full.
        lock: LockName,
        /// The limit that the node's configuration sets for this quota.
        limit: u64,
    },
}

fn cycle_text(cycle: &[InCircle]) -> String {
    let steps: Vec<String> = cycle.iter().map(ToString::to_string).collect();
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
    /// The session belongs to another client identity, and remains open for that identity.
    OtherIdentity,
}
