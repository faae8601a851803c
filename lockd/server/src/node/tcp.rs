//! Accepts clients over TLS on TCP, at the port number of the node's UDP socket. Peers use QUIC.
//!
//! Frames, certificates and limits are the same as over QUIC. TCP connections have a budget of file
//! descriptors, so that they cannot keep the node from opening its log.
//!
//! * `relay`: passes a client's encrypted stream on to the leader.
//! * `serve`: exchanges frames with a client after its handshake.

mod relay;
mod serve;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use lockd_core::limits::{CLIENT_CONNECTIONS_MAX, OPERATOR_CONNECTIONS_MIN};
use lockd_protocol::limits::RELAY_ALPN;
use lockd_runtime::open_files;
use rustix::net::{RecvFlags, recv};
use rustls::ServerConfig;
use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::handshake_log;
use super::handshake_queue::Guests;
use super::shell::Shell;
use crate::limits::{
    ACCEPT_RETRY, CLIENT_HELLO_BYTES_MAX, DESCRIPTORS_RESERVED, HANDSHAKE_TIMEOUT, HANDSHAKE_TURN,
    HANDSHAKE_WAIT_MAX, HANDSHAKES_AT_ONCE_MAX, RELAYS_MAX, TCP_BACKLOG, TCP_FULL_WARNING_INTERVAL,
    TCP_LINGER, TCP_SOCKETS_MAX,
};

/// Bytes read from a socket at once. Each connection has a buffer of this size.
const READ_BYTES: usize = 4096;

/// State shared by the tasks of all TCP connections.
struct Port {
    shell: Rc<Shell>,
    /// The current TLS settings, which change when certificates are reloaded.
    tls: watch::Receiver<Arc<ServerConfig>>,
    /// One permit for each file descriptor that connections may use.
    sockets: Arc<Semaphore>,
    /// The part of `sockets` that admitted clients and relays may keep. The rest stays free for
    /// handshakes and operators.
    client_sockets: Semaphore,
    handshakes: Semaphore,
    relays: Semaphore,
    guests: RefCell<Guests>,
}

/// Binds the TCP port. If that fails, warns and returns `None`, because QUIC still works.
pub(super) fn bind(address: SocketAddr) -> Option<TcpListener> {
    let listen = || {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        // Set `SO_REUSEADDR`, because connections of the node's previous run may still be in
        // `TIME_WAIT`.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(TCP_BACKLOG)
    };
    let warn = |error: &io::Error| {
        tracing::warn!(
            %address, %error,
            "cannot listen on TCP, so only clients with QUIC reach this node: free the port and \
             restart the node"
        );
    };
    listen().inspect_err(warn).ok()
}

/// Returns how many file descriptors connections may use. They must never take the last ones,
/// because a node stops if it cannot open a file of its log.
///
/// A node with its `own_process` first raises the soft limit. An embedded node shares the limit
/// with the other nodes of its cell and with the program.
pub(super) fn socket_budget(own_process: bool) -> usize {
    if !own_process {
        let free = open_files::limit().saturating_sub(DESCRIPTORS_RESERVED);
        return TCP_SOCKETS_MAX.min(free / 4);
    }
    let limit = open_files::raise_limit();
    let sockets = limit.saturating_sub(DESCRIPTORS_RESERVED);
    if sockets < CLIENT_CONNECTIONS_MAX {
        tracing::warn!(
            remedy = open_files::REMEDY,
            "the limit of {limit} open files is enough for {sockets} TCP connections, and a node \
             serves up to {CLIENT_CONNECTIONS_MAX} clients; TCP connections beyond {sockets} will \
             be refused"
        );
    }
    TCP_SOCKETS_MAX.min(sockets)
}

/// Accepts clients' TCP connections, using at most `sockets` file descriptors. Dropping the future
/// closes the connections.
pub(super) async fn accept_connections(
    shell: Rc<Shell>,
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    sockets: usize,
) {
    let port = Rc::new(Port {
        shell,
        tls,
        sockets: Arc::new(Semaphore::new(sockets)),
        client_sockets: Semaphore::new(sockets - OPERATOR_CONNECTIONS_MIN.min(sockets / 8)),
        handshakes: Semaphore::new(HANDSHAKES_AT_ONCE_MAX),
        relays: Semaphore::new(RELAYS_MAX),
        guests: RefCell::default(),
    });
    let mut tasks = JoinSet::new();
    let mut next_warning = Instant::now();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = tasks.join_next() => continue,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::info!(%error, "cannot accept a client's TCP connection; retrying");
                sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        if let Ok(socket) = port.sockets.clone().try_acquire_owned() {
            let port = port.clone();
            tasks.spawn_local(async move {
                Box::pin(port.serve_connection(stream, address)).await;
                drop(socket);
            });
        } else if Instant::now() >= next_warning {
            next_warning = Instant::now() + TCP_FULL_WARNING_INTERVAL;
            let message =
                "refusing TCP connections: too many are open; see the limit on open files";
            tracing::warn!(sockets, message);
        }
    }
}

