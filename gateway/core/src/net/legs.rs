//! Moves bytes between a session's two connections (its legs), to the client and to the server.
//! This is the same for every protocol. The protocol decides which bytes may pass: see
//! [`Buffer::pass`].

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::buffer::Buffer;
use super::listen::Peer;
use super::phase::{Leave, ServerProcess};
use super::stream::{Stream, poll_read, written};
use super::window::{self, Window};
use crate::limits::UNACKNOWLEDGED_MAX;

#[cfg(test)]
#[cfg(target_os = "linux")]
mod stall_tests;

/// The most output that is discarded for a departed client. Beyond it the session ends, so that the
/// server does not produce a large result for nobody.
const DISCARDED_BYTES_MAX: usize = 1024 * 1024;

/// How a session ended.
#[derive(Debug, thiserror::Error)]
pub enum End {
    #[error("the client closed its connection")]
    Client,
    #[error("the server closed its connection")]
    Server,
    #[error("the client's connection broke: {0}")]
    ClientBroke(io::Error),
    #[error("the server's connection broke: {0}")]
    ServerBroke(io::Error),
    #[error("the gateway closed the client's connection: {0}")]
    Dismissed(String),
    #[error("the gateway is stopping")]
    Stopping,
}

impl End {
    /// Logs the end of an SQL session. A timeout gets a warning, because its client sees only a
    /// lost connection, and the server logs no cause either.
    pub fn log(&self, peer: Peer) {
        match self {
            End::ServerBroke(error) if error.kind() == io::ErrorKind::TimedOut => tracing::warn!(
                %peer,
                %error,
                "a session has ended, because its connection to the server timed out; check the \
                 server, and the network for lost packets"
            ),
            end => tracing::debug!(%peer, %end, "a session ended"),
        }
    }
}

/// The protocol's current constraints on the relay, in addition to the buffers' own.
#[derive(Clone, Copy, Debug)]
pub struct Allowed {
    /// The relay may read more from the client.
    pub hear_client: bool,
    /// The client's EOF may be forwarded to the server once all its bytes are sent.
    pub end_server: bool,
    /// Nothing is in flight, so ending the session now interrupts nothing.
    pub at_rest: bool,
}

/// Which of the two connections returned `Pending` from their last read. They will wake the task,
/// so they need not be polled again during this poll of the task. A write to a connection resets
/// its flag, so that its error reply gets through while the other side sends without a pause.
#[derive(Debug, Default)]
pub struct Silent {
    client: bool,
    server: bool,
}

pub struct Legs {
    pub client: Stream,
    pub server: Stream,
    /// Whether the server gets its EOF without the closing message of TLS. During a statement,
    /// MariaDB takes any unread byte for a sign that its client is still there.
    pub omits_close_notify: bool,
    /// Whether nothing may be written to the server, not even the bytes that TLS has buffered.
    pub holds_input: bool,
    window: Option<Window>,
    /// The number of bytes that were discarded since [`Legs::leave_client`].
    discarded: Option<usize>,
    /// The client has sent EOF. Its earlier bytes still go to the server, and the responses to the
    /// client.
    client_ended: bool,
    /// The client's EOF has been forwarded to the server.
    server_sent: bool,
    /// The session continues without its server: see [`Legs::leave_server`].
    has_left_server: bool,
    /// Whether the client's connection needs a flush, because its TLS stream may still buffer
    /// written bytes.
    flush_client: bool,
    flush_server: bool,
    /// The number of bytes that were read from the client, or written to either side.
    transferred: u64,
    leave: Option<Leave>,
}

impl Legs {
    pub fn new(mut client: Stream, server: Stream) -> Legs {
        Legs {
            leave: client.take_phases().map(Leave::new),
            client,
            server,
            omits_close_notify: false,
            holds_input: false,
            window: None,
            discarded: None,
            client_ended: false,
            server_sent: false,
            has_left_server: false,
            flush_client: false,
            flush_server: false,
            transferred: 0,
        }
    }

    /// Lets the server stop reading, as it does while it waits for a lock. One lost probe of its
    /// window still ends a connection that has waited for longer than [`UNACKNOWLEDGED_MAX`].
    pub fn tolerating_closed_window(mut self) -> Legs {
        self.window = Some(Window::new(UNACKNOWLEDGED_MAX));
        self
    }

    /// Lets the session outlast the gateway's discovery of the server process that it has reached.
    /// Fails if the gateway has discovered another one during the login.
    pub fn reach(&mut self, server: Option<ServerProcess>) -> Result<(), End> {
        let is_current = self.leave.as_mut().is_none_or(|it| it.reach(server));
        is_current.then_some(()).ok_or(End::Stopping)
    }

    /// Whether TLS may still buffer bytes for the server.
    pub fn has_unflushed_input(&self) -> bool {
        self.flush_server
    }

