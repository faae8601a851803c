//! Checks connections, openings and requests against the quotas, and reports each refusal.
//!
//! A refusal for bytes borrows the [`Quota`] of acquisitions or sessions. Refusals enter the log
//! and the snapshots, where a new variant would stop the nodes of earlier releases.

use std::sync::Arc;

use lockd_protocol::client::{Acquire, Operation, Quota, Wait};
use lockd_protocol::roles::Role;
use lockd_protocol::{LockName, Nonce, Sequence, SessionId};
use paxos::Time;

use super::Core;
use super::clients::ConnectionId;
use super::quota::QuotaKind;
use super::reservations::CommandId;
use crate::limits::{CLIENT_CONNECTIONS_MAX, IDENTITY_ALLOWANCE_BYTES, OPERATOR_CONNECTIONS_MIN};

/// The largest session and the longest queue that requests have met at half of their quota or more.
/// The metrics read their sizes, and so need not scan the state.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Fullest {
    pub(super) session: Option<SessionId>,
    /// A lock, and the last identity that asked to wait for it.
    pub(super) queue: Option<(LockName, Arc<str>)>,
}

/// The origin of a refused connection or request, for the log.
struct Origin {
    identity: Arc<str>,
    address: Option<String>,
    session: Option<SessionId>,
}

impl Core {
    /// Checks that a new connection is within the limits of the node and of its identity. Without
    /// `has_socket`, the transport has room only for operators.
    ///
    /// # Errors
    /// The reason to send to the client.
    pub fn admit_connection(
        &mut self,
        role: &Role,
        address: String,
        has_socket: bool,
    ) -> Result<(), String> {
        let identity: Arc<str> = role.identity().into();
        let most = self.settings.quotas.connections_per_identity;
        let is_full = !has_socket || self.clients.len() >= CLIENT_CONNECTIONS_MAX;
        let has_reserve = matches!(role, Role::Operator(_))
            && self.clients.operators() < OPERATOR_CONNECTIONS_MIN;
        let (quota, reason) = if self.clients.connections_of(&identity) >= most {
            // A relayed client has dialled another node.
            let node = self.settings.node;
            let reason = format!(
                "identity {identity:?} has {most} connections to node {node}, the most it may \
                 have: close some, or raise `connections_per_identity` in [quota] of the nodes"
            );
            (QuotaKind::ConnectionsPerIdentity, reason)
        } else if is_full && !has_reserve {
            let reason = "this node has too many connections: its metrics name the identities \
                          with the most";
            (QuotaKind::ConnectionsPerNode, reason.to_owned())
        } else {
            return Ok(());
        };
        self.clients.count_refused_connection(&identity);
        let origin = Origin {
            identity,
            address: Some(address),
            session: None,
        };
        self.report_from(quota, origin);
        Err(reason)
    }

    /// Counts a request against the rate quota, and fails if the quota is exceeded.
    pub(super) fn count_request(
        &mut self,
        now: Time,
        connection: ConnectionId,
    ) -> Result<(), Quota> {
        let limit = self.settings.quotas.requests_per_second;
        if self.clients.count_request(now, connection, limit) {
            return Ok(());
        }
        self.report_refusal(QuotaKind::RequestsPerSecond, connection, None);
        let identity = self.clients.identity(connection).to_owned();
        Err(Quota::RequestsPerSecond { identity, limit })
    }

    /// Returns the quota that refuses a session of `growth` bytes, if any.
    pub(super) fn quota_of_opening(
        &mut self,
        connection: ConnectionId,
        nonce: Nonce,
        growth: u64,
    ) -> Option<Quota> {
        if self.state.is_opened(nonce) {
            return None;
        }
        let identity = self.clients.identity(connection);
        let sessions = (self.state.sessions_of(identity) + self.clients.opening(connection)) as u64;
        let most = self.settings.quotas.sessions_per_identity;
        let kind = match sessions >= most {
            true => QuotaKind::SessionsPerIdentity,
            false => self.exceeded_bytes(connection, CommandId::Open(nonce), growth)?,
        };
        let (identity, limit) = (identity.to_owned(), sessions.min(most));
        self.report_refusal(kind, connection, None);
        Some(Quota::SessionsPerIdentity { identity, limit })
    }

