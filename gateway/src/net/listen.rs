//! Accepts client connections over TCP or a Unix socket, and identifies their peers.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use lockd_runtime::listen::Accepted;
pub use lockd_runtime::listen::{Address, Listener, Socket};

use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::config::Network;
use crate::net::phase::{Phase, Phases};
use crate::net::wire::{self, Wire};

/// A gateway that serves. In a box, so that what a session does is compiled in this crate alone,
/// and not again in every program that starts a gateway.
pub type Serving = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Where the clients of a gateway come in, for as long as it takes any.
pub struct Entrance {
    pub(crate) listener: Listener,
    pub(crate) phases: Phases,
    /// The sender of `phases`, for connections that an earlier generation hands over.
    pub(crate) phase: watch::Sender<Phase>,
    /// Connections from these addresses begin with a PROXY header.
    pub(crate) proxies: Vec<Network>,
}

impl From<Listener> for Entrance {
    /// Open as long as the gateway runs.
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
    /// A process of this machine, as the kernel knows it.
    Process {
        uid: u32,
        /// Its number, if it is visible from here.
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

/// The next connection and its peer.
pub(crate) async fn accept(listener: &Listener) -> io::Result<(Wire, Peer)> {
    match listener.accept().await? {
        Accepted::Tcp(stream, address) => {
            if let Err(error) = wire::prepare(&stream) {
                // It has ended already, most likely, and its first read says so.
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