    /// Returns the number of bytes that [`Legs::poll_move`] has read from the client, or written
    /// to either side.
    pub fn transferred(&self) -> u64 {
        self.transferred
    }

    /// Whether the client has sent EOF.
    pub fn client_ended(&self) -> bool {
        self.client_ended
    }

    /// Stops reading from the server, so that the end of its connection does not end the session.
    /// The protocol must tell the server to close that connection.
    pub fn leave_server(&mut self) {
        self.has_left_server = true;
    }

    /// Continues without a client whose connection has broken, and discards the server's output.
    pub fn leave_client(&mut self) {
        (self.client_ended, self.flush_client) = (true, false);
        self.discarded.get_or_insert(0);
    }

    /// Reads from and writes to the client and the server, wherever that is possible now. Returns
    /// `Pending` if no bytes can move.
    pub fn poll_move(
        &mut self,
        cx: &mut Context<'_>,
        up: &mut Buffer,
        down: &mut Buffer,
        allowed: Allowed,
        silent: &mut Silent,
    ) -> Poll<Result<(), End>> {
        let mut moved = !self.holds_input && self.send_input(cx, up).map_err(End::ServerBroke)?;
        silent.server &= !moved;
        if let Some(discarded) = &mut self.discarded {
            moved |= discard(down, discarded)?;
        } else if let count @ 1.. = write(&mut self.client, cx, down).map_err(End::ClientBroke)? {
            self.transferred += count as u64;
            (moved, self.flush_client, silent.client) = (true, true, false);
        }
        if self.flush_client
            && let Poll::Ready(flushed) = Pin::new(&mut self.client).poll_flush(cx)
        {
            flushed.map_err(End::ClientBroke)?;
            (moved, self.flush_client) = (true, false);
        }
        let all_sent = up.all_sent() && !self.flush_server;
        if self.client_ended
            && all_sent
            && allowed.end_server
            && !self.server_sent
            && let Poll::Ready(outcome) = self.poll_end_server(cx)
        {
            outcome.map_err(End::ServerBroke)?;
            (moved, self.server_sent) = (true, true);
        }
        if !silent.server && !self.has_left_server && down.has_room() {
            let read = poll_read(&mut self.server, cx, down);
            match read.map_err(End::ServerBroke)? {
                Poll::Ready(0) => return Poll::Ready(Err(End::Server)),
                Poll::Ready(_) => moved = true,
                Poll::Pending => silent.server = true,
            }
        }
        let hear_client = allowed.hear_client && !self.client_ended && !silent.client;
        if hear_client && up.has_room() {
            let read = poll_read(&mut self.client, cx, up);
            match read.map_err(End::ClientBroke)? {
                Poll::Ready(count) => {
                    self.transferred += count as u64;
                    (moved, self.client_ended) = (true, count == 0);
                }
                Poll::Pending => silent.client = true,
            }
        }
        if !moved
            && let (Some(window), Some(stream)) = (&mut self.window, self.server.wire_mut().tcp())
        {
            window.watch(cx, stream).map_err(End::ServerBroke)?;
        }
        if !moved && allowed.at_rest {
            up.trim();
            down.trim();
        }
        let Some(leave) = &mut self.leave else {
            return if moved {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            };
        };
        if moved {
            leave.moved();
            return Poll::Ready(Ok(()));
        }
        leave.poll(cx, allowed.at_rest).map(|()| Err(End::Stopping))
    }

    /// Sends the gateway's own bytes to the client.
    pub async fn tell_client(&mut self, bytes: &[u8]) -> Result<(), End> {
        let outcome = async {
            self.client.write_all(bytes).await?;
            self.client.flush().await
        };
        outcome.await.map_err(End::ClientBroke)
    }

    /// Sends the gateway's own bytes to the server.
    pub async fn tell_server(&mut self, bytes: &[u8]) -> Result<(), End> {
        let outcome = async {
            self.server.write_all(bytes).await?;
            self.server.flush().await
        };
        outcome.await.map_err(End::ServerBroke)
    }

    /// Notes the end of the session. If the server may have been replaced, arranges that dropping
    /// the connection discards the kernel's backlog, which an ordinary close would keep sending.
    pub fn stop_relaying(&mut self, end: &End) {
        let is_blocked = self.window.as_ref().is_some_and(Window::is_exempt);
        self.holds_input |= is_blocked && matches!(end, End::Stopping);
        self.restore_limit();
        // Prefer an ordinary close without a backlog, because a lost reset is not sent again.
        if self.holds_input
            && let Some(stream) = self.server.wire_mut().tcp()
            && window::has_backlog(stream)
            && let Err(error) = stream.set_zero_linger()
        {
            tracing::warn!(%error, "cannot discard an ended session's undelivered input");
        }
    }

    pub async fn close(&mut self) {
        // Ignore errors while shutting down the two connections, because the session is over.
        let _ = self.client.shutdown().await;
        let _ = poll_fn(|cx| self.poll_end_server(cx)).await;
    }