    /// Returns the quota that refuses a new request which adds `growth` bytes, if any.
    pub(super) fn quota_of_request(
        &mut self,
        connection: ConnectionId,
        (session, sequence): (SessionId, Sequence),
        operation: &Operation,
        growth: u64,
    ) -> Option<Quota> {
        let by_count = match operation {
            Operation::Acquire(acquire) => self
                .exceeded_acquisitions(session)
                .or_else(|| self.exceeded_waiters(connection, acquire)),
            _ => None,
        };
        let (kind, quota) = by_count.or_else(|| {
            let command = CommandId::Request(session, sequence);
            let kind = self.exceeded_bytes(connection, command, growth)?;
            let limit = self.state.acquisitions_of(session) as u64;
            Some((kind, Quota::AcquisitionsPerSession { limit }))
        })?;
        self.report_refusal(kind, connection, Some(session));
        Some(quota)
    }

    /// Counts a proposed command's growth against the quotas until the command is applied.
    pub(super) fn reserve(&mut self, connection: ConnectionId, command: CommandId, growth: u64) {
        if let Some(leading) = self.leading.as_mut().filter(|_| growth > 0) {
            let identity = self.clients.shared_identity(connection);
            leading.reservations.reserve(command, identity, growth);
        }
    }

    fn exceeded_acquisitions(&mut self, session: SessionId) -> Option<(QuotaKind, Quota)> {
        let limit = self.settings.quotas.acquisitions_per_session;
        let size_of = |session| self.state.acquisitions_of(session) as u64;
        let size = size_of(session);
        let fullest = &mut self.leading.as_mut()?.fullest.session;
        if size >= limit / 2 && fullest.is_none_or(|other| size >= size_of(other)) {
            *fullest = Some(session);
        }
        let quota = Quota::AcquisitionsPerSession { limit };
        (size >= limit).then_some((QuotaKind::AcquisitionsPerSession, quota))
    }

    fn exceeded_waiters(
        &mut self,
        connection: ConnectionId,
        acquire: &Acquire,
    ) -> Option<(QuotaKind, Quota)> {
        let limit = self.settings.quotas.waiters_per_lock;
        if acquire.wait == Wait::Try || (self.state.waiter_count() as u64) < limit / 2 {
            return None;
        }
        let size_of = |lock: &LockName| self.state.waiters_of(lock) as u64;
        let fullest = &mut self.leading.as_mut()?.fullest.queue;
        for want in acquire.wants.each() {
            let size = size_of(&want.lock);
            if size >= limit / 2 && fullest.as_ref().is_none_or(|(it, _)| size >= size_of(it)) {
                *fullest = Some((want.lock.clone(), self.clients.shared_identity(connection)));
            }
            if size >= limit {
                let lock = want.lock.clone();
                return Some((
                    QuotaKind::WaitersPerLock,
                    Quota::WaitersPerLock { lock, limit },
                ));
            }
        }
        None
    }

    fn exceeded_bytes(
        &self,
        connection: ConnectionId,
        command: CommandId,
        growth: u64,
    ) -> Option<QuotaKind> {
        let reserved = &self.leading.as_ref()?.reservations;
        let cell_limit = self.settings.quotas.limit(QuotaKind::BytesPerCell);
        let own_limit = self.settings.quotas.limit(QuotaKind::BytesPerIdentity);
        let cell = self.state.bytes() + reserved.total() + growth;
        if growth == 0 || cell <= own_limit.min(cell_limit) {
            return None;
        }
        let identity = self.clients.identity(connection);
        let own = self.state.bytes_of(identity) + reserved.of_identity(identity) + growth;
        if own <= IDENTITY_ALLOWANCE_BYTES
            || self.clients.is_operator(connection)
            || reserved.cover(command, growth)
        {
            None
        } else if own > own_limit {
            Some(QuotaKind::BytesPerIdentity)
        } else {
            (cell > cell_limit).then_some(QuotaKind::BytesPerCell)
        }
    }

    fn report_refusal(
        &mut self,
        quota: QuotaKind,
        connection: ConnectionId,
        session: Option<SessionId>,
    ) {
        let origin = Origin {
            identity: self.clients.shared_identity(connection),
            address: self.clients.address(connection).map(str::to_owned),
            session,
        };
        self.report_from(quota, origin);
    }

    /// Counts a refusal, and logs it unless the quota has just refused the same identity.
    fn report_from(&mut self, quota: QuotaKind, origin: Origin) {
        self.counts.quota_refusals[quota as usize] += 1;
        if self
            .clients
            .identities
            .entry(&origin.identity)
            .may_log(quota)
        {
            tracing::warn!(
                quota = quota.name(),
                identity = &*origin.identity,
                address = origin.address,
                program = origin.session.and_then(|it| self.state.description_of(it)),
                "a quota refuses a client, which keeps its locks: look for a leak with `lockd \
                 sessions`, or raise the quota (docs/operate/monitoring.md)"
            );
        }
    }
}
