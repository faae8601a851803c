//! Serves one client over TCP, from the end of its TLS handshake until the connection closes.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;

use lockd_core::node::clients::ConnectionId;
use lockd_protocol::client::{Dismissal, NodeFrame};
use lockd_protocol::frame;
use lockd_protocol::limits::CLIENT_ALPN;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::server::TlsStream;

use super::{Port, READ_BYTES, close_gently};
use crate::limits::{IDLE_TIMEOUT, TCP_LINGER};
use crate::node::clients::{FrameReader, Rejection, check_room, verify};
use crate::node::revoked::{REVOKED, log_revoked};
use crate::node::shell::Shell;
use crate::node::subject::Serial;

pub(super) async fn serve_client(
    port: &Port,
    mut stream: TlsStream<TcpStream>,
    address: SocketAddr,
) {
    let shell = &*port.shell;
    let socket = port.client_sockets.try_acquire();
    match admit(shell, &stream, address, socket.is_ok()) {
        Ok((role, rights, serials)) => {
            let _counted = shell.monitoring().count_connection("tcp");
            let (id, notify) = shell.join(&role, rights, address);
            let (from, to) = tokio::io::split(&mut stream);
            let mut writing = pin!(write_frames(shell, to, id, &notify));
            let heard = Cell::new(Instant::now());
            let is_dismissed = tokio::select! {
                biased;
                _ = &mut writing => false,
                () = revocation(shell, &serials) => {
                    log_revoked(address);
                    shell.core().dismiss(id, Dismissal::CERTIFICATE, REVOKED.to_owned());
                    shell.wake();
                    true
                }
                is_dismissed = read_frames(shell, from, id, &heard) => is_dismissed,
                () = silence(&heard) => false,
            };
            if is_dismissed {
                let _ = timeout(TCP_LINGER, writing).await;
            }
            shell.leave(id);
        }
        Err(Rejection { kind, reason }) => {
            drop(socket);
            let mut bytes = Vec::new();
            if frame::encode(&NodeFrame::Dismissed { kind, reason }, &mut bytes).is_ok() {
                let _ = timeout(TCP_LINGER, stream.write_all(&bytes)).await;
            }
        }
    }
    close_gently(&mut stream).await;
}

/// Verifies a TCP client, and returns its role, its rights, and the serial numbers whose revocation
/// shuts it out.
fn admit(
    shell: &Shell,
    stream: &TlsStream<TcpStream>,
    address: SocketAddr,
    has_socket: bool,
) -> Result<(Role, Rights, Vec<Serial>), Rejection> {
    let (_, tls) = stream.get_ref();
    let certificate = tls.peer_certificates().and_then(<[_]>::first);
    let verified = verify(shell, address, certificate)?;
    if tls.alpn_protocol() != Some(CLIENT_ALPN) {
        let reason = "the client must offer the ALPN protocol lockd/1";
        return Err(Rejection::new(Dismissal::PROTOCOL, reason));
    }
    match verified.role {
        Some(role @ (Role::Client(_) | Role::Operator(_))) => {
            check_room(shell, &role, address, has_socket)?;
            Ok((role, verified.rights, verified.serials))
        }
        role => Err(Rejection::of_role(address, role.as_ref())),
    }
}

/// Reads until the connection ends, and notes the time of each read in `heard`. Returns `true` if
/// the client was dismissed for a malformed frame.
async fn read_frames(
    shell: &Shell,
    mut stream: impl AsyncRead + Unpin,
    id: ConnectionId,
    heard: &Cell<Instant>,
) -> bool {
    let (mut reader, mut bytes) = (FrameReader::new(id), vec![0; READ_BYTES]);
    while let Ok(count @ 1..) = stream.read(&mut bytes).await {
        heard.set(Instant::now());
        if !reader.feed(shell, &bytes[..count]).await {
            return true;
        }
    }
    false
}

/// Writes the connection's output until the core closes it or the client stops reading.
async fn write_frames(
    shell: &Shell,
    mut stream: impl AsyncWrite + Unpin,
    id: ConnectionId,
    notify: &Notify,
) -> io::Result<()> {
    let mut spare = Vec::new();
    loop {
        notify.notified().await;
        let Some(outgoing) = shell.core().take_outgoing(id, spare) else {
            return Ok(());
        };
        let writing = async {
            stream.write_all(&outgoing.bytes).await?;
            stream.flush().await
        };
        timeout(IDLE_TIMEOUT, writing).await??;
        if outgoing.more {
            shell.wake();
        }
        if outgoing.close {
            return Ok(());
        }
        spare = outgoing.bytes;
        spare.clear();
    }
}

/// Resolves when one of these certificate serial numbers is revoked.
async fn revocation(shell: &Shell, serials: &[Serial]) {
    // The wait for a revocation cannot fail, because the node's shared state owns the channel's
    // sender.
    let _ = shell.revoked().wait_for(|all| all.has_any(serials)).await;
}

/// Resolves when nothing has been read from the client for [`IDLE_TIMEOUT`].
async fn silence(heard: &Cell<Instant>) {
    while heard.get().elapsed() < IDLE_TIMEOUT {
        sleep_until(heard.get() + IDLE_TIMEOUT).await;
    }
}
