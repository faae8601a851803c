//! Logs a lost connection and its recovery, a lost session and a lost lock, each once.
//!
//! Only the last two are warnings, because every change of the leader ends a connection.

use lockd_protocol::SessionId;
use lockd_protocol::client::Answer;
use lockd_protocol::spans::CLIENT_EVENTS;

use crate::core::Time;
use crate::error::LostReason;
use crate::lease::Grant;
use crate::trace::{Names, bounded};

/// Logs the start and the end of an outage, however many connections fail in between.
#[derive(Clone, Copy, Default)]
pub(super) enum ConnectionLog {
    /// No leader has answered yet. The call that waits for one reports the failures.
    #[default]
    Starting,
    Served,
    LostAt(Time),
}

impl ConnectionLog {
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
