//! Making connections to nodes: QUIC settings, Hello and Welcome.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use lockd_protocol::client::{ClientFrame, NodeFrame};
use lockd_protocol::limits::CLIENT_PROTOCOL_VERSION;
use lockd_protocol::{CellId, frame, roles};
use quinn::congestion::CubicConfig;
use quinn::{EndpointConfig, IdleTimeout, TransportConfig, VarInt};
use socket2::{Domain, Socket, Type};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

#[cfg(feature = "test-kit")]
use crate::clock::Clock;
use crate::config::ClientConfig;
use crate::dial_error::{DialError, DialErrors, classify, classify_gone, classify_write};
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::link::{Link, Received};
use crate::sightings::Sightings;
use lockd_runtime::quic;
use lockd_runtime::reach;

/// How long to wait for a node's Welcome. After a failover the node has many clients to greet, and
/// starting again costs both sides more than waiting. Other nodes are tried meanwhile.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);

/// Limits how many clients of this process dial at once. If thousands dialled together after a
/// failover, no handshake would finish in time.
static TURNS: Semaphore = Semaphore::const_new(64);

/// Each cell's last known leader, shared by the clients of this process. After a failover, the
/// first client to find the new leader saves the others from dialling nodes that would refuse them.
static LEADERS: Mutex<BTreeMap<CellId, String>> = Mutex::new(BTreeMap::new());

/// A client gives up its turn after this long, because its node is far away or gone.
const TURN: Duration = Duration::from_millis(100);

/// Hours after which a client gets new TLS session tickets.
const TICKETS_RENEWED_HOURS: RangeInclusive<u64> = 24..=120;

/// Bytes that may be in flight from the node, on the connection's only stream.
const RECEIVE_WINDOW: u32 = 1024 * 1024;

/// Bytes that may be in flight to the node.
const SEND_WINDOW: u64 = 1024 * 1024;

/// Initial congestion window in bytes, so that a burst of answers need not wait for round trips.
const FIRST_CONGESTION_WINDOW: u64 = 128 * 1024;

/// After this long without any packet a connection is dead. Most often it is noticed earlier, by a
/// frame that the node does not acknowledge.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often an otherwise silent connection is probed. With thousands of clients that only hold
/// locks, the leader would do little else if it were more often.
const KEEP_ALIVE: Duration = Duration::from_secs(4);

/// Makes connections to the nodes of one cell. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Dialer {
    network: Network,
    cell: CellId,
    sightings: Sightings,
    #[cfg(feature = "test-kit")]
    clock: Clock,
}

#[derive(Clone)]
enum Network {
    Quic(quinn::Endpoint, Arc<Identity>),
    #[cfg(feature = "test-kit")]
    Memory(crate::test_kit::Dial),
}

impl Dialer {
    /// Opens the socket.
    pub(crate) fn new(config: &ClientConfig) -> Result<Dialer, ConnectError> {
        let identity = Identity::new(config, transport())?;
        let endpoint = endpoint().map_err(ConnectError::Socket)?;
        Ok(Dialer {
            network: Network::Quic(endpoint, Arc::new(identity)),
            cell: config.cell,
            sightings: Sightings::default(),
            #[cfg(feature = "test-kit")]
            clock: Clock::Boot,
        })
    }

    /// A dialer in memory.
    #[cfg(feature = "test-kit")]
    pub(crate) fn in_memory(config: &ClientConfig, edges: &crate::test_kit::Edges) -> Dialer {
        Dialer {
            network: Network::Memory(edges.dial.clone()),
            cell: config.cell,
            sightings: Sightings::default(),
            clock: Clock::Manual(edges.clock.clone()),
        }
    }

    /// Uses this configuration's certificate from now on, in all clones too.
    pub(crate) fn reload(&self, config: &ClientConfig) -> Result<(), ConnectError> {
        match &self.network {
            Network::Quic(_, identity) => identity.reload(config),
            #[cfg(feature = "test-kit")]
            Network::Memory(_) => Ok(()),
        }
    }

    /// Records the outcome of each attempt in `sightings`.
    pub(crate) fn with_sightings(self, sightings: Sightings) -> Dialer {
        Dialer { sightings, ..self }
    }

    /// The leader that served a client of this process last, unless its connection was lost.
    pub(crate) fn leader(&self) -> Option<String> {
        self.leaders()?.get(&self.cell).cloned()
    }

    /// Records that the node at this address is the leader.
    pub(crate) fn served_by(&self, address: &str) {
        if let Some(mut leaders) = self.leaders() {
            leaders.insert(self.cell, address.to_owned());
        }
    }

