//! Queries about the state, their answers, and operators' requests to the leader.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::about::{About, Labels};
use super::outcome::Refusal;
use super::runs::{Job, LoginUse};
use super::watch::Metadata;
use crate::types::{CellId, LockName, Millis, Mode, NodeId, SessionId, Token};

/// A client's query about the state of the cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Query {
    /// The status of the node and its cell. Any node answers from its local state.
    Status,
    /// Lists the locks whose names begin with `prefix`, in order of name, starting after the name
    /// `after`.
    Locks {
        /// Only locks whose names begin with this prefix are listed.
        prefix: String,
        /// The last lock name of the previous page, after which the listing continues.
        after: Option<LockName>,
        /// The maximum number of items on the requested page.
        limit: u32,
    },
    /// One page of the holders and waiters of a lock.
    Lock {
        /// The lock to describe.
        lock: LockName,
        /// How many of the lock's holders to skip, for pagination.
        skip_holders: u32,
        /// How many of the lock's waiters to skip, for pagination.
        skip_waiters: u32,
        /// The maximum number of holders on the requested page, and likewise of waiters.
        limit: u32,
    },
    /// Lists sessions in order of id, starting after the id `after`.
    Sessions {
        /// The session id at which the previous page ended, and after which the listing continues.
        after: Option<SessionId>,
        /// Only sessions that have all of these labels are listed.
        labels: Labels,
        /// The maximum number of items on the requested page.
        limit: u32,
    },
    /// An operator's request to change the membership. Idempotent, because it names the epoch to
    /// which it applies.
    Reconfigure {
        /// Epoch of the membership to change.
        epoch: u32,
        /// The requested change to the cell's membership.
        change: MemberChange,
        /// The sizes of the new membership's prepare and accept quorums; majorities if not given.
        quorums: Option<(u8, u8)>,
        /// Whether to change the membership even if fewer than a quorum of the new members are
        /// reachable.
        force: bool,
    },
    /// Asks for the node's [`Report`] of named facts about itself. Any node answers, without a
    /// quorum.
    Report,
    /// An operator's request to end the pause in which a restored cell grants no locks. The answer
    /// is the leader's [`Report`] from before the end is decided. Idempotent.
    EndPause {
        /// The operator's reason for ending the pause after a restore, for the audit log.
        reason: String,
    },
    /// The record of one scheduled job.
    Job {
        /// The name of the job and of its lock.
        lock: LockName,
    },
    /// Lists the records of scheduled jobs, in order of name.
    Jobs {
        /// Only jobs whose names begin with this prefix are listed.
        prefix: String,
        /// The last name of the previous page.
        after: Option<LockName>,
    },
    /// A gateway's check of a fenced login, which the leader notes. The answer is an
    /// [`Answer::Lock`] with this one holder, or without a lock if the grant has ended.
    Login {
        /// The lock that the login claims.
        lock: LockName,
        /// The token that the login claims.
        token: Token,
    },
    /// Asks whether a gateway has checked a login under a current grant.
    Receipt {
        /// The granted lock.
        lock: LockName,
        /// The grant's token.
        token: Token,
    },
    /// Asks the leader to expire a session of the same identity now, because all processes that
    /// relied on it are dead. Idempotent.
    Expire {
        /// The abandoned session.
        session: SessionId,
    },
}

/// Named facts about one node. Unlike [`Status`] it can grow, because readers ignore the names
/// that they do not know.
pub type Report = BTreeMap<String, String>;

/// In a [`Report`]: the milliseconds for which a restored cell still grants nothing. Absent if the
/// cell is not paused.
pub const REPORT_PAUSE_MS: &str = "pause_ms";

/// In a [`Report`]: a sentence that says why the node has no leader. Absent if it has one.
pub const REPORT_NO_LEADER: &str = "no_leader";

/// Prefix of the identity of each session that a restored cell took from its backup. No certificate
/// can name such an identity.
pub const LOST_PREFIX: &str = "lost: ";

