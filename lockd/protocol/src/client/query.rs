//! Queries about the state, their answers, and operators' requests to the leader.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::about::{About, Labels};
use super::outcome::Refusal;
use super::watch::Metadata;
use crate::types::{CellId, LockName, Millis, Mode, NodeId, SessionId, Token};

/// A question about the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Query {
    /// The status of the node and its cell. Any node answers from its local state.
    Status,
    /// Locks whose names begin with `prefix`, in order of name, after `after`.
    Locks {
        /// Prefix of the lock names.
        prefix: String,
        /// Last name of the previous page.
        after: Option<LockName>,
        /// Maximum number of items.
        limit: u32,
    },
    /// One page of the holders and waiters of a lock.
    Lock {
        /// The lock to describe.
        lock: LockName,
        /// How many holders to leave out.
        skip_holders: u32,
        /// How many waiters to leave out.
        skip_waiters: u32,
        /// Maximum number of holders, and of waiters.
        limit: u32,
    },
    /// Sessions in order of id, after `after`.
    Sessions {
        /// Where the previous page ended.
        after: Option<SessionId>,
        /// Only sessions that have all of these labels.
        labels: Labels,
        /// Maximum number of items.
        limit: u32,
    },
    /// An operator's request to change the membership. Idempotent, because it names the epoch to
    /// which it applies.
    Reconfigure {
        /// Epoch of the membership to change.
        epoch: u32,
        /// The requested change.
        change: MemberChange,
        /// Sizes of the next quorums, to prepare and to accept; majorities if not given.
        quorums: Option<(u8, u8)>,
        /// Proceed even if the reachable members of the new membership are fewer than a quorum.
        force: bool,
    },
    /// The node's [`Report`]. Any node answers it, without a quorum.
    Report,
    /// An operator's request to end the pause of a restored cell. The answer is the leader's
    /// [`Report`] from before the end is decided. Idempotent.
    EndPause {
        /// The reason, for the audit log.
        reason: String,
    },
}

/// Named facts about one node. Unlike [`Status`] it can grow, because readers ignore the names
/// that they do not know.
pub type Report = BTreeMap<String, String>;

/// In a [`Report`]: the milliseconds for which a restored cell still grants nothing. Absent if the
/// cell is not paused.
pub const REPORT_PAUSE_MS: &str = "pause_ms";

/// Prefix of the identity of each session that a restored cell took from its backup. No certificate
/// can name such an identity.
pub const LOST_PREFIX: &str = "lost: ";

/// How the members of a cell are to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberChange {
    /// A node joins.
    Add {
        /// The new node's number, never used before.
        node: NodeId,
        /// The new node's address, `host:port`.
        address: String,
    },
    /// A node leaves for good.
    Remove {
        /// The node that leaves.
        node: NodeId,
    },
    /// A node replaces another one. If `old` equals `new`, only the node's address changes.
    Replace {
        /// The node that leaves.
        old: NodeId,
        /// The node that joins.
        new: NodeId,
        /// The new node's address, `host:port`.
        address: String,
    },
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberChange::Add { node, address } => write!(f, "add node {node} at {address}"),
            MemberChange::Remove { node } => write!(f, "remove node {node}"),
            MemberChange::Replace { old, new, address } if old == new => {
                write!(f, "move node {old} to {address}")
            }
            MemberChange::Replace { old, new, address } => {
                write!(f, "replace node {old} with node {new} at {address}")
            }
        }
    }
}