    /// Forgets the leader at this address, because a connection to it was lost.
    pub(crate) fn lost(&self, address: &str) {
        if let Some(mut leaders) = self.leaders() {
            leaders.retain(|cell, leader| *cell != self.cell || leader != address);
        }
    }

    /// Returns the shared leader table. In-memory clients have none, as if each were its own
    /// process.
    fn leaders(&self) -> Option<MutexGuard<'static, BTreeMap<CellId, String>>> {
        match self.network {
            // Never block: after a fork the thread that holds the lock may not exist.
            Network::Quic(..) => LEADERS.try_lock().ok(),
            #[cfg(feature = "test-kit")]
            Network::Memory(_) => None,
        }
    }

    /// Returns the record of failed nodes.
    pub(crate) fn sightings(&self) -> &Sightings {
        &self.sightings
    }

    /// Connects to the first of these nodes that answers. They are tried in order, each when the
    /// previous one has had its head start or has failed.
    pub(crate) async fn dial_any(
        self,
        addresses: Vec<String>,
        head_start: Duration,
    ) -> Result<Link, DialErrors> {
        #[cfg(feature = "test-kit")]
        if matches!(self.network, Network::Memory(_)) {
            return self.dial_each(addresses).await;
        }
        let attempts = addresses.into_iter().map(|address| {
            let dialer = self.clone();
            async move {
                let dialled = dialer.dial(&address).await;
                dialled.map_err(|error| (address, error))
            }
        });
        // A forked process never gets back the permits that its parent had taken, so continue
        // without one after a timeout.
        let turn = timeout(ATTEMPT_TIMEOUT, TURNS.acquire()).await;
        let mut dialling = pin!(reach::first_of(attempts, head_start));
        let soon = timeout(TURN, &mut dialling).await;
        drop(turn);
        let reached = match soon {
            Ok(reached) => reached,
            Err(_) => dialling.await,
        };
        reached.map_err(DialErrors)
    }

    /// Tries the nodes one at a time until one answers, for clients without a runtime to try them
    /// concurrently.
    #[cfg(feature = "test-kit")]
    async fn dial_each(&self, addresses: Vec<String>) -> Result<Link, DialErrors> {
        let mut errors = Vec::new();
        for address in addresses {
            let late = || DialError::Unreachable(reach::NO_ANSWER.to_owned());
            let dialling = self.clock.timeout(ATTEMPT_TIMEOUT, self.dial(&address));
            match dialling.await.unwrap_or_else(|| Err(late())) {
                Ok(link) => return Ok(link),
                Err(error) => errors.push((address, error)),
            }
        }
        Err(DialErrors(errors))
    }

    /// Connects to one node.
    pub(crate) async fn dial(&self, address: &str) -> Result<Link, DialError> {
        self.sightings.trying(address);
        let dialled = self.dial_unseen(address).await;
        match &dialled {
            Ok(_) => self.sightings.welcomed(address),
            Err(error) => self.sightings.dial_failed(address, error),
        }
        dialled
    }

    async fn dial_unseen(&self, address: &str) -> Result<Link, DialError> {
        let (endpoint, identity) = match &self.network {
            Network::Quic(endpoint, identity) => (endpoint, identity),
            #[cfg(feature = "test-kit")]
            Network::Memory(dial) => {
                let gone = || DialError::Unreachable("nothing comes back".to_owned());
                let mut link = Link::in_memory(address, dial(address).ok_or_else(gone)?);
                self.greet(&mut link).await?;
                return Ok(link);
            }
        };
        let attempt = |remote| async move {
            tokio::select! {
                link = self.attempt(endpoint, identity, address, remote) => link,
                () = reach::refused(remote) => {
                    Err(DialError::Unreachable("refused: no program listens there".to_owned()))
                }
            }
        };
        reach::at(address, ATTEMPT_TIMEOUT, DialError::Unreachable, attempt).await
    }

    async fn attempt(
        &self,
        endpoint: &quinn::Endpoint,
        identity: &Identity,
        address: &str,
        remote: SocketAddr,
    ) -> Result<Link, DialError> {
        let begun = Instant::now();
        let connection = endpoint
            .connect_with(identity.shown(), remote, roles::NODE_SERVER_NAME)
            .map_err(|error| DialError::Unreachable(error.to_string()))?
            .await
            .map_err(classify)?;
        let streams = connection.open_bi().await.map_err(classify)?;
        let mut link = Link::new(address, connection, streams);
        self.greet(&mut link).await?;
        link.welcome = begun.elapsed();
        Ok(link)
    }

    /// Sends Hello and waits for Welcome. Only here does a TLS 1.3 client learn that the node
    /// refused its certificate, because the client's handshake ends before the node checks it.
    async fn greet(&self, link: &mut Link) -> Result<(), DialError> {
        let mut hello = Vec::new();
        let frame = ClientFrame::Hello {
            version: CLIENT_PROTOCOL_VERSION,
            cell: self.cell,
        };
        frame::encode(&frame, &mut hello).map_err(|e| DialError::Rejected(e.to_string()))?;
        let (send, _) = link.split();
        send.write_all(&hello).await.map_err(classify_write)?;
        loop {
            let frame = link
                .next_frame()
                .map_err(|error| DialError::Version(error.to_string()))?;
            match frame {
                Some(NodeFrame::Welcome {
                    version,
                    cell,
                    node,
                }) => {
                    link.node = Some(node);
                    return self.check_welcome(version, cell);
                }
                Some(NodeFrame::Bye { reason }) => return Err(DialError::Rejected(reason)),
                Some(_) => return Err(DialError::Version("it did not greet".to_owned())),
                None => {}
            }
            let (_, receiver) = link.split();
            if let Received::Gone(gone) = receiver.receive().await {
                return Err(classify_gone(gone));
            }
        }
    }

    fn check_welcome(&self, version: u16, cell: CellId) -> Result<(), DialError> {
        if version != CLIENT_PROTOCOL_VERSION {
            let detail = format!("it speaks {version}, we speak {CLIENT_PROTOCOL_VERSION}");
            return Err(DialError::Version(detail));
        }
        if cell != self.cell {
            return Err(DialError::OtherCell(cell));
        }
        Ok(())
    }

    /// Periodically gets new TLS session tickets while connected. Tickets are valid for a week, and
    /// reconnecting after a failover is slower without one.
    pub(crate) async fn renew_tickets(self, address: String) -> Infallible {
        #[cfg(feature = "test-kit")]
        if matches!(self.network, Network::Memory(_)) {
            return std::future::pending().await;
        }
        loop {
            // Random, so that clients which connected together spread out.
            let hours = rand::random_range(TICKETS_RENEWED_HOURS);
            sleep(Duration::from_secs(hours * 3600)).await;
            if let Ok(mut link) = Box::pin(self.dial_unseen(&address)).await {
                link.close();
            }
        }
    }

    /// Waits briefly for the last packets to be sent.
    pub(crate) async fn drain(&self) {
        const LAST_PACKETS: Duration = Duration::from_millis(200);
        let endpoint = match &self.network {
            Network::Quic(endpoint, _) => endpoint,
            #[cfg(feature = "test-kit")]
            Network::Memory(_) => return,
        };
        // After the timeout, the peers detect the close by themselves.
        let _ = tokio::time::timeout(LAST_PACKETS, endpoint.wait_idle()).await;
    }
}

