//! Per-client quotas, which leave capacity for other clients.
//!
//! Quotas are the configuration of a node. The leader looks at them before it proposes anything, so
//! decided commands do not depend on them. Only the quotas of bytes count undecided commands.
//!
//! A request's refusal goes through the log too. An earlier copy of the request may already be
//! there, and the client must then get the answer to that copy.

use lockd_protocol::limits::ACQUISITIONS_PER_SESSION_MAX;
use paxos::Time;
use serde::{Deserialize, Serialize};

use crate::limits::{
    CELL_BYTES_DEFAULT, CLIENT_CONNECTIONS_MAX, IDENTITY_ALLOWANCE_BYTES, SESSIONS_MAX,
};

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
    /// The maximum estimated bytes of one identity's state; by default half of the cell's.
    pub bytes_per_identity: Option<u64>,
    /// The maximum estimated bytes of the cell's state.
    pub bytes_per_cell: Option<u64>,
}

impl Default for Quotas {
    fn default() -> Quotas {
        Quotas {
            sessions_per_identity: SESSIONS_MAX as u64 / 2,
            connections_per_identity: CLIENT_CONNECTIONS_MAX as u64 / 2,
            requests_per_second: 200_000,
            acquisitions_per_session: ACQUISITIONS_PER_SESSION_MAX as u64,
            waiters_per_lock: 100_000,
            bytes_per_identity: None,
            bytes_per_cell: None,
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
        for (kind, most) in [
            (QuotaKind::SessionsPerIdentity, SESSIONS_MAX as u64),
            (
                QuotaKind::ConnectionsPerIdentity,
                CLIENT_CONNECTIONS_MAX as u64,
            ),
            (QuotaKind::RequestsPerSecond, ANY),
            (
                QuotaKind::AcquisitionsPerSession,
                ACQUISITIONS_PER_SESSION_MAX as u64,
            ),
            (QuotaKind::WaitersPerLock, ANY),
        ] {
            if !(1..=most).contains(&self.limit(kind)) {
                return Err(format!("`{}` must be from 1 to {most}", kind.name()));
            }
        }
        let (least, cell) = (
            IDENTITY_ALLOWANCE_BYTES,
            self.limit(QuotaKind::BytesPerCell),
        );
        if cell < 2 * least {
            return Err(format!("`bytes_per_cell` must be at least {}", 2 * least));
        }
        if !(least..=cell).contains(&self.limit(QuotaKind::BytesPerIdentity)) {
            return Err(format!(
                "`bytes_per_identity` must be from {least} to `bytes_per_cell`, which is {cell}"
            ));
        }
        Ok(())
    }

    pub(super) fn limit(&self, kind: QuotaKind) -> u64 {
        let cell = self.bytes_per_cell.unwrap_or(CELL_BYTES_DEFAULT);
        match kind {
            QuotaKind::SessionsPerIdentity => self.sessions_per_identity,
            QuotaKind::ConnectionsPerIdentity => self.connections_per_identity,
            QuotaKind::RequestsPerSecond => self.requests_per_second,
            QuotaKind::AcquisitionsPerSession => self.acquisitions_per_session,
            QuotaKind::WaitersPerLock => self.waiters_per_lock,
            QuotaKind::BytesPerIdentity => self.bytes_per_identity.unwrap_or(cell / 2),
            QuotaKind::BytesPerCell => cell,
            QuotaKind::ConnectionsPerNode => CLIENT_CONNECTIONS_MAX as u64,
        }
    }
}

/// Names a field of [`Quotas`], or a node's fixed limit on connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaKind {
    SessionsPerIdentity,
    ConnectionsPerIdentity,
    RequestsPerSecond,
    AcquisitionsPerSession,
    WaitersPerLock,
    BytesPerIdentity,
    BytesPerCell,
    ConnectionsPerNode,
}

impl QuotaKind {
    /// All kinds of quota, in discriminant order.
    pub const ALL: [QuotaKind; 8] = [
        QuotaKind::SessionsPerIdentity,
        QuotaKind::ConnectionsPerIdentity,
        QuotaKind::RequestsPerSecond,
        QuotaKind::AcquisitionsPerSession,
        QuotaKind::WaitersPerLock,
        QuotaKind::BytesPerIdentity,
        QuotaKind::BytesPerCell,
        QuotaKind::ConnectionsPerNode,
    ];

    /// Returns the quota's name in the configuration, the log and the metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            QuotaKind::SessionsPerIdentity => "sessions_per_identity",
            QuotaKind::ConnectionsPerIdentity => "connections_per_identity",
            QuotaKind::RequestsPerSecond => "requests_per_second",
            QuotaKind::AcquisitionsPerSession => "acquisitions_per_session",
            QuotaKind::WaitersPerLock => "waiters_per_lock",
            QuotaKind::BytesPerIdentity => "bytes_per_identity",
            QuotaKind::BytesPerCell => "bytes_per_cell",
            QuotaKind::ConnectionsPerNode => "connections_per_node",
        }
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
