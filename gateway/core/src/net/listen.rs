//! Accepts client connections over TCP or a Unix socket, and identifies their peers.

use std::fmt;
use std::io;
use std::net::SocketAddr;

use lockd_runtime::listen::Accepted;
pub use lockd_runtime::listen::{Address, Listener, Socket};

use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::config::Network;
use crate::net::phase::{Phase, Phases};
use crate::net::tasks::Boxed;
use crate::net::wire::{self, Wire};

/// The future of a serving gateway. Boxed, so that the session code is compiled only in this crate,
/// and not again in every program that starts a gateway.
pub type Serving = Boxed<'static, ()>;

/// A gateway's listener, and the life cycle state that controls how long it accepts clients.
pub struct Entrance {
    pub(crate) listener: Listener,
    pub(crate) phases: Phases,
    /// Publishes this gateway's life cycle state, also to connections that its predecessor hands
    /// over.
    pub(crate) phase: watch::Sender<Phase>,
    /// Connections from these addresses begin with a PROXY header.
    pub(crate) proxies: Vec<Network>,
}

impl From<Listener> for Entrance {
    /// Wraps a listener so that it accepts clients as long as the gateway runs.
    fn from(listener: Listener) -> Entrance {
        let (phase, phases) = watch::channel(Phase::Serving);
        Entrance {
            listener,
            phases,
            phase,
            proxies: Vec::new(),
        }
    }
}

impl From<TcpListener> for Entrance {
    fn from(listener: TcpListener) -> Entrance {
        Listener::from(listener).into()
    }
}

/// The remote end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Tcp(SocketAddr),
    /// The peer is a local process, as identified by the kernel.
    Process {
        uid: u32,
        /// The process ID, if it is visible to the gateway.
        pid: Option<i32>,
    },
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Tcp(address) => address.fmt(f),
            Peer::Process { uid, pid: None } => write!(f, "uid={uid}"),
            Peer::Process {
                uid,
                pid: Some(pid),
            } => write!(f, "uid={uid},pid={pid}"),
        }
    }
}

/// Accepts the next connection, and returns it with its peer.
pub(crate) async fn accept(listener: &Listener) -> io::Result<(Wire, Peer)> {
    match listener.accept().await? {
        Accepted::Tcp(stream, address) => {
            if let Err(error) = wire::prepare(&stream) {
                // If its socket options cannot be set, the connection has probably closed already,
                // which its first read will report.
                tracing::debug!(%error, "cannot set a connection's options");
            }
            Ok((stream.into(), Peer::Tcp(address)))
        }
        Accepted::Unix(stream) => {
            let who = stream.peer_cred()?;
            let (uid, pid) = (who.uid(), who.pid());
            Ok((stream.into(), Peer::Process { uid, pid }))
        }
    }
}