/// How the members of a cell are to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberChange {
    /// Adds a node to the cell's membership.
    Add {
        /// The new node's number, never used before.
        node: NodeId,
        /// The new node's address, `host:port`.
        address: String,
    },
    /// Removes a node from the cell's membership permanently.
    Remove {
        /// The number of the node that leaves the cell.
        node: NodeId,
    },
    /// A node replaces another one. If `old` equals `new`, only the node's address changes.
    Replace {
        /// The number of the node that leaves the cell.
        old: NodeId,
        /// The number of the node that joins the cell in place of the old one.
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
    /// The client's certificate is not an operator's, and only operators may change the membership.
    #[error("only an operator may change the members: use the `operator` identity")]
    NotOperator,
    /// The membership is not in the epoch that the request named.
    #[error(
        "the membership has changed meanwhile, and is in epoch {epoch} (its version number): check \
         `lockd member ls`, and repeat the command"
    )]
    OtherEpoch {
        /// The current epoch of the membership.
        epoch: u32,
    },
    /// Another membership change is in progress, or the leader has only just been elected.
    #[error("the membership is being changed, or the leader is new: ask again in a moment")]
    InProgress,
    /// The joining node has not contacted the leader, or has not answered at the given address.
    #[error(
        "node {node} has not reached the leader, or has not answered at the given address yet: \
         check that it is running, and read its log"
    )]
    NotSeen {
        /// The number of the node that was to join the cell.
        node: NodeId,
    },
    /// The joining node's log is too far behind.
    #[error("node {node} has {durable} of {decided} log entries: wait until it has caught up")]
    NotCaughtUp {
        /// The number of the node that was to join the cell.
        node: NodeId,
        /// The joining node's last durable slot.
        durable: u64,
        /// The cell's last decided slot.
        decided: u64,
    },
    /// The node to remove is not a member.
    #[error("node {node} is no member of the cell: `lockd member ls` lists the members")]
    Unknown {
        /// The number of the node that was to be removed from the cell.
        node: NodeId,
    },
    /// The joining node's number was used before.
    #[error(
        "node {node}: numbers up to {newest} have been used, and are never reused; prepare a new \
         node with `lockd member prepare`"
    )]
    NumberUsed {
        /// The number of the node that was to join the cell.
        node: NodeId,
        /// The highest node number used so far.
        newest: NodeId,
    },
    /// Too few members of the new membership are reachable for the cell to make progress.
    #[error(
        "only {reachable} members of the new membership can be reached, and a quorum needs \
         {needed}: the cell would stand still; bring nodes back first, or insist with --force"
    )]
    WouldStandStill {
        /// Number of members that the leader can reach, itself included.
        reachable: u32,
        /// The number of members that a quorum of the new membership needs.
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
    /// The node's status, in answer to [`Query::Status`].
    Status(Status),
    /// One page of locks, in answer to [`Query::Locks`].
    Locks {
        /// One page of the matching locks.
        locks: Vec<LockSummary>,
        /// Whether more matching locks follow this page.
        more: bool,
    },
    /// A lock's holders and waiters, in answer to [`Query::Lock`]; `None` if the lock has neither.
    Lock(Option<LockDetail>),
    /// One page of sessions, in answer to [`Query::Sessions`].
    Sessions {
        /// The sessions on this page of the listing.
        sessions: Vec<SessionSummary>,
        /// Cursor for the next page, if there may be one. It can lie past this page's last session.
        next: Option<SessionId>,
    },
    /// The query was refused.
    Refused(Refusal),
    /// The answer to an accepted [`Query::Reconfigure`]: the membership change has begun, and
    /// completes with the next epoch.
    Reconfiguring,
    /// The answer to a refused [`Query::Reconfigure`], with the reason.
    NotReconfigured(ReconfigureRefusal),
    /// Named facts about the node, in answer to [`Query::Report`].
    Report(Report),
    /// One page of jobs, in answer to [`Query::Jobs`] or [`Query::Job`].
    Jobs {
        /// The jobs on this page.
        jobs: Vec<Job>,
        /// Whether more matching jobs follow this page.
        more: bool,
    },
    /// The answer to [`Query::Receipt`].
    Receipt(LoginUse),
    /// The answer to [`Query::Expire`].
    Expiring {
        /// Whether the session is gone. Until then, an election can void the request.
        has_ended: bool,
    },
}

