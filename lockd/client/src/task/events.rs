//! Logs an unreachable cell, a lost connection and its recovery, a lost session and a lost lock,
//! each once.
//!
//! A lost connection is no warning, because every change of the leader ends a connection.

use std::time::Duration;

use lockd_protocol::SessionId;
use lockd_protocol::client::Answer;
use lockd_protocol::spans::CLIENT_EVENTS;

use crate::core::Time;
use crate::dial_history::DialHistory;
use crate::error::{ConnectError, LostReason};
use crate::lease::Grant;
use crate::trace::{Names, bounded};

/// Logs the start and the end of an outage, however many connections fail in between.
#[derive(Clone, Copy, Default)]
pub(super) enum ConnectionLog {
    /// No leader has answered yet. The call that waits for one reports the failures.
    #[default]
    Starting,
    /// No leader has answered a client that connects in the background. No call may be waiting to
    /// report the failures, so they are logged after `within`.
    Unattended {
        since: Time,
        within: Duration,
    },
    Served,
    LostAt(Time),
}

impl ConnectionLog {
    /// Returns the time at which [`ConnectionLog::tick`] must be called.
    pub(super) fn next_timeout(&self) -> Time {
        match self {
            ConnectionLog::Unattended { since, within } => since.after(*within),
            _ => Time::MAX,
        }
    }

    /// Warns if a client that connects in the background has not found a leader in time.
    pub(super) fn tick(&mut self, now: Time, history: &DialHistory) {
        if let ConnectionLog::Unattended { since, within } = *self
            && now >= self.next_timeout()
        {
            *self = ConnectionLog::LostAt(since);
            let reason = history.refusal().or_else(|| history.describe());
            let reason = reason.unwrap_or_else(|| history.no_leader(within).to_string());
            tracing::warn!(
                target: CLIENT_EVENTS,
                reason,
                "cannot reach the lockd cell; still trying"
            );
        }
    }

    /// Records that a connection has ended, or that its node does not lead.
    pub(super) fn lost(&mut self, now: Time, address: &str, reason: &str) {
        if matches!(self, ConnectionLog::Served) {
            *self = ConnectionLog::LostAt(now);
            tracing::info!(
                target: CLIENT_EVENTS,
                address,
                reason = bounded(reason),
                "lost the connection to the lockd leader; reconnecting"
            );
        }
    }

    /// Records the answer to a query, unless a follower could have sent it.
    pub(super) fn answered(&mut self, now: Time, address: &str, answer: &Answer) {
        match answer {
            Answer::Status(status) if !status.leading => {}
            Answer::Report(_) | Answer::Refused(_) => {}
            _ => self.served(now, address),
        }
    }

    /// Records a frame that only a leader sends.
    pub(super) fn served(&mut self, now: Time, address: &str) {
        if let ConnectionLog::LostAt(lost) = std::mem::replace(self, ConnectionLog::Served) {
            tracing::info!(
                target: CLIENT_EVENTS,
                address,
                after = ?now.since(lost),
                "reconnected to the lockd leader"
            );
        }
    }
}

/// Logs that the round trip to the cell is too long for a session's TTL.
pub(super) fn short_ttl(error: &ConnectError) {
    tracing::warn!(target: CLIENT_EVENTS, "{error}");
}

/// Logs the loss of a session. `unreachable` describes the nodes that could not be used.
pub(super) fn session_lost(session: SessionId, reason: &LostReason, unreachable: Option<&str>) {
    tracing::warn!(
        target: CLIENT_EVENTS,
        %session,
        reason = bounded(reason),
        unreachable,
        "lost the lockd session; the next acquisition opens a new one"
    );
}

/// Logs the loss of a grant, unless that was done before.
pub(super) fn lock_lost(grant: &Grant, reason: &LostReason) {
    if grant.mark_logged() {
        tracing::warn!(
            target: CLIENT_EVENTS,
            locks = %Names(&grant.locks),
            token = grant.locks.first().map(|lock| lock.token.0),
            session = %grant.lease.session,
            reason = bounded(reason),
            "lost a lock"
        );
    }
}
