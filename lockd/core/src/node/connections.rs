//! Registers client connections, agrees on a protocol version with each, and closes them with a
//! reason.

use std::time::Duration;

use lockd_protocol::client::{Dismissal, NodeFrame};
use lockd_protocol::limits::{CLIENT_PROTOCOL_VERSION, CLIENT_PROTOCOL_VERSION_MAX};
use lockd_protocol::rights::Rights;
use lockd_protocol::{CellId, roles};

use super::Core;
use super::clients::ConnectionId;
use crate::limits::{PENALTY_PART, PENALTY_PAUSE, PENALTY_PAUSE_MAX};

impl Core {
    /// Registers a client that connected from `address` with a certificate of this role.
    pub fn joined(&mut self, role: &roles::Role, address: String) -> ConnectionId {
        self.clients.join(role, address)
    }

    /// Restricts a connection to the rights in its certificate.
    pub fn limit(&mut self, connection: ConnectionId, rights: Rights) {
        self.clients.limit(connection, rights);
    }

    /// Registers a connection with a client's certificate.
    pub fn client_joined(&mut self, name: String) -> ConnectionId {
        self.joined(&roles::Role::Client(name), String::new())
    }

    /// Registers a connection with an operator's certificate.
    pub fn operator_joined(&mut self, name: String) -> ConnectionId {
        self.joined(&roles::Role::Operator(name), String::new())
    }

    /// Returns how long to stop reading from a connection. The pause grows with the number of
    /// requests refused for overload since the last call.
    pub fn take_pause(&mut self, connection: ConnectionId) -> Duration {
        match self.clients.take_penalties(connection) {
            0 => Duration::ZERO,
            refused => (PENALTY_PAUSE * (1 + refused / PENALTY_PART)).min(PENALTY_PAUSE_MAX),
        }
    }

    /// Closes a connection that violated the protocol, and sends the reason.
    pub fn client_misbehaved(&mut self, connection: ConnectionId, reason: String) {
        self.dismiss(connection, Dismissal::PROTOCOL, reason);
    }

    /// Sends a client the reason and closes its connection. Further frames on that connection are
    /// ignored.
    pub fn dismiss(&mut self, connection: ConnectionId, kind: Dismissal, reason: String) {
        let client = self.clients.identity(connection);
        tracing::warn!(client, reason, "closing a client's connection");
        self.clients.dismiss(connection, kind, reason);
    }

    pub(super) fn hello(&mut self, connection: ConnectionId, version: u16, cell: CellId) {
        if version < CLIENT_PROTOCOL_VERSION {
            let reason = format!(
                "the client speaks version {version} of the protocol, this node speaks \
                 {CLIENT_PROTOCOL_VERSION} to {CLIENT_PROTOCOL_VERSION_MAX}: update the client"
            );
            return self.dismiss(connection, Dismissal::VERSION, reason);
        }
        let version = version.min(CLIENT_PROTOCOL_VERSION_MAX);
        self.clients.set_version(connection, version);
        if cell != self.settings.cell {
            let reason = format!(
                "the client looks for cell {cell}, this node belongs to cell {}",
                self.settings.cell
            );
            return self.dismiss(connection, Dismissal::OTHER_CELL, reason);
        }
        self.clients.welcome(connection);
        let node = self.settings.node;
        let welcome = NodeFrame::Welcome {
            version,
            cell,
            node,
        };
        self.clients.send(connection, &welcome);
        self.tell_members(connection);
        if self.leading.is_none() {
            self.redirect(connection);
        }
    }
}