impl Port {
    async fn serve_connection(&self, mut stream: TcpStream, address: SocketAddr) {
        // Ignore a failure to set `TCP_NODELAY`: without it, frames are merely delayed.
        let _ = stream.set_nodelay(true);
        let hello = timeout(HANDSHAKE_TIMEOUT, ClientHello::read(&mut stream)).await;
        let hello = match hello.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(hello) => hello,
            // Log a connection without a ClientHello only at debug level, because load balancers
            // check a port by connecting and closing.
            Err(error) => return tracing::debug!(%address, %error, "no TLS ClientHello came"),
        };
        if hello.allows_relay()
            && let Some(relay) = relay::Relay::to_leader(self).await
        {
            return relay.run(&self.shell, stream, &hello.bytes).await;
        }
        // A follower limits the rate of new connections: it could only redirect them, and a refused
        // client can ask to be relayed to the leader.
        if self.shell.follows() && !self.guests.borrow_mut().admits(Instant::now()) {
            return;
        }
        if let Some(stream) = Box::pin(self.handshake(hello, stream, address)).await {
            serve::serve_client(self, stream, address).await;
        }
    }

    /// Completes the TLS handshake when it is this client's turn, in order of arrival.
    async fn handshake(
        &self,
        hello: ClientHello,
        stream: TcpStream,
        address: SocketAddr,
    ) -> Option<TlsStream<TcpStream>> {
        let turn = timeout(HANDSHAKE_WAIT_MAX, self.handshakes.acquire());
        let turn = turn.await.ok()?;
        // Lets the other tasks run between two handshakes.
        yield_now().await;
        // A client drops its other attempts when they take long. Answering those would keep an
        // overloaded node too busy for the attempts that still count.
        if is_closed(&stream) {
            return None;
        }
        let tls = self.tls.borrow().clone();
        let handshake = StartHandshake::from_parts(hello.accepted, stream).into_stream(tls);
        let mut handshake = pin!(timeout(HANDSHAKE_TIMEOUT, handshake.into_fallible()));
        let soon = timeout(HANDSHAKE_TURN, &mut handshake).await;
        drop(turn);
        let done = match soon {
            Ok(done) => done,
            Err(_) => handshake.await,
        };
        match done {
            Ok(Ok(stream)) => return Some(stream),
            Ok(Err((error, mut stream))) => {
                log_failure(address, &error);
                close_gently(&mut stream).await;
            }
            Err(_) => {
                tracing::info!(
                    %address,
                    "closing an incoming TCP connection: its TLS handshake took too long"
                )
            }
        }
        None
    }
}

/// The first message of a TLS handshake.
struct ClientHello {
    accepted: Accepted,
    /// All bytes received from the client so far, which a relay passes on.
    bytes: Vec<u8>,
    /// Whether another node has relayed this stream.
    is_relayed: bool,
}

impl ClientHello {
    async fn read(stream: &mut TcpStream) -> io::Result<ClientHello> {
        let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::new());
        let first = stream.read_u8().await?;
        let is_relayed = first == relay::MARK;
        if !is_relayed {
            bytes.push(first);
            acceptor.read_tls(&mut &bytes[..])?;
        }
        while bytes.len() < CLIENT_HELLO_BYTES_MAX {
            let before = bytes.len();
            bytes.reserve(READ_BYTES);
            if stream.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut rest = &bytes[before..];
            while !rest.is_empty() && acceptor.read_tls(&mut rest)? > 0 {}
            if let Some(accepted) = acceptor.accept().map_err(|(it, _)| io::Error::other(it))? {
                return Ok(ClientHello {
                    accepted,
                    bytes,
                    is_relayed,
                });
            }
        }
        Err(io::Error::other(
            "the client's first TLS message (ClientHello) is too long",
        ))
    }

    fn allows_relay(&self) -> bool {
        let offered = self.accepted.client_hello().alpn();
        !self.is_relayed && offered.is_some_and(|mut all| all.any(|alpn| alpn == RELAY_ALPN))
    }
}

/// Returns whether the client has closed the connection, and no input is left.
fn is_closed(stream: &TcpStream) -> bool {
    matches!(recv(stream, &mut [0u8; 1], RecvFlags::PEEK), Ok((0, _)))
}

/// Logs a failed handshake: TLS errors as warnings, network errors at the info level.
fn log_failure(address: SocketAddr, error: &io::Error) {
    match error.kind() {
        io::ErrorKind::InvalidData if !handshake_log::is_due(address) => {}
        io::ErrorKind::InvalidData => {
            tracing::warn!(%address, %error, "a handshake failed on an incoming TCP connection")
        }
        _ => tracing::info!(%address, %error, "a handshake failed on an incoming TCP connection"),
    }
}

/// Ends the sending direction, and discards input until the other side closes too. Closing a socket
/// with unread input resets the connection, which can destroy the last message on its way.
async fn close_gently(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    let closing = async {
        stream.shutdown().await?;
        tokio::io::copy(stream, &mut tokio::io::sink()).await
    };
    let _ = timeout(TCP_LINGER, closing).await;
}
