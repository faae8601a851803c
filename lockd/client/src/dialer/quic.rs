//! The client's UDP socket and its QUIC settings.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::{IdleTimeout, TransportConfig, VarInt};
use socket2::{Domain, Socket, Type};

/// QUIC receive window: the bytes that may be in flight from the node on the connection's only
/// stream.
const RECEIVE_WINDOW: u32 = 1024 * 1024;

/// QUIC send window: the bytes that may be in flight from the client to the node.
const SEND_WINDOW: u64 = 1024 * 1024;

/// Initial congestion window in bytes, so that a burst of answers need not wait for round trips.
const FIRST_CONGESTION_WINDOW: u64 = 128 * 1024;

/// A QUIC connection counts as dead after this long without any packet. Usually the client notices
/// earlier, when the node does not acknowledge a frame.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The keep-alive interval of an idle QUIC connection. A shorter one would keep the leader busy
/// with the pings of thousands of clients that only hold locks.
const KEEP_ALIVE: Duration = Duration::from_secs(4);

pub(super) fn endpoint() -> io::Result<quinn::Endpoint> {
    // Fall back to IPv4 on a machine without IPv6.
    let socket = dual_stack().or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    quinn::Endpoint::new(
        crate::crypto::endpoint()?,
        None,
        socket,
        Arc::new(lockd_runtime::quic::QuicRuntime),
    )
}

/// Opens a UDP socket for both IPv6 and IPv4, regardless of the machine's default.
fn dual_stack() -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.set_only_v6(false)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into())?;
    Ok(socket.into())
}

/// Returns QUIC settings for small frames on one stream; quinn's defaults are tuned for file
/// transfer.
pub(super) fn transport() -> TransportConfig {
    let mut congestion = CubicConfig::default();
    congestion.initial_window(FIRST_CONGESTION_WINDOW);
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(RECEIVE_WINDOW))
        .receive_window(VarInt::from_u32(RECEIVE_WINDOW))
        .send_window(SEND_WINDOW)
        .send_fairness(false)
        .datagram_receive_buffer_size(None)
        .mtu_discovery_config(None)
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok())
        .keep_alive_interval(Some(KEEP_ALIVE))
        .congestion_controller_factory(Arc::new(congestion));
    transport
}
