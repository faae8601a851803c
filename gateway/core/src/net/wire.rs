//! A bare connection over TCP or a Unix socket, with its traffic counted.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use lockd_runtime::resolver::Resolver;
use prometheus_client::metrics::counter::Counter;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::limits::{KEEPALIVE_IDLE, KEEPALIVE_PAUSE, KEEPALIVE_PROBES, UNACKNOWLEDGED_MAX};
use crate::net::phase::Phases;

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Tcp(String, u16),
    Unix(PathBuf),
}

impl Location {
    /// Builds an address. A host that begins with `/` means a Unix socket, whose path `file`
    /// derives from host and port.
    pub fn new(host: &str, port: u16, file: impl Fn(&Path, u16) -> PathBuf) -> Location {
        match host.starts_with('/') {
            true => Location::Unix(file(Path::new(host), port)),
            false => Location::Tcp(host.to_owned(), port),
        }
    }

    pub(crate) async fn connect(&self) -> io::Result<Wire> {
        match self {
            Location::Tcp(host, port) => {
                let stream = connect_tcp(host, *port).await?;
                // Limit the time that data may stay unacknowledged. That also disconnects a peer
                // that merely stops reading, so SQL sessions make an exception: see `window`.
                if cfg!(target_os = "linux") {
                    lockd_runtime::os::limit_retransmission(&stream, UNACKNOWLEDGED_MAX)?;
                }
                Ok(stream.into())
            }
            Location::Unix(path) => UnixStream::connect(path).await.map(Wire::from),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Tcp(host, port) => write!(f, "{host}:{port}"),
            Location::Unix(path) => path.display().fmt(f),
        }
    }
}

/// Connects to a server that may stop reading for any length of time.
pub async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = Resolver::system().connect(host, port).await?;
    prepare(&stream)?;
    Ok(stream)
}

/// Sets `TCP_NODELAY` and keepalive on a connection to a client or server. Keepalive detects a
/// vanished peer (power loss, a firewall that dropped its state), so that its locks in the database
/// are released.
pub(crate) fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_PAUSE)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Byte counters for clients' connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received: Counter,
    pub(crate) sent: Counter,
}

impl Traffic {
    pub(crate) fn received(&self, count: usize) {
        self.received.inc_by(count as u64);
    }

    pub(crate) fn sent(&self, count: usize) {
        self.sent.inc_by(count as u64);
    }
}

/// Permits and observes each write to a socket. It acts below TLS, so that it also covers the data
/// that TLS has buffered.
pub trait WriteGate: Send + Sync {
    /// Fails if no more bytes may be sent.
    fn before_write(&self) -> io::Result<()>;

    /// Records that the kernel has accepted bytes.
    fn after_write(&self);
}

impl fmt::Debug for dyn WriteGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WriteGate")
    }
}

#[derive(Debug)]
pub struct Wire {
    stream: Bare,
    traffic: Option<Traffic>,
    phases: Option<Phases>,
    gate: Option<Arc<dyn WriteGate>>,
}

#[derive(Debug)]
enum Bare {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl From<TcpStream> for Wire {
    fn from(stream: TcpStream) -> Wire {
        Wire {
            stream: Bare::Tcp(stream),
            traffic: None,
            phases: None,
            gate: None,
        }
    }
}

impl From<UnixStream> for Wire {
    fn from(stream: UnixStream) -> Wire {
        Wire {
            stream: Bare::Unix(stream),
            traffic: None,
            phases: None,
            gate: None,
        }
    }
}

impl Wire {
    /// Marks this as a client's connection, which counts its traffic and follows the gateway's life
    /// cycle state in `phases`.
    pub(crate) fn of_client(mut self, traffic: &Traffic, phases: Phases) -> Wire {
        (self.traffic, self.phases) = (Some(traffic.clone()), Some(phases));
        self
    }

    /// Hands a client's connection over to another gateway instance of this process, whose life
    /// cycle state is `phases`.
    pub(crate) fn set_phases(&mut self, phases: Phases) {
        self.phases = Some(phases);
    }

    /// Returns another subscription to the gateway's life cycle state, for a client's connection.
    pub fn phases(&self) -> Option<Phases> {
        self.phases.clone()
    }

    /// Takes the subscription to the gateway's life cycle state, if this is a client's connection.
    pub fn take_phases(&mut self) -> Option<Phases> {
        self.phases.take()
    }

    /// Makes all further writes pass this gate.
    pub fn set_gate(&mut self, gate: Arc<dyn WriteGate>) {
        self.gate = Some(gate);
    }

    /// Returns the TCP stream, or `None` for a Unix socket.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match &self.stream {
            Bare::Tcp(stream) => Some(stream),
            Bare::Unix(_) => None,
        }
    }

    /// Returns the local port, by which the server identifies this connection. A Unix socket has
    /// none.
    pub fn own_port(&self) -> io::Result<Option<u16>> {
        let address = self.tcp().map(TcpStream::local_addr).transpose()?;
        Ok(address.map(|address| address.port()))
    }

    fn write_with(
        &mut self,
        write: impl FnOnce(&mut Bare) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Some(gate) = &self.gate {
            gate.before_write()?;
        }
        let count = ready!(write(&mut self.stream))?;
        if let Some(traffic) = &self.traffic {
            traffic.sent(count);
        }
        if let Some(gate) = &self.gate {
            gate.after_write();
        }
        Poll::Ready(Ok(count))
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Wire {
            stream, traffic, ..
        } = self.get_mut();
        let before = buf.filled().len();
        let read = match stream {
            Bare::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Bare::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
        };
        if let (Poll::Ready(_), Some(traffic)) = (&read, traffic) {
            traffic.received(buf.filled().len() - before);
        }
        read
    }
}

impl AsyncWrite for Wire {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().write_with(|stream| match stream {
            Bare::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Bare::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
        })
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().write_with(|stream| match stream {
            Bare::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Bare::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            Bare::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Bare::Unix(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            Bare::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Bare::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::listen::{self, Listener};

    #[tokio::test]
    async fn a_peer_that_has_vanished_is_noticed_on_both_legs() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let place = Location::new("127.0.0.1", port, |_, _| PathBuf::new());
        let listener = Listener::from(listener);
        let (to_server, from_client) = tokio::join!(place.connect(), listen::accept(&listener));
        let to_server = to_server.unwrap();
        let limit = sockopt::tcp_user_timeout(to_server.tcp().unwrap()).unwrap();
        assert_eq!(u128::from(limit), UNACKNOWLEDGED_MAX.as_millis());
        for wire in [to_server, from_client.unwrap().0] {
            let stream = wire.tcp().unwrap();
            assert!(sockopt::socket_keepalive(stream).unwrap());
            assert_eq!(sockopt::tcp_keepidle(stream).unwrap(), KEEPALIVE_IDLE);
            assert!(stream.nodelay().unwrap());
        }
    }
}
