//! QUIC settings. The library's defaults are for file transfer; ours are for small frames on a
//! few long streams.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::roles;
use quinn::crypto::rustls::{HandshakeData, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, Connection, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    Runtime, ServerConfig, TransportConfig, VarInt,
};

use crate::limits::{IDLE_TIMEOUT, PEER_KEEP_ALIVE};

/// The number of bytes read from a QUIC stream at once.
pub(super) const READ_BYTES: usize = 64 * 1024;

/// The largest datagram size that MTU discovery tries, in bytes: that of a jumbo frame. Paths with
/// a smaller MTU are detected.
const MTU_UPPER_BOUND: u16 = 8952;

/// The requested size of the UDP socket's buffers, in bytes. The kernel may give less.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// QUIC close code: the other side's certificate has the wrong role for the protocol.
pub(super) const CLOSE_WRONG_ROLE: VarInt = VarInt::from_u32(roles::CLOSE_WRONG_ROLE);
/// QUIC close code: the other side's certificate has expired.
pub(super) const CLOSE_EXPIRED: VarInt = VarInt::from_u32(roles::CLOSE_EXPIRED);
/// QUIC close code: the other side sent malformed data.
pub(super) const CLOSE_BAD_BYTES: VarInt = VarInt::from_u32(2);
/// QUIC close code: the node is stopping.
pub(super) const CLOSE_STOPPING: VarInt = VarInt::from_u32(3);
/// QUIC close code: the node has too many connections.
pub(super) const CLOSE_TOO_MANY: VarInt = VarInt::from_u32(roles::CLOSE_TOO_MANY);
/// QUIC close code: the node has ended a client's connection, after writing its last frame.
pub(super) const CLOSE_DISMISSED: VarInt = VarInt::from_u32(5);

/// Assumed round trip before one is measured. A dial's first packet that finds no listener yet is
/// repeated after about three of these; the library's 333 ms would make every start of a cell take
/// a second.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// QUIC close code: the other node belongs to another cell.
pub(super) const CLOSE_OTHER_CELL: VarInt = VarInt::from_u32(roles::CLOSE_OTHER_CELL);
/// QUIC close code: the other node's disk is not the one that the cell has recorded for its node
/// number.
pub(super) const CLOSE_OTHER_DISK: VarInt = VarInt::from_u32(roles::CLOSE_OTHER_DISK);
/// QUIC close code: the other node's release is too old.
pub(super) const CLOSE_TOO_OLD: VarInt = VarInt::from_u32(10);

/// The maximum number of concurrent QUIC streams from a peer; the module `peers` explains their
/// use.
const PEER_STREAMS: VarInt = VarInt::from_u32(3);

/// Packets that a peer may receive before it must acknowledge them. The peer replies on another
/// connection, so each acknowledgement costs a packet. Less than the initial congestion window.
const PEER_PACKETS_UNACKNOWLEDGED: VarInt = VarInt::from_u32(7);

/// Returns the QUIC settings common to incoming and outgoing connections.
fn base_transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport.max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok());
    transport.initial_rtt(INITIAL_RTT);
    transport.send_fairness(false);
    transport.datagram_receive_buffer_size(None);
    transport
}

/// QUIC send window: the bytes that are kept for one connection until the other side has
/// acknowledged them.
const SEND_WINDOW: u64 = 1 << 20;

/// Receive window for a client, bytes. All connections share a socket: if a few flooding clients
/// could fill its buffer, packets of other clients and of peers would be lost.
const CLIENT_WINDOW: VarInt = VarInt::from_u32(128 * 1024);

/// Receive window for a peer, bytes. Peers are trusted not to flood.
pub(super) const PEER_WINDOW: VarInt = VarInt::from_u32(16 << 20);

/// Returns the settings for incoming connections. A peer's receive window is widened later.
///
/// MTU discovery is off. Answers to clients are small, messages to peers use the connection that
/// this node dialled, and a dozen probes to each client would be a third of the work when all
/// clients connect at once.
fn server_transport() -> TransportConfig {
    let mut transport = base_transport();
    transport.mtu_discovery_config(None);
    transport.max_concurrent_bidi_streams(VarInt::from_u32(1));
    transport.send_window(SEND_WINDOW);
    transport.receive_window(CLIENT_WINDOW);
    transport.max_concurrent_uni_streams(PEER_STREAMS);
    transport
}

/// Returns the QUIC settings for connections that this node dials to its peers.
pub(super) fn peer_transport() -> TransportConfig {
    let mut transport = base_transport();
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(MTU_UPPER_BOUND);
    transport.mtu_discovery_config(Some(discovery));
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(PEER_PACKETS_UNACKNOWLEDGED);
    transport.ack_frequency_config(Some(acks));
    transport.keep_alive_interval(Some(PEER_KEEP_ALIVE));
    transport.max_concurrent_bidi_streams(VarInt::from_u32(0));
    transport.max_concurrent_uni_streams(PEER_STREAMS);
    transport
}

/// Binds a QUIC endpoint, driven by `runtime`, to the first of `addresses` that is available.
pub(super) fn bind(
    addresses: &[SocketAddr],
    tls: Arc<QuicServerConfig>,
    runtime: Arc<dyn Runtime>,
) -> std::io::Result<Endpoint> {
    let socket = UdpSocket::bind(addresses)?;
    // Enlarging the socket's buffers is best effort: with small buffers, bursts are lost and sent
    // again, nothing worse.
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
    let _ = rustix::net::sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES);
    let config = Some(server_config(tls));
    Endpoint::new(EndpointConfig::default(), config, socket, runtime)
}

/// Builds the QUIC configuration for incoming connections.
pub(super) fn server_config(tls: Arc<QuicServerConfig>) -> ServerConfig {
    let mut config = ServerConfig::with_crypto(tls);
    config.transport_config(Arc::new(server_transport()));
    config
}

/// How long a stopping node waits for its close frames to be delivered.
pub(super) const FAREWELL: Duration = Duration::from_millis(300);

/// Returns the ALPN protocol that both sides of the connection have agreed on.
pub(super) fn protocol_of(connection: &Connection) -> Option<Vec<u8>> {
    connection
        .handshake_data()?
        .downcast::<HandshakeData>()
        .ok()?
        .protocol
}