/// The reason why a membership change was refused. A refused change has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum ReconfigureRefusal {
    /// The certificate is not an operator's.
    #[error("only an operator may change the members: use the `operator` identity")]
    NotOperator,
    /// The membership is not in the epoch that the request named.
    #[error("the cell is in epoch {epoch} by now: look at `lockd member ls` and ask again")]
    OtherEpoch {
        /// The current epoch of the membership.
        epoch: u32,
    },
    /// Another change is in progress, or the leader is new.
    #[error("the membership is being changed, or the leader is new: ask again in a moment")]
    InProgress,
    /// The joining node has not contacted the leader.
    #[error("node {node} has not reached the leader: start it, and see what it says")]
    NotSeen {
        /// The node that was to join.
        node: NodeId,
    },
    /// The joining node's log is too far behind.
    #[error("node {node} has {durable} of {decided} log entries: wait until it has caught up")]
    NotCaughtUp {
        /// The node that was to join.
        node: NodeId,
        /// The joining node's last durable slot.
        durable: u64,
        /// The cell's last decided slot.
        decided: u64,
    },
    /// The node to remove is not a member.
    #[error("node {node} is no member of the cell")]
    Unknown {
        /// The node that was to leave.
        node: NodeId,
    },
    /// The joining node's number was used before.
    #[error(
        "node {node}: numbers up to {newest} have been given, each for good; prepare a new node \
         with `lockd member prepare`"
    )]
    NumberUsed {
        /// The node that was to join.
        node: NodeId,
        /// The highest node number used so far.
        newest: NodeId,
    },
    /// Too few members of the new membership are reachable for the cell to make progress.
    #[error(
        "only {reachable} of the next members can be reached, and {needed} are needed: the cell \
         would stand still; bring nodes back first, or insist with --force"
    )]
    WouldStandStill {
        /// Number of members that the leader can reach, itself included.
        reachable: u32,
        /// The quorum size.
        needed: u32,
    },
    /// The new membership would be invalid.
    #[error("{0}")]
    Invalid(String),
}

/// Answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Answer {
    /// To [`Query::Status`].
    Status(Status),
    /// To [`Query::Locks`].
    Locks {
        /// One page of the matching locks.
        locks: Vec<LockSummary>,
        /// Whether there are more.
        more: bool,
    },
    /// To [`Query::Lock`]: `None` if the lock has no holders or waiters.
    Lock(Option<LockDetail>),
    /// To [`Query::Sessions`].
    Sessions {
        /// One page of the sessions.
        sessions: Vec<SessionSummary>,
        /// Cursor for the next page, if there may be one. It can lie past this page's last session.
        next: Option<SessionId>,
    },
    /// The query was refused.
    Refused(Refusal),
    /// To [`Query::Reconfigure`]: the change has begun, and completes with the next epoch.
    Reconfiguring,
    /// To [`Query::Reconfigure`]: the change was refused.
    NotReconfigured(ReconfigureRefusal),
    /// To [`Query::Report`].
    Report(Report),
}

/// The status of a node and its cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node that answers.
    pub node: NodeId,
    /// The cell that the node belongs to.
    pub cell: CellId,
    /// Whether this node is the leader.
    pub leading: bool,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Round of the ballot that this node follows or leads.
    pub round: u64,
    /// Highest slot that this node knows to be decided.
    pub decided: u64,
    /// Highest slot applied to this node's state.
    pub applied: u64,
    /// Members of the cell with their addresses for clients.
    pub members: Vec<(NodeId, String)>,
    /// Number of sessions in this node's state.
    pub sessions: u64,
    /// Number of locks in this node's state.
    pub locks: u64,
    /// Highest token granted in this node's state.
    pub last_token: Token,
    /// Whether this node is a voter.
    pub votes: bool,
    /// Epoch of the membership that this node knows.
    pub epoch: u32,
    /// Sizes of the prepare and accept quorums.
    pub quorums: (u8, u8),
    /// The highest node number ever given to a member.
    pub newest: NodeId,
    /// Last slot of this node's newest snapshot; 0 if there is none.
    pub snapshot: u64,
    /// First slot of this node's log.
    pub log_first: u64,
    /// Last slot of this node's log.
    pub log_end: u64,
    /// Damaged places found on this node's disk since the node started.
    pub damaged: u64,
    /// Damaged entries repaired from peers since the node started.
    pub repaired: u64,
    /// On a leader: the health of the other voters and learners.
    pub others: Vec<NodeStanding>,
    /// Time since the node started.
    pub uptime: Millis,
    /// Version of the program.
    pub program: String,
}

