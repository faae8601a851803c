//! A node's metrics. The node counts in plain fields on its one thread, and copies them out on
//! request. This module does not format them.

mod jobs;
mod usage;

use lockd_protocol::client::{
    Answer, Change, EndReason, News, NodeFrame, Outcome, Refusal, Status,
};
use lockd_protocol::{LockName, Millis};
use paxos::message::{Body, Message};
use paxos::{Slot, Time};

pub(super) use self::jobs::ExpiredLocks;
pub use self::jobs::{DatedRun, JobMetrics, JobPage};
pub use self::usage::{IdentityMetrics, QuotaUsage, Usage};
use super::Core;
use super::quota::QuotaKind;
use crate::state::Effect;

/// Categories of refusals that matter to an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// A request was refused because the node is overloaded.
    Busy,
    /// A quota or another limit of one client is reached.
    Quota,
    /// A request was refused because the client lacks permission.
    Forbidden,
    /// An acquisition was refused because its wait would deadlock.
    Deadlock,
    /// The request is malformed, or conflicts with the client's holds.
    Invalid,
}

impl RefusalKind {
    /// All kinds of refusal, in discriminant order.
    pub const ALL: [RefusalKind; 5] = [
        RefusalKind::Busy,
        RefusalKind::Quota,
        RefusalKind::Forbidden,
        RefusalKind::Deadlock,
        RefusalKind::Invalid,
    ];

    /// Returns the name of this kind of refusal.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            RefusalKind::Busy => "busy",
            RefusalKind::Quota => "quota",
            RefusalKind::Forbidden => "forbidden",
            RefusalKind::Deadlock => "deadlock",
            RefusalKind::Invalid => "invalid",
        }
    }

    /// Returns the kind of refusal, if the frame refuses a client's request.
    pub(super) fn in_frame(frame: &NodeFrame) -> Option<RefusalKind> {
        let refusal = match frame {
            NodeFrame::Reply {
                outcome: Outcome::Refused(refusal),
                ..
            }
            | NodeFrame::Opened {
                result: Err(refusal),
                ..
            }
            | NodeFrame::Answer {
                answer: Answer::Refused(refusal),
                ..
            }
            | NodeFrame::News {
                news: News::Refused(refusal),
                ..
            } => refusal,
            _ => return None,
        };
        Some(RefusalKind::of(refusal))
    }

    fn of(refusal: &Refusal) -> RefusalKind {
        match refusal {
            Refusal::Busy => RefusalKind::Busy,
            Refusal::Quota { .. }
            | Refusal::TooManyAcquisitions(_)
            | Refusal::TooManyWatches(_) => RefusalKind::Quota,
            Refusal::NoRight { .. }
            | Refusal::NotOperator { .. }
            | Refusal::OtherIdentity { .. } => RefusalKind::Forbidden,
            Refusal::Deadlock(_) => RefusalKind::Deadlock,
            _ => RefusalKind::Invalid,
        }
    }
}

/// How many requests were refused, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusals([u64; RefusalKind::ALL.len()]);

impl Refusals {
    #[must_use]
    pub fn count(&self, kind: RefusalKind) -> u64 {
        self.0[kind as usize]
    }

    pub(super) fn note(&mut self, kind: RefusalKind) {
        self.0[kind as usize] += 1;
    }
}

/// Counters since the node started. Only the leader counts cell-wide events, so that the counters
/// of all nodes can be summed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub grants: u64,
    /// The number of acquisitions that had to wait in a queue.
    pub waits: u64,
    /// The number of grants that ended because their holder's session expired.
    pub expired_grants: u64,
    /// The number of grants that an operator took from their holders.
    pub broken_grants: u64,
    /// The number of sessions that expired because they were not renewed in time.
    pub expired_sessions: u64,
    /// The number of renewals that arrived after the log had recorded their sessions as not
    /// renewing.
    pub late_renewals: u64,
    /// The number of times that a quorum confirmed this node's leadership.
    pub confirm_rounds: u64,
    /// The number of refusals by each quota, in the order of [`QuotaKind::ALL`].
    pub quota_refusals: [u64; QuotaKind::ALL.len()],
    /// The decided slot last reported by a leader.
    pub(super) heard_decided: Slot,
}