    /// Writes and flushes the approved input. Returns whether either has made progress.
    fn send_input(&mut self, cx: &mut Context<'_>, up: &mut Buffer) -> io::Result<bool> {
        let count = write(&mut self.server, cx, up)?;
        self.transferred += count as u64;
        let mut moved = count > 0;
        self.flush_server |= moved;
        if self.flush_server {
            if let Some(window) = &mut self.window {
                window.note_write();
            }
            if Pin::new(&mut self.server).poll_flush(cx)?.is_ready() {
                (moved, self.flush_server) = (true, false);
            }
        }
        Ok(moved)
    }

    /// Ends the exemption for a closed window, because the window is no longer watched.
    fn restore_limit(&mut self) {
        if let (Some(window), Some(stream)) = (&mut self.window, self.server.wire_mut().tcp())
            && let Err(error) = window.set_exempt(stream, false)
        {
            tracing::warn!(%error, "cannot limit the retransmission of an ended session's input");
        }
    }

    fn poll_end_server(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.holds_input || self.omits_close_notify && !self.flush_server {
            true => Pin::new(self.server.wire_mut()).poll_shutdown(cx),
            false => Pin::new(&mut self.server).poll_shutdown(cx),
        }
    }
}

impl Drop for Legs {
    fn drop(&mut self) {
        // A session's task can be aborted, as when the fence breaks.
        self.stop_relaying(&End::Stopping);
    }
}

/// Drops approved bytes of the buffer, and adds them to `total`. Returns whether there were any.
fn discard(buffer: &mut Buffer, total: &mut usize) -> Result<bool, End> {
    let count = buffer.cleared().len();
    buffer.sent(count);
    *total += count;
    match *total > DISCARDED_BYTES_MAX {
        true => Err(End::Client),
        false => Ok(count > 0),
    }
}

/// Writes the approved bytes of the buffer until the stream would block. Returns their number.
fn write(stream: &mut Stream, cx: &mut Context<'_>, buffer: &mut Buffer) -> io::Result<usize> {
    let mut total = 0;
    while !buffer.all_sent() {
        let Poll::Ready(sent) = Pin::new(&mut *stream).poll_write(cx, buffer.cleared()) else {
            break;
        };
        let count = written(sent)?;
        buffer.sent(count);
        total += count;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::super::wire::Wire;
    use super::*;
    use crate::limits::FIRST_BUFFER_BYTES;

    fn leg() -> (Stream, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        theirs
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let ours = tokio::net::UnixStream::from_std(ours).unwrap();
        (Stream::Plain(Wire::from(ours)), theirs)
    }

    #[tokio::test]
    async fn a_session_at_rest_frees_the_memory_of_its_injected_bytes() {
        let ((client, _client), (server, _server)) = (leg(), leg());
        let mut legs = Legs::new(client, server);
        let [mut up, mut down] = [(); 2].map(|()| Buffer::new(65536));
        for buffer in [&mut up, &mut down] {
            buffer.put_ahead(&[0; 40_000]);
            buffer.sent(40_000);
        }
        for (at_rest, kept) in [(false, 40_000), (true, FIRST_BUFFER_BYTES)] {
            let allowed = Allowed {
                hear_client: true,
                end_server: true,
                at_rest,
            };
            let mut cx = Context::from_waker(std::task::Waker::noop());
            let moved =
                legs.poll_move(&mut cx, &mut up, &mut down, allowed, &mut Silent::default());
            assert!(moved.is_pending());
            assert_eq!([&up, &down].map(Buffer::injection_capacity), [kept; 2]);
        }
    }

    #[tokio::test]
    async fn busy_client_does_not_starve_the_servers_replies() {
        let ((client, mut sender), (server, mut objector)) = (leg(), leg());
        let mut legs = Legs::new(client, server);
        let [mut up, mut down] = [(); 2].map(|()| Buffer::new(64));
        up.pass(u64::MAX);
        down.pass(u64::MAX);
        let allowed = Allowed {
            hear_client: true,
            end_server: true,
            at_rest: false,
        };
        // Reusing one `Silent` makes the whole loop a single poll of the relay's task.
        let mut silent = Silent::default();
        sender.write_all(&[0; 4096]).unwrap();
        for objection in [&b""[..], b"no", b""] {
            objector.write_all(objection).unwrap();
            // Sleep so that the async runtime notices that the socket has become readable.
            tokio::time::sleep(Duration::from_millis(1)).await;
            let one = poll_fn(|cx| {
                Poll::Ready(legs.poll_move(cx, &mut up, &mut down, allowed, &mut silent))
            });
            assert!(matches!(one.await, Poll::Ready(Ok(()))));
        }
        let mut outcome = [0; 2];
        sender.read_exact(&mut outcome).unwrap();
        assert_eq!(&outcome, b"no");
    }
}