/// The health of another node, as seen by the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStanding {
    /// The node that this entry describes.
    pub node: NodeId,
    /// Whether the node is a voter.
    pub votes: bool,
    /// The node's last slot known to be durable.
    pub durable: u64,
    /// Time since the leader last heard from the node; `None` for a learner.
    pub silent: Option<Millis>,
}

/// Marks an answer from one node's own state, which may lag behind the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stale {
    /// The node that answered.
    pub node: NodeId,
    /// The last slot applied to that node's state.
    pub applied: u64,
}

/// The duration of a hold or wait, by the leader's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Age {
    /// The elapsed time that the leader has observed.
    pub span: Millis,
    /// Whether `span` is only a lower bound, because the hold or wait predates this leader.
    pub at_least: bool,
}

/// A lock in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSummary {
    /// The lock that this entry describes.
    pub lock: LockName,
    /// The mode in which the lock is held; `None` if it only has waiters.
    pub mode: Option<Mode>,
    /// Number of holders.
    pub holders: u32,
    /// The session that has held the lock longest.
    pub holder: Option<SessionId>,
    /// The identity of `holder`.
    pub identity: Option<String>,
    /// How long `holder` has held the lock. Only a leader reports this.
    pub held: Option<Age>,
    /// Token of the newest grant.
    pub token: Option<Token>,
    /// Number of waiters.
    pub waiters: u32,
}

/// A lock, its holders and its queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockDetail {
    /// The lock as it appears in a listing.
    pub summary: LockSummary,
    /// The length of the lock's closure, if it is closed because a holder's session expired.
    pub closed: Option<Millis>,
    /// The holders in token order, after those skipped.
    pub holders: Vec<HolderSummary>,
    /// Whether there are more holders.
    pub more_holders: bool,
    /// The queue, in order, after those left out.
    pub waiters: Vec<WaiterSummary>,
    /// Whether there are more waiters.
    pub more_waiters: bool,
}

/// One holder of a lock, in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderSummary {
    /// The session that holds the lock.
    pub session: SessionId,
    /// The identity that opened the session.
    pub identity: String,
    /// The session's description and labels.
    pub about: About,
    /// The owner within the session, if the acquisition named one.
    pub owner: Option<String>,
    /// How long the lock has been held. Only a leader reports this.
    pub age: Option<Age>,
    /// Token of the grant.
    pub token: Token,
    /// Which permit of a semaphore, counted from 0; 0 in other modes.
    pub slot: u32,
    /// How many times the lock is held under this token.
    pub times: u32,
    /// The operator's reason, if the grant is being broken.
    pub breaking: Option<String>,
    /// Metadata attached by the holder.
    pub metadata: Option<Metadata>,
}

impl HolderSummary {
    /// Whether a restored cell knows this grant only from its backup. The lost cell may have given
    /// the lock to another holder since, so the grant does not prove that its token is current.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.identity.starts_with(LOST_PREFIX)
    }
}

/// One waiter in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaiterSummary {
    /// The session that waits.
    pub session: SessionId,
    /// The identity that opened the session.
    pub identity: String,
    /// The session's description and labels.
    pub about: About,
    /// The owner within the session, if the acquisition named one.
    pub owner: Option<String>,
    /// How long the acquisition has waited. Only a leader reports this.
    pub age: Option<Age>,
    /// The requested mode.
    pub mode: Mode,
    /// Number of locks that the acquisition waits for, including this one.
    pub locks: u32,
}

/// A session in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSummary {
    /// The id that the cell gave the session.
    pub session: SessionId,
    /// The identity that opened the session: the name in the client's certificate.
    pub identity: String,
    /// The session's description and labels.
    pub about: About,
    /// The client's address. Reported only by a leader to which the client is connected.
    pub address: Option<String>,
    /// How long the session lives without a renewal.
    pub ttl: Millis,
    /// The remaining TTL. Only a leader reports this.
    pub ttl_left: Option<Millis>,
    /// Locks held.
    pub holds: u32,
    /// Locks waited for.
    pub waits: u32,
}