impl Counts {
    /// Counts the new waits and the effects of an entry that the leader applied.
    pub(super) fn applied(&mut self, waits: u64, effects: &[Effect]) {
        self.waits += waits;
        effects.iter().for_each(|effect| self.note(effect));
    }

    fn note(&mut self, effect: &Effect) {
        match effect {
            Effect::Changed(event) => match event.change {
                Change::Granted => self.grants += 1,
                Change::Expired => self.expired_grants += 1,
                Change::Broken => self.broken_grants += 1,
                _ => {}
            },
            Effect::Ended {
                reason: EndReason::Expired,
                ..
            } => self.expired_sessions += 1,
            _ => {}
        }
    }

    /// Records the decided slot in a leader's message.
    pub(super) fn hear(&mut self, message: &Message) {
        if let Body::Accept(accept) = &message.body {
            self.heard_decided = accept.decided;
        }
    }
}

/// A snapshot of a node's metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// The node's status, as operators' status queries also return it.
    pub status: Status,
    /// Whether the node leads and can commit.
    pub established: bool,
    /// How much longer a cell that was restored from a backup grants no locks.
    pub pause: Option<Millis>,
    pub counts: Counts,
    pub refusals: Refusals,
    pub usage: Usage,
    /// The estimated memory of all sessions, locks and waits, bytes.
    pub state_bytes: u64,
    /// The number of log entries known to be decided but not yet applied.
    pub missing: u64,
    pub connections: u64,
    /// The number of client connections accepted since the node started.
    pub accepted: u64,
    /// The number of grants that are currently held.
    pub holds: u64,
    pub waiters: u64,
    /// The number of jobs on record.
    pub jobs: u64,
    /// The locks that have just expired under this leader, except those of recorded runs.
    pub expired_locks: Vec<LockName>,
    /// The bytes of commands that wait to be proposed to the log.
    pub pending_bytes: u64,
    /// The number of session renewals that wait for a quorum to confirm the leadership.
    pub pending_renewals: u64,
    /// The number of queries that wait for a quorum to confirm the leadership.
    pub pending_queries: u64,
    /// Length of the newest snapshot, bytes.
    pub snapshot_bytes: u64,
    /// Length of the entries since the newest snapshot, bytes.
    pub log_bytes: u64,
}

impl Core {
    /// Returns this node's current metrics.
    #[must_use]
    pub fn metrics(&self, now: Time) -> Metrics {
        let status = self.status(now);
        let leading = self.leading.as_ref();
        let known = match leading {
            Some(_) => status.decided,
            None => status.decided.max(self.counts.heard_decided.0),
        };
        let (snapshot_bytes, log_bytes) = self.compaction.bytes();
        Metrics {
            established: self.is_established(),
            pause: self.pause_left(now),
            counts: self.counts,
            refusals: self.clients.refusals(),
            usage: self.usage(),
            state_bytes: self.state.bytes(),
            missing: known.saturating_sub(status.applied),
            connections: self.clients.len() as u64,
            accepted: self.clients.joined_so_far(),
            holds: self.state.hold_count() as u64,
            waiters: self.state.waiter_count() as u64,
            jobs: self.state.job_count() as u64,
            expired_locks: self.expired_locks.recent(now),
            pending_bytes: self.proposals.bytes() as u64,
            pending_renewals: leading.map_or(0, |leading| leading.leases.pending() as u64),
            pending_queries: leading.map_or(0, |leading| leading.pending.len() as u64),
            snapshot_bytes,
            log_bytes,
            status,
        }
    }
}