fn endpoint() -> io::Result<quinn::Endpoint> {
    // Fall back to IPv4 on a machine without IPv6.
    let socket = dual_stack().or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    quinn::Endpoint::new(
        EndpointConfig::default(),
        None,
        socket,
        Arc::new(quic::Runtime),
    )
}

/// A socket for IPv6 and IPv4, whatever the machine's default is.
fn dual_stack() -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.set_only_v6(false)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into())?;
    Ok(socket.into())
}

/// quinn's defaults are made for file transfer; this is for small frames on one stream.
fn transport() -> TransportConfig {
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

#[cfg(test)]
mod tests {
    use lockd::dev::DevCell;
    use lockd::init::{InitOptions, init};

    use super::*;

    #[tokio::test]
    async fn ticket_renewal_uses_the_reloaded_configuration() {
        let cell = DevCell::start(None).unwrap();
        let config = ClientConfig::load(cell.client_config()).unwrap();
        let dialer = Dialer::new(&config).unwrap();
        let renewing = dialer.clone();
        let address = &config.nodes[0];
        assert!(renewing.dial(address).await.is_ok());
        let directory = tempfile::tempdir().unwrap();
        let other = init(directory.path(), &InitOptions::default()).unwrap();
        let other = ClientConfig::load(&other.clients[0]).unwrap();
        dialer.reload(&other).unwrap();
        let refused = renewing.dial(address).await;
        assert!(refused.is_err(), "by the new authority the node is another");
    }
}
