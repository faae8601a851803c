//! The node's side of its client connections: their identities, sessions and output buffers.

#![expect(
    clippy::disallowed_types,
    reason = "looked up for each message; their order is that of `dirty`"
)]

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use lockd_protocol::client::{ClientFrame, Dismissal, NodeFrame, Operation, Query, Scope};
use lockd_protocol::limits::CLIENT_PROTOCOL_VERSION;
use lockd_protocol::rights::{LockRights, Rights};
use lockd_protocol::roles::Role;
use lockd_protocol::{LockName, Nonce, SessionId, frame};
use paxos::Time;

use super::identities::Identities;
use super::metrics::{RefusalKind, Refusals};
use super::wave::Pace;
use crate::limits::{
    CLIENT_OUTBOX_BYTES_MAX, PENDING_QUERIES_PER_CONNECTION_MAX, RENEWALS_PER_CONNECTION_MAX,
    RENEWALS_PER_SESSION_MAX, WATCH_OUTBOX_BYTES_MAX,
};

/// Identifies a client connection within this node's process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Clients {
    connections: HashMap<ConnectionId, Connection>,
    routes: HashMap<SessionId, ConnectionId>,
    opening: HashMap<Nonce, ConnectionId>,
    pub(super) identities: Identities,
    /// The number of connections with an operator's certificate.
    operators: usize,
    /// The connections that have output to write, each listed once.
    dirty: Vec<ConnectionId>,
    last: u64,
    refusals: Refusals,
}

#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
struct Connection {
    /// The identity in the client's certificate.
    identity: Arc<str>,
    address: String,
    /// Whether the client has an operator's certificate.
    operator: bool,
    /// Whether the client has attempted an operator-only action.
    trespassed: bool,
    /// The rights in the client's certificate.
    rights: Rights,
    welcomed: bool,
    /// The client protocol version agreed for this connection; 0 before the client's Hello.
    version: u16,
    outbox: Vec<u8>,
    dirty: bool,
    /// True if the connection is to be closed once its pending output is written.
    closing: bool,
    sessions: HashSet<SessionId>,
    nonces: HashSet<Nonce>,
    /// The numbers of this connection's renewals and queries that wait for a quorum to confirm the
    /// leadership.
    renewals: usize,
    queries: usize,
    /// The number of this connection's requests that were refused for overload.
    penalties: u32,
    pace: Pace,
}

/// Output that the node's I/O layer must write to a client connection.
#[derive(Debug)]
pub struct Outgoing {
    pub bytes: Vec<u8>,
    /// Close the connection after writing `bytes`.
    pub close: bool,
    /// True if more output was waiting for room in the connection's buffer, so the I/O layer should
    /// run the core again.
    pub more: bool,
}

impl Clients {
    pub(super) fn join(&mut self, role: &Role, address: String) -> ConnectionId {
        self.last += 1;
        let id = ConnectionId(self.last);
        let identity = role.identity().into();
        let operator = matches!(role, Role::Operator(_));
        self.identities.entry(&identity).connections += 1;
        self.operators += usize::from(operator);
        self.connections.insert(
            id,
            Connection {
                identity,
                address,
                operator,
                ..Connection::default()
            },
        );
        id
    }