/// The status of a node and its cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The number of the node that reports this status.
    pub node: NodeId,
    /// The cell that the node belongs to.
    pub cell: CellId,
    /// Whether this node is the leader.
    pub leading: bool,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The round number of the Paxos ballot under which this node follows or leads.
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
    /// The highest node number ever given to a member of the cell.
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
    /// The version of lockd that the node runs.
    pub program: String,
}

/// The health of another node, as seen by the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStanding {
    /// The number of the node whose health is described.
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
    /// The node that answered the query from its own, possibly stale, state.
    pub node: NodeId,
    /// The last log slot that the answering node had applied.
    pub applied: u64,
}

/// The duration of a hold or wait, by the leader's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Age {
    /// How long the hold or wait has lasted, as far as the leader has observed it.
    pub span: Millis,
    /// Whether `span` is only a lower bound, because the hold or wait predates this leader.
    pub at_least: bool,
}

/// A summary of one lock, in a listing of locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSummary {
    /// The name of the listed lock.
    pub lock: LockName,
    /// The mode in which the lock is held; `None` if it only has waiters.
    pub mode: Option<Mode>,
    /// The number of the lock's current holders.
    pub holders: u32,
    /// The session that has held the lock longest.
    pub holder: Option<SessionId>,
    /// The client identity of the lock's oldest holder.
    pub identity: Option<String>,
    /// How long the oldest holder has held the lock. Only a leader reports this.
    pub held: Option<Age>,
    /// The token of the lock's newest grant.
    pub token: Option<Token>,
    /// The number of waiters in the lock's queue.
    pub waiters: u32,
}

/// A lock, its holders and its queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockDetail {
    /// The lock as it appears in a listing.
    pub summary: LockSummary,
    /// The delay for which the lock is unavailable after a holder's session expired; `None` if no
    /// such delay is in effect.
    pub closed: Option<Millis>,
    /// One page of the lock's holders, in token order.
    pub holders: Vec<HolderSummary>,
    /// Whether the lock has more holders after this page.
    pub more_holders: bool,
    /// One page of the lock's waiters, in queue order.
    pub waiters: Vec<WaiterSummary>,
    /// Whether the lock has more waiters after this page.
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
    /// The owner (such as a thread) within the session, if the acquisition named one.
    pub owner: Option<String>,
    /// How long the lock has been held. Only a leader reports this.
    pub age: Option<Age>,
    /// The fencing token of this holder's grant.
    pub token: Token,
    /// The number of the held semaphore permit, counted from 0; 0 for other kinds of lock.
    pub slot: u32,
    /// How many times the holder has acquired the lock reentrantly under this token.
    pub times: u32,
    /// The operator's reason, if the grant is being broken.
    pub breaking: Option<String>,
    /// The metadata that the holder has attached to its grant.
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
    /// The session that waits for the lock.
    pub session: SessionId,
    /// The identity that opened the session.
    pub identity: String,
    /// The session's description and labels.
    pub about: About,
    /// The owner (such as a thread) within the session, if the acquisition named one.
    pub owner: Option<String>,
    /// How long the acquisition has waited. Only a leader reports this.
    pub age: Option<Age>,
    /// The mode in which the waiter wants to hold the lock.
    pub mode: Mode,
    /// Number of locks that the acquisition waits for, including this one.
    pub locks: u32,
}

/// A summary of one session, in a listing of sessions.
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
    /// The time until the session expires unless it is renewed. Only a leader reports this.
    pub ttl_left: Option<Millis>,
    /// The number of locks that the session holds.
    pub holds: u32,
    /// The number of locks that the session waits for.
    pub waits: u32,
}
