//! Per-client quotas, which leave capacity for other clients.
//!
//! Quotas are the configuration of a node. The leader looks at them before it proposes anything, so
//! decided commands do not depend on them; commands on their way into the log are not counted.
//!
//! A request's refusal goes through the log too. An earlier copy of the request may already be
//! there, and the client must then get the answer to that copy.

use lockd_protocol::SessionId;
use lockd_protocol::client::{Operation, Quota, Wait};
use lockd_protocol::limits::ACQUISITIONS_PER_SESSION_MAX;
use paxos::Time;
use serde::{Deserialize, Serialize};

use crate::limits::{CLIENT_CONNECTIONS_MAX, SESSIONS_MAX};
use crate::state::State;

/// The `[quota]` section of a node's configuration. Should be the same on every node, because the
/// leader applies its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Quotas {
    /// The maximum number of sessions per client identity.
    pub sessions_per_identity: u64,
    /// The maximum number of connections from one client identity to this node.
    pub connections_per_identity: u64,
    /// The maximum number of requests, session openings and queries per second from one client
    /// identity.
    pub requests_per_second: u64,
    /// The maximum number of acquisitions per session, whether held or waiting.
    pub acquisitions_per_session: u64,
    /// The maximum number of waiters in one lock's queue.
    pub waiters_per_lock: u64,
}

impl Default for Quotas {
    fn default() -> Quotas {
        Quotas {
            sessions_per_identity: SESSIONS_MAX as u64 / 2,
            connections_per_identity: CLIENT_CONNECTIONS_MAX as u64 / 2,
            requests_per_second: 200_000,
            acquisitions_per_session: ACQUISITIONS_PER_SESSION_MAX as u64,
            waiters_per_lock: 100_000,
        }
    }
}

/// Upper bound for quotas, above any request rate or queue length that a node can reach.
const ANY: u64 = 1_000_000_000;

impl Quotas {
    /// Returns whether all quotas have their default values.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Quotas::default()
    }

    /// Checks that each quota is within its range.
    ///
    /// # Errors
    /// Names the field and its range.
    pub fn check(&self) -> Result<(), String> {
        let sessions = SESSIONS_MAX as u64;
        let connections = CLIENT_CONNECTIONS_MAX as u64;
        let acquisitions = ACQUISITIONS_PER_SESSION_MAX as u64;
        let fields = [
            (
                "sessions_per_identity",
                self.sessions_per_identity,
                sessions,
            ),
            (
                "connections_per_identity",
                self.connections_per_identity,
                connections,
            ),
            ("requests_per_second", self.requests_per_second, ANY),
            (
                "acquisitions_per_session",
                self.acquisitions_per_session,
                acquisitions,
            ),
            ("waiters_per_lock", self.waiters_per_lock, ANY),
        ];
        let wrong = |(_, value, most): &&(&str, u64, u64)| !(1..=*most).contains(value);
        match fields.iter().find(wrong) {
            Some((field, _, most)) => Err(format!("`{field}` must be from 1 to {most}")),
            None => Ok(()),
        }
    }

    /// The quota that an operation would exceed, if it were executed now.
    pub(super) fn exceeded(
        &self,
        state: &State,
        session: SessionId,
        operation: &Operation,
    ) -> Option<Quota> {
        let Operation::Acquire(acquire) = operation else {
            return None;
        };
        let limit = self.acquisitions_per_session;
        if state.acquisitions_of(session) as u64 >= limit {
            return Some(Quota::AcquisitionsPerSession { limit });
        }
        let limit = self.waiters_per_lock;
        if acquire.wait == Wait::Try || (state.waiter_count() as u64) < limit {
            return None;
        }
        let mut wants = acquire.wants.each().iter();
        let full = wants.find(|want| state.waiters_of(&want.lock) as u64 >= limit)?;
        let lock = full.lock.clone();
        Some(Quota::WaitersPerLock { lock, limit })
    }
}

/// A token bucket that limits one identity's request rate.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rate {
    /// The remaining allowance in the rate limiter's bucket, in millionths of a request.
    left: u64,
    at: Option<Time>,
}

const REQUEST: u64 = 1_000_000;

impl Rate {
    /// Takes one request from the bucket. Returns `false` if the bucket is empty.
    pub(super) fn take(&mut self, now: Time, per_second: u64) -> bool {
        let full = per_second.saturating_mul(REQUEST);
        let gained = match self.at {
            Some(at) => now.micros_since(at).saturating_mul(per_second),
            None => full,
        };
        self.at = Some(now);
        self.left = self.left.saturating_add(gained).min(full);
        let enough = self.left >= REQUEST;
        if enough {
            self.left -= REQUEST;
        }
        enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_of_one_second() {
        let mut rate = Rate::default();
        let taken = |rate: &mut Rate, at| (0..100).filter(|_| rate.take(Time(at), 10)).count();
        assert_eq!(taken(&mut rate, 5_000_000), 10);
        assert_eq!(taken(&mut rate, 5_300_000), 3);
        assert_eq!(taken(&mut rate, 5_300_001), 0);
        assert_eq!(taken(&mut rate, 99_000_000), 10);
    }
}