    /// Restricts a connection to `rights`.
    pub(super) fn limit(&mut self, id: ConnectionId, rights: Rights) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.rights = rights;
        }
    }

    /// Returns a lock in `operation` that the connection may not take.
    pub(super) fn forbidden(&self, id: ConnectionId, operation: &Operation) -> Option<LockName> {
        let Operation::Acquire(acquire) = operation else {
            return None;
        };
        let rights = &self.connections.get(&id)?.rights;
        let mut locks = acquire.wants.each().iter().map(|want| &want.lock);
        locks.find(|lock| !rights.take.cover(lock)).cloned()
    }

    /// Returns a lock or pattern in `frame` that the connection may not read.
    pub(super) fn hidden(&self, id: ConnectionId, frame: &ClientFrame) -> Option<LockName> {
        let Rights { take, read } = &self.connections.get(&id)?.rights;
        if *read == LockRights::All {
            return None;
        }
        let scope = match frame {
            ClientFrame::Watch { scope, .. } => scope.clone(),
            ClientFrame::Query { query, .. } => match query {
                // A client that may run a job has to read its record.
                Query::Job { lock } | Query::Receipt { lock, .. } if take.cover(lock) => {
                    return None;
                }
                Query::Lock { lock, .. }
                | Query::Job { lock }
                | Query::Login { lock, .. }
                | Query::Receipt { lock, .. } => Scope::Lock(lock.clone()),
                Query::Locks { prefix, .. } | Query::Jobs { prefix, .. } => {
                    Scope::Prefix(prefix.clone())
                }
                // A session may hold any lock, so listing sessions needs the right to read all
                // locks.
                Query::Sessions { .. } => Scope::Prefix(String::new()),
                _ => return None,
            },
            _ => return None,
        };
        if read.cover_all(&scope) {
            return None;
        }
        match scope {
            Scope::Lock(lock) => Some(lock),
            // If the prefix is not a valid name, it matches no lock.
            Scope::Prefix(prefix) => LockName::new(&format!("{prefix}%"))
                .or_else(|_| LockName::new(&prefix))
                .ok(),
        }
    }

    pub(super) fn leave(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.remove(&id) else {
            return;
        };
        self.identities.entry(&connection.identity).connections -= 1;
        self.operators -= usize::from(connection.operator);
        for session in connection.sessions {
            if self.routes.get(&session) == Some(&id) {
                self.routes.remove(&session);
            }
        }
        for nonce in connection.nonces {
            if self.opening.get(&nonce) == Some(&id) {
                self.opening.remove(&nonce);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn operators(&self) -> usize {
        self.operators
    }

    pub(super) fn count_refused_connection(&mut self, identity: &Arc<str>) {
        self.refusals.note(RefusalKind::Quota);
        self.identities.entry(identity).refusals.count();
    }

    /// Returns the number of client connections accepted since the node started.
    pub(super) fn joined_so_far(&self) -> u64 {
        self.last
    }

    pub(super) fn refusals(&self) -> Refusals {
        self.refusals
    }

    pub(super) fn ids(&self) -> Vec<ConnectionId> {
        self.connections.keys().copied().collect()
    }

    /// The identity that a connection's certificate names.
    pub(super) fn identity(&self, id: ConnectionId) -> &str {
        let connection = self.connections.get(&id);
        connection.map_or("", |connection| &connection.identity)
    }

    pub(super) fn shared_identity(&self, id: ConnectionId) -> Arc<str> {
        let connection = self.connections.get(&id);
        connection.map_or_else(Arc::default, |connection| Arc::clone(&connection.identity))
    }

    pub(super) fn address(&self, id: ConnectionId) -> Option<&str> {
        let address = self.connections.get(&id).map(|c| c.address.as_str());
        address.filter(|address| !address.is_empty())
    }

    /// How many connections an identity has.
    pub(super) fn connections_of(&self, identity: &str) -> u64 {
        self.identities.get(identity).map_or(0, |it| it.connections)
    }

    /// How many sessions are being opened over a connection.
    pub(super) fn opening(&self, id: ConnectionId) -> usize {
        let connection = self.connections.get(&id);
        connection.map_or(0, |connection| connection.nonces.len())
    }

    /// Counts a request of the connection's identity. Returns `false` if it exceeds the rate limit.
    pub(super) fn count_request(&mut self, now: Time, id: ConnectionId, per_second: u64) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else {
            return false;
        };
        let activity = self.identities.entry(&connection.identity);
        activity.requests.count();
        let within = activity.rate.take(now, per_second);
        connection.penalties += u32::from(!within);
        within
    }

    /// Counts a renewal that waits for a quorum to confirm the leadership. Returns `false` if the
    /// connection has too many waiting.
    pub(super) fn count_renewal(&mut self, id: ConnectionId) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else {
            return false;
        };
        let own = connection.sessions.len() * RENEWALS_PER_SESSION_MAX;
        let room = connection.renewals < RENEWALS_PER_CONNECTION_MAX + own;
        connection.renewals += usize::from(room);
        connection.penalties += u32::from(!room);
        room
    }

    pub(super) fn renewal_answered(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.renewals = connection.renewals.saturating_sub(1);
        }
    }

    /// Returns how many of a connection's renewals wait for a quorum to confirm the leadership.
    #[cfg(test)]
    pub(super) fn renewals_waiting(&self, id: ConnectionId) -> usize {
        self.connections[&id].renewals
    }

    /// Counts a query that waits for a quorum to confirm the leadership. Returns `false` if the
    /// connection has too many waiting.
    pub(super) fn count_query(&mut self, id: ConnectionId) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else {
            return false;
        };
        let room = connection.queries < PENDING_QUERIES_PER_CONNECTION_MAX;
        connection.queries += usize::from(room);
        connection.penalties += u32::from(!room);
        room
    }

    pub(super) fn query_answered(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.queries = connection.queries.saturating_sub(1);
        }
    }

    /// Resets each connection's counts of renewals and queries that wait for a quorum to confirm
    /// the leadership.
    pub(super) fn forget_pending(&mut self) {
        for connection in self.connections.values_mut() {
            (connection.renewals, connection.queries) = (0, 0);
        }
    }

    /// Records that a request of the connection was refused for overload.
    pub(super) fn penalize(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.penalties = connection.penalties.saturating_add(1);
        }
    }

    /// Returns and resets the number of the connection's requests that were refused for overload.
    pub(super) fn take_penalties(&mut self, id: ConnectionId) -> u32 {
        let connection = self.connections.get_mut(&id);
        connection.map_or(0, |connection| std::mem::take(&mut connection.penalties))
    }

    pub(super) fn pace(&mut self, id: ConnectionId) -> Option<&mut Pace> {
        Some(&mut self.connections.get_mut(&id)?.pace)
    }

    pub(super) fn is_operator(&self, id: ConnectionId) -> bool {
        let connection = self.connections.get(&id);
        connection.is_some_and(|connection| connection.operator)
    }

    /// Records an attempt at an operator-only action. Returns whether it is the connection's first.
    pub(super) fn note_trespass(&mut self, id: ConnectionId) -> bool {
        let connection = self.connections.get_mut(&id);
        connection.is_some_and(|connection| !std::mem::replace(&mut connection.trespassed, true))
    }

    pub(super) fn is_welcomed(&self, id: ConnectionId) -> bool {
        self.connections
            .get(&id)
            .is_some_and(|connection| connection.welcomed)
    }

    pub(super) fn is_closing(&self, id: ConnectionId) -> bool {
        self.connections
            .get(&id)
            .is_none_or(|connection| connection.closing)
    }

    /// Sets the version of the protocol in which frames are sent to a connection.
    pub(super) fn set_version(&mut self, id: ConnectionId, version: u16) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.version = version;
        }
    }

    pub(super) fn welcome(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.welcomed = true;
        }
    }

    /// Frames about `session` go to this connection from now on, unless its client has come back
    /// over a newer one: a late frame on an old connection must not redirect the answers, which
    /// are sent only once, to a connection that is not read any more.
    pub(super) fn bind(&mut self, session: SessionId, id: ConnectionId) {
        let bound = self.routes.get(&session);
        if bound.is_some_and(|bound| *bound >= id) {
            return;
        }
        self.routes.insert(session, id);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.sessions.insert(session);
        }
    }

    /// Records that the answer to the attempt to open a session under `nonce` goes to this
    /// connection.
    pub(super) fn bind_nonce(&mut self, nonce: Nonce, id: ConnectionId) {
        self.opening.insert(nonce, id);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.nonces.insert(nonce);
        }
    }

    /// The connection that tried to open a session under `nonce`.
    pub(super) fn take_nonce(&mut self, nonce: Nonce) -> Option<ConnectionId> {
        let id = self.opening.remove(&nonce)?;
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.nonces.remove(&nonce);
        }
        Some(id)
    }

    pub(super) fn route(&self, session: SessionId) -> Option<ConnectionId> {
        self.routes.get(&session).copied()
    }

    /// Returns the sessions whose frames go to this connection, in no particular order.
    pub(super) fn routed_to(&self, id: ConnectionId) -> impl Iterator<Item = SessionId> {
        let connection = self.connections.get(&id).into_iter();
        let sessions = connection.flat_map(|connection| connection.sessions.iter().copied());
        sessions.filter(move |session| self.route(*session) == Some(id))
    }

    pub(super) fn unbind(&mut self, session: SessionId) {
        let Some(id) = self.routes.remove(&session) else {
            return;
        };
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.sessions.remove(&session);
        }
    }

    /// Returns whether a connection's output buffer has room for watch messages, which can be
    /// deferred.
    pub(super) fn has_room(&self, id: ConnectionId) -> bool {
        let connection = self.connections.get(&id);
        connection.is_some_and(|it| it.outbox.len() < WATCH_OUTBOX_BYTES_MAX)
    }

    /// Queues a frame for a connection. Disconnects a client that does not read.
    pub(super) fn send(&mut self, id: ConnectionId, message: &NodeFrame) {
        if let Some(kind) = RefusalKind::in_frame(message) {
            self.refusals.note(kind);
            if let Some(connection) = self.connections.get(&id) {
                self.identities.entry(&connection.identity).refusals.count();
            }
        }
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if connection.closing {
            return;
        }
        let explains = connection.version > CLIENT_PROTOCOL_VERSION;
        let explained = explains.then(|| message.explained()).flatten();
        let message = explained.as_ref().unwrap_or(message);
        if let Err(error) = frame::encode(message, &mut connection.outbox) {
            tracing::error!(
                client = &*connection.identity,
                %error,
                "internal error: cannot encode an answer as a frame; closing the client's \
                 connection"
            );
            connection.closing = true;
        }
        if connection.outbox.len() > CLIENT_OUTBOX_BYTES_MAX {
            tracing::warn!(
                client = &*connection.identity,
                "the client does not read its answers, and too many are queued; closing its \
                 connection. Check whether that client is paused or overloaded"
            );
            connection.outbox.clear();
            connection.closing = true;
        }
        if !connection.dirty {
            connection.dirty = true;
            self.dirty.push(id);
        }
    }

    /// Queues a last frame with the reason, after which the connection is closed.
    pub(super) fn dismiss(&mut self, id: ConnectionId, kind: Dismissal, reason: String) {
        let version = self.connections.get(&id).map_or(0, |it| it.version);
        let last = match version > CLIENT_PROTOCOL_VERSION {
            true => NodeFrame::Dismissed { kind, reason },
            false => NodeFrame::Bye { reason },
        };
        self.send(id, &last);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.closing = true;
        }
    }

    /// Returns whether a connection is waiting for the answer to this attempt to open a session.
    #[cfg(feature = "model")]
    pub(super) fn is_opening(&self, nonce: Nonce) -> bool {
        self.opening.contains_key(&nonce)
    }

    /// Removes and returns the connections that have had output to write since the last call.
    pub(super) fn take_dirty(&mut self) -> Vec<ConnectionId> {
        std::mem::take(&mut self.dirty)
    }

    /// Takes a connection's pending output. `spare` becomes its next output buffer.
    pub(super) fn take_outgoing(&mut self, id: ConnectionId, spare: Vec<u8>) -> Option<Outgoing> {
        let connection = self.connections.get_mut(&id)?;
        connection.dirty = false;
        let bytes = std::mem::replace(&mut connection.outbox, spare);
        Some(Outgoing {
            bytes,
            close: connection.closing,
            more: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(clients: &mut Clients) -> ConnectionId {
        clients.join(&Role::Client("test".to_owned()), String::new())
    }

    fn clients() -> (Clients, ConnectionId) {
        let mut clients = Clients::default();
        let id = join(&mut clients);
        (clients, id)
    }

    #[test]
    fn a_client_that_does_not_read_is_cut_off() {
        let (mut clients, id) = clients();
        let long = NodeFrame::Bye {
            reason: "x".repeat(60_000),
        };
        for _ in 0..CLIENT_OUTBOX_BYTES_MAX / 60_000 + 1 {
            clients.send(id, &long);
        }
        let outgoing = clients.take_outgoing(id, Vec::new()).expect("connected");
        assert!(outgoing.close && outgoing.bytes.len() <= CLIENT_OUTBOX_BYTES_MAX);
    }

    #[test]
    fn session_is_routed_to_its_latest_connection() {
        let (mut clients, first) = clients();
        let second = join(&mut clients);
        clients.bind(SessionId(1), first);
        clients.bind(SessionId(1), second);
        clients.leave(first);
        assert_eq!(clients.route(SessionId(1)), Some(second));
        clients.leave(second);
        assert_eq!(clients.route(SessionId(1)), None);
    }

    #[test]
    fn late_frame_on_an_old_connection_keeps_the_route() {
        let (mut clients, first) = clients();
        let second = join(&mut clients);
        clients.bind(SessionId(1), first);
        clients.bind(SessionId(1), second);
        clients.bind(SessionId(1), first);
        assert_eq!(clients.route(SessionId(1)), Some(second));
    }

    #[test]
    fn identities_are_counted_while_they_are_connected() {
        let (mut clients, first) = clients();
        let second = join(&mut clients);
        assert_eq!(clients.connections_of("test"), 2);
        assert!(clients.count_request(Time(1), first, 1));
        assert!(!clients.count_request(Time(1), second, 1), "one identity");
        assert_eq!(
            (
                clients.take_penalties(first),
                clients.take_penalties(second)
            ),
            (0, 1)
        );
        clients.leave(first);
        clients.leave(second);
        assert_eq!(clients.connections_of("test"), 0);
    }

    #[test]
    fn a_connection_has_a_bounded_number_of_renewals_waiting() {
        let (mut clients, id) = clients();
        let taken = (0..9999).filter(|_| clients.count_renewal(id)).count();
        assert_eq!(taken, RENEWALS_PER_CONNECTION_MAX);
        clients.bind(SessionId(1), id);
        assert!(clients.count_renewal(id), "room for its sessions' renewals");
        clients.forget_pending();
        assert!(clients.count_renewal(id));
    }

    #[test]
    fn a_connection_is_dirty_once_until_its_outbox_is_taken() {
        let (mut clients, id) = clients();
        let redirect = NodeFrame::Redirect { leader: None };
        clients.send(id, &redirect);
        clients.send(id, &redirect);
        assert_eq!(clients.take_dirty(), [id]);
        clients.send(id, &redirect);
        assert_eq!(clients.take_dirty(), []);
        assert!(
            !clients
                .take_outgoing(id, Vec::new())
                .expect("connected")
                .bytes
                .is_empty()
        );
        clients.send(id, &redirect);
        assert_eq!(clients.take_dirty(), [id]);
    }
}
