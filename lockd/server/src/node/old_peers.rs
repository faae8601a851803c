//! Refuses a peer whose release is too old to share a cell with this node, and tells both sides how
//! to upgrade.
//!
//! Nodes still agree on the old protocols in the TLS handshake, and then close the connection. A
//! failed handshake could carry no explanation. Both nodes would also take it for a node of another
//! cell, and a node exits if all its peers seem to be that.

use lockd_protocol::NodeId;
use quinn::Connection;

use super::transport::{CLOSE_TOO_OLD, protocol_of};

/// The ALPN protocols between nodes up to 0.8.0, newest first.
pub(super) const PROTOCOLS: [&[u8]; 3] = [b"lockd-peer/3", b"lockd-peer/2", b"lockd-peer/1"];

/// Closes the connection if `peer` speaks an old protocol, and returns the reason that it was told.
pub(super) fn refuse(connection: &Connection, peer: NodeId) -> Option<String> {
    if !PROTOCOLS.contains(&&*protocol_of(connection)?) {
        return None;
    }
    let reason = format!(
        "node {peer} runs lockd 0.8.0 or earlier, which cannot share a cell with releases after \
         0.10.0: upgrade through 0.10.0 and 0.11.0, or stop everything and start the new programs \
         (docs/operate/versions.md)"
    );
    connection.close(CLOSE_TOO_OLD, reason.as_bytes());
    Some(reason)
}

pub(super) fn log_refusal(peer: NodeId, reason: &str) {
    tracing::error!(%peer, reason, "refusing a peer whose release is too old");
}
