//! Passes a client's TCP stream from a follower to the leader, so that one address of any node is
//! enough for a client. The stream stays encrypted, and the leader checks the client's certificate.
//!
//! A follower relays only if the client's `ClientHello` allows it. It puts a marker byte in front
//! of the stream, which prevents a second hop.

use std::io;
use std::pin::pin;

use lockd_protocol::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::{Port, READ_BYTES};
use crate::limits::{IDLE_TIMEOUT, RELAY_CONNECT_TIMEOUT, TCP_LINGER};
use crate::node::shell::Shell;

/// The byte that precedes a relayed stream, so that no node relays it again. No TLS record begins
/// with it. A client that sends it gains nothing.
pub(super) const MARK: u8 = b'R';

/// A follower's connection to the leader, which relays one client's TCP stream.
pub(super) struct Relay<'a> {
    leader: NodeId,
    stream: TcpStream,
    _permits: [SemaphorePermit<'a>; 3],
}

impl<'a> Relay<'a> {
    /// Connects to the leader. Returns `None` if no other node is known to lead, if it cannot be
    /// reached, or if a limit is reached.
    pub(super) async fn to_leader(port: &'a Port) -> Option<Relay<'a>> {
        if !port.shell.follows() {
            return None;
        }
        let (leader, address) = port.shell.core().leader_address()?;
        // A relay checks no certificate, so it cannot trust a remembered address, and it must not
        // wait for DNS. The leader has proved its identity at the peer connection's address.
        let connected = || port.shell.links().remote(leader);
        let mut remote = address.parse().ok().or_else(connected)?;
        remote.set_ip(remote.ip().to_canonical());
        let permits = [
            port.relays.try_acquire().ok()?,
            port.sockets.try_acquire().ok()?,
            port.client_sockets.try_acquire_many(2).ok()?,
        ];
        let stream = timeout(RELAY_CONNECT_TIMEOUT, TcpStream::connect(remote)).await;
        let stream = stream.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let log =
            |error: &io::Error| tracing::debug!(address, %error, "cannot relay to the leader");
        let stream = stream.inspect_err(log).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Relay {
            leader,
            stream,
            _permits: permits,
        })
    }

    /// Sends the client's `hello`, then copies bytes in both directions. Ends when a side closes or
    /// falls silent, or when the leader changes.
    pub(super) async fn run(mut self, shell: &Shell, mut client: TcpStream, hello: &[u8]) {
        let _counted = shell.monitoring().count_relay();
        let first = [&[MARK], hello].concat();
        let (from_client, to_client) = client.split();
        let (from_leader, to_leader) = self.stream.split();
        let mut up = pin!(copy(first.as_slice().chain(from_client), to_leader));
        let mut down = pin!(copy(from_leader, to_client));
        let mut leader = shell.leader();
        let replaced = async {
            let _ = leader.wait_for(|known| *known != Some(self.leader)).await;
        };
        // When one direction of the relayed stream has ended, the other may still carry a last
        // message.
        tokio::select! {
            _ = &mut up => drop(timeout(TCP_LINGER, down).await),
            _ = &mut down => drop(timeout(TCP_LINGER, up).await),
            () = replaced => {}
        }
    }
}

/// Copies one direction of a relayed stream and then closes it. Clients ping and nodes answer, so
/// neither direction of a live connection is idle for long.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut bytes = vec![0; READ_BYTES];
    while let Ok(Ok(count @ 1..)) = timeout(IDLE_TIMEOUT, from.read(&mut bytes)).await {
        timeout(IDLE_TIMEOUT, to.write_all(&bytes[..count])).await??;
    }
    to.shutdown().await
}
