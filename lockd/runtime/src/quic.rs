//! A quinn runtime whose UDP socket needs fewer system calls for a request and its answer.
//!
//! It differs from [`TokioRuntime`] in two ways:
//!
//! - It does not watch for writability until the send buffer has been full once. Linux reports a
//!   UDP socket as writable again after every datagram, which wakes the thread for nothing.
//! - After a partly filled batch of datagrams, it waits for the next event instead of reading the
//!   empty socket once more.

use std::fmt;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Runs quinn's drivers on the current Tokio runtime.
#[derive(Debug)]
pub struct QuicRuntime;

impl Runtime for QuicRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(driver);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // Only on Linux do we know that a partly filled batch has emptied the socket.
        if !cfg!(target_os = "linux") {
            return TokioRuntime.wrap_udp_socket(socket);
        }
        Ok(Arc::new(Socket::new(socket)?))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[derive(Debug)]
struct Socket {
    state: UdpSocketState,
    reader: AsyncFd<UdpSocket>,
    /// A duplicate of the socket that is watched for writability, once a send has had to wait.
    writer: OnceLock<AsyncFd<UdpSocket>>,
}

impl Socket {
    fn new(socket: UdpSocket) -> io::Result<Socket> {
        Ok(Socket {
            state: UdpSocketState::new((&socket).into())?,
            reader: watch(socket, Interest::READABLE)?,
            writer: OnceLock::new(),
        })
    }

    /// Sends a datagram with `send`. If the send buffer is full, starts watching for writability.
    fn send_with(&self, send: impl FnOnce(&UdpSocket) -> io::Result<()>) -> io::Result<()> {
        if let Some(writer) = self.writer.get() {
            return writer.try_io(Interest::WRITABLE, send);
        }
        let socket = self.reader.get_ref();
        let full = match send(socket) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => error,
            sent => return sent,
        };
        match (socket.try_clone()).and_then(|writer| watch(writer, Interest::WRITABLE)) {
            Ok(writer) => {
                self.writer.get_or_init(|| writer);
                Err(full)
            }
            // Without a free descriptor, drop the datagram: QUIC retransmits its contents, whereas
            // an error would end the connection.
            Err(_) => Ok(()),
        }
    }
}

#[allow(
    deprecated,
    reason = "its successor is `unsafe`; a `UdpSocket` keeps its descriptor open, as required"
)]
fn watch(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.send_with(|socket| self.state.send(socket.into(), transmit))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut event = ready!(self.reader.poll_read_ready(cx))?;
            // Like quinn's own socket, read again after an error, which concerns one datagram.
            if let Ok(Ok(count)) = event.try_io(|it| self.state.recv(it.into(), buffers, meta)) {
                if count < buffers.len().min(BATCH_SIZE) {
                    // Tokio keeps the socket readable if another datagram has arrived meanwhile.
                    event.clear_ready();
                }
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.reader.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Tells one connection when it may send.
struct Poller {
    socket: Arc<Socket>,
    /// A future, because `poll_write_ready` would wake only one of the socket's connections.
    waiting: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Poller { socket, waiting } = self.get_mut();
        if socket.writer.get().is_none() {
            return Poll::Ready(Ok(()));
        }
        let writable = waiting.get_or_insert_with(|| Box::pin(writable(Arc::clone(socket))));
        let result = ready!(writable.as_mut().poll(cx));
        *waiting = None;
        Poll::Ready(result)
    }
}

async fn writable(socket: Arc<Socket>) -> io::Result<()> {
    if let Some(writer) = socket.writer.get() {
        writer.writable().await?.retain_ready();
    }
    Ok(())
}

impl fmt::Debug for Poller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Poller").finish_non_exhaustive()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
