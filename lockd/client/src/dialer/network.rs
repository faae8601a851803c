//! Connects to one address over QUIC or TCP, and remembers which of the two works.
//!
//! With [`Transport::Auto`] one transport starts first, and the other is tried in parallel after a
//! delay, or as soon as the first fails.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockd_protocol::{CellId, roles};
use lockd_runtime::reach::{self, Patience, STAGGER};
use lockd_runtime::resolver::Resolver;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::greeting::greet;
use super::handshakes::Handshakes;
use super::{ATTEMPT_TIMEOUT, Route, quic};
use crate::config::ClientConfig;
use crate::dial_error::{DialError, REFUSED, classify, classify_tcp};
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::link::Link;
use crate::transport::Transport;

/// How long a client's first connection attempt tries QUIC alone before it also tries TCP.
const FIRST_HEAD_START: Duration = Duration::from_millis(250);

/// How long the transport that worked last is tried alone before the other one is tried too. After
/// a failover the leader has a queue of handshakes, and a second attempt by each client would
/// double it. It is also the longest time that an attempt waits for an answered handshake.
const HEAD_START: Duration = Duration::from_secs(2);

/// Pause before a failed TCP connection attempt is retried while the QUIC attempt is still pending.
const TCP_RETRY: Duration = Duration::from_millis(250);

/// How long a client uses a TCP or relayed fallback connection before it first tries for a QUIC or
/// direct one.
const LOOK_AGAIN_MIN: Duration = Duration::from_secs(10);

/// The maximum interval between attempts to replace a fallback connection. The interval doubles and
/// is never reset, so a path on which QUIC connects and then fails is tried ever more rarely.
const LOOK_AGAIN_MAX: Duration = Duration::from_secs(600);

/// A client's sockets and TLS identity.
pub(super) struct Network {
    cell: CellId,
    pub(super) transport: Transport,
    /// The client's QUIC endpoint; `None` with [`Transport::Tcp`].
    pub(super) endpoint: Option<quinn::Endpoint>,
    pub(super) identity: Identity,
    handshakes: Handshakes,
    resolver: Resolver,
    memory: Mutex<Memory>,
}

struct Memory {
    /// Whether the client's last unrelayed connection to a node used TCP; `None` before the first
    /// connection.
    used_tcp: Option<bool>,
    look_again: Duration,
    /// The tasks that keep the nodes' names resolved.
    resolving: JoinSet<()>,
}

impl Network {
    pub(super) fn new(
        config: &ClientConfig,
        transport: Transport,
    ) -> Result<Network, ConnectError> {
        let identity = Identity::new(config, quic::transport())?;
        let endpoint = (transport != Transport::Tcp).then(quic::endpoint);
        Ok(Network {
            cell: config.cell,
            transport,
            endpoint: endpoint.transpose().map_err(ConnectError::Socket)?,
            identity,
            handshakes: Handshakes::default(),
            resolver: Resolver::system(),
            memory: Mutex::new(Memory {
                used_tcp: None,
                look_again: LOOK_AGAIN_MIN,
                resolving: JoinSet::new(),
            }),
        })
    }

    /// Connects to `address` by any transport that the configuration allows.
    pub(super) async fn dial(&self, address: &str, route: Route) -> Result<Link, DialError> {
        self.dial_over(self.transport, address, route).await
    }

    /// Replaces the addresses whose names are resolved in the background.
    pub(super) fn keep_resolved(&self, addresses: &[String]) {
        self.memory().resolving = self.resolver.keep_resolved(addresses);
    }

    /// Whether the client has ever had a connection that allowed no relay.
    pub(super) fn has_connected(&self) -> bool {
        self.memory().used_tcp.is_some()
    }

    pub(super) async fn dial_over(
        &self,
        transport: Transport,
        address: &str,
        route: Route,
    ) -> Result<Link, DialError> {
        Box::pin(self.give_way(route, Instant::now())).await;
        Box::pin(self.identity.refresh(self.cell)).await;
        let attempt = |remote| async move {
            match transport {
                Transport::Auto => Box::pin(self.over_either(address, remote, route)).await,
                Transport::Quic => Box::pin(self.over_quic(address, remote)).await,
                Transport::Tcp => Box::pin(self.over_tcp(address, remote, route)).await,
            }
        };
        let patience = Patience {
            attempt: ATTEMPT_TIMEOUT,
            refusal: STAGGER,
            no_answer: transport.no_answer(),
        };
        let reached = Box::pin(reach::at(&self.resolver, address, patience, attempt));
        let link = reached.await?.connection;
        // Do not remember the transport of a relayed connection: relays always use TCP, even where
        // QUIC works.
        if !link.allows_relay {
            self.memory().used_tcp = Some(link.is_tcp());
        }
        Ok(link)
    }

    /// Waits for this client's answered handshakes, unless the caller needs a particular node.
    async fn give_way(&self, route: Route, since: Instant) {
        if route != Route::Node {
            self.handshakes.give_way((since + HEAD_START).into()).await;
        }
    }

    /// Redials the connected node at growing intervals until it gets a better connection than the
    /// current one: direct instead of relayed, or QUIC instead of TCP.
    pub(super) async fn better_than(
        &self,
        is_relayed: bool,
        address: impl Fn() -> Option<String>,
        is_same_node: impl Fn(&Link) -> bool,
    ) -> Link {
        let transport = match (is_relayed, self.transport) {
            (true, transport) => transport,
            (false, Transport::Auto) => Transport::Quic,
            (false, _) => return std::future::pending().await,
        };
        loop {
            let wait = self.memory().look_again;
            sleep(wait).await;
            self.memory().look_again = LOOK_AGAIN_MAX.min(wait * 2);
            if let Some(address) = address()
                && let Ok(mut link) = self.dial_over(transport, &address, Route::Node).await
            {
                if is_same_node(&link) {
                    return link;
                }
                link.close();
            }
        }
    }

    /// Races QUIC against TCP, and returns the first connection or the first rejection by a node.
    /// Otherwise fails once both transports have failed.
    async fn over_either(
        &self,
        address: &str,
        remote: SocketAddr,
        route: Route,
    ) -> Result<Link, DialError> {
        let begun = Instant::now();
        let used_tcp = self.memory().used_tcp;
        let (quic_delay, tcp_delay) = match (route, used_tcp) {
            (Route::Relay, _) | (_, Some(true)) => (HEAD_START, Duration::ZERO),
            (_, Some(false)) => (Duration::ZERO, HEAD_START),
            (_, None) => (Duration::ZERO, FIRST_HEAD_START),
        };
        let (quic_failed, tcp_failed) = (Notify::new(), Notify::new());
        let mut quic = pin!(async {
            wait_at_most(quic_delay, &tcp_failed).await;
            Box::pin(self.over_quic(address, remote)).await
        });
        // Keep retrying TCP while the QUIC attempt is unanswered, because a forwarded port may
        // start working at any moment.
        let mut tcp = pin!(async {
            let mut delay = tcp_delay;
            loop {
                let is_last = wait_at_most(delay, &quic_failed).await;
                Box::pin(self.give_way(route, begun)).await;
                match Box::pin(self.over_tcp(address, remote, route)).await {
                    Err(error) if error.is_of_network() && !is_last => tcp_failed.notify_one(),
                    dialled => return dialled,
                }
                delay = TCP_RETRY;
            }
        });
        let over_udp = tokio::select! {
            biased;
            dialled = &mut quic => match dialled {
                Err(error) if error.is_of_network() => error.describe(),
                dialled => return dialled,
            },
            dialled = &mut tcp => return dialled,
        };
        quic_failed.notify_one();
        tcp.await.map_err(|error| match error {
            DialError::Unreachable(over_tcp) if over_tcp != over_udp => {
                DialError::Unreachable(format!("over UDP: {over_udp}, over TCP: {over_tcp}"))
            }
            error => error,
        })
    }

    async fn over_quic(&self, address: &str, remote: SocketAddr) -> Result<Link, DialError> {
        let no_socket = || {
            DialError::Unreachable(
                "the client has no UDP socket, so it cannot connect over QUIC".to_owned(),
            )
        };
        let endpoint = self.endpoint.as_ref().ok_or_else(no_socket)?;
        let begun = Instant::now();
        let attempt = async {
            let _started = self.handshakes.started.enter();
            let mut connecting = endpoint
                .connect_with(self.identity.for_quic(), remote, roles::NODE_SERVER_NAME)
                .map_err(|error| DialError::Unreachable(error.to_string()))?;
            connecting.handshake_data().await.map_err(classify)?;
            let _answered = self.handshakes.answered.enter();
            let connection = connecting.await.map_err(classify)?;
            let streams = connection.open_bi().await.map_err(classify)?;
            let mut link = Link::over_quic(address, connection, streams);
            self.exchange_greetings(&mut link, begun).await?;
            Ok(link)
        };
        tokio::select! {
            link = attempt => link,
            () = reach::refused(remote) => Err(DialError::Unreachable(REFUSED.to_owned())),
        }
    }

    async fn over_tcp(
        &self,
        address: &str,
        remote: SocketAddr,
        route: Route,
    ) -> Result<Link, DialError> {
        let mut allows_relay = route == Route::Relay;
        loop {
            match self.handshake(address, remote, allows_relay).await {
                // A busy follower closes ordinary connections but still relays to the leader, so
                // retry with relaying allowed.
                Err(DialError::Closed) if route == Route::Leader && !allows_relay => {
                    allows_relay = true;
                }
                dialled => return dialled,
            }
        }
    }

    async fn handshake(
        &self,
        address: &str,
        remote: SocketAddr,
        allows_relay: bool,
    ) -> Result<Link, DialError> {
        let begun = Instant::now();
        let name = ServerName::try_from(roles::NODE_SERVER_NAME).expect("a valid constant");
        let stream = TcpStream::connect(remote).await.map_err(classify_tcp)?;
        stream.set_nodelay(true).map_err(classify_tcp)?;
        let connector = TlsConnector::from(self.identity.for_tcp(allows_relay));
        let stream = connector.connect(name, stream).await;
        let mut link = Link::over_tcp(address, stream.map_err(classify_tcp)?);
        self.exchange_greetings(&mut link, begun).await?;
        link.allows_relay = allows_relay;
        Ok(link)
    }

    /// Greets the node on a connection that was dialled at `begun`, and records how long it took.
    async fn exchange_greetings(&self, link: &mut Link, begun: Instant) -> Result<(), DialError> {
        let connected = Instant::now();
        greet(link, self.cell).await?;
        (link.welcome, link.round_trip) = (begun.elapsed(), connected.elapsed());
        Ok(())
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for `delay`, or until `failed` signals that the other transport's connection attempt has
/// failed. Returns `true` in the latter case.
async fn wait_at_most(delay: Duration, failed: &Notify) -> bool {
    !delay.is_zero() && timeout(delay, failed.notified()).await.is_ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use lockd::init::{InitOptions, init};
    use lockd_protocol::limits::CLIENT_ALPN;
    use lockd_runtime::files;
    use quinn::crypto::rustls::QuicServerConfig;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_node_that_stalls_after_its_handshake_delays_the_next_but_does_not_block_it() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        let config = ClientConfig::load(&cell.clients[0]).unwrap();
        let network = Arc::new(Network::new(&config, Transport::Auto).unwrap());
        let dial = |transport, address: SocketAddr| {
            let (network, address) = (Arc::clone(&network), address.to_string());
            tokio::spawn(async move { network.dial_over(transport, &address, Route::Leader).await })
        };
        let stalling = listen_as(&cell.nodes[0]);
        let first = dial(Transport::Quic, stalling.local_addr().unwrap());
        let connection = stalling.accept().await.unwrap().await.unwrap();
        let _unanswered_hello = connection.accept_bi().await.unwrap();

        let next = TcpListener::bind("127.0.0.1:0").await.unwrap();
        dial(Transport::Tcp, next.local_addr().unwrap());
        assert!(timeout(FIRST_HEAD_START, next.accept()).await.is_err());
        next.accept().await.unwrap();
        assert!(!first.is_finished());
    }

    #[tokio::test]
    async fn without_dns_the_own_cell_is_reached_and_another_is_unreachable() {
        let cell = lockd::dev::DevCell::start(None).unwrap();
        let config = ClientConfig::load(cell.client_config()).unwrap();
        let node: SocketAddr = config.nodes[0].parse().unwrap();
        let only_answer = Mutex::new(vec![node]);
        let resolver =
            Resolver::new(move |_| Ok(std::mem::take(&mut *only_answer.lock().unwrap())));
        resolver.resolve("node.test", 0).await.unwrap();
        sleep(lockd_runtime::resolver::LOOKUP_LIFETIME).await;
        let address = format!("node.test:{}", node.port());
        let dial = async |config| {
            let mut network = Network::new(config, Transport::Auto).unwrap();
            network.resolver = resolver.clone();
            network.dial(&address, Route::Node).await.err()
        };

        let directory = tempfile::tempdir().unwrap();
        let other = init(directory.path(), &InitOptions::default()).unwrap();
        let other = ClientConfig::load(&other.clients[0]).unwrap();
        let mut same_authority = config.clone();
        same_authority.cell = other.cell;
        for stranger in [&other, &same_authority] {
            let error = dial(stranger).await.unwrap();
            assert!(error.is_of_network(), "{error:?}");
            assert!(error.describe().contains("DNS"), "{error:?}");
        }
        assert!(dial(&config).await.is_none());
    }

    /// Listens for QUIC with the certificate of the node that has this configuration file.
    fn listen_as(node: &Path) -> quinn::Endpoint {
        let read = |name| std::fs::read(node.with_file_name(name)).unwrap();
        let chain = files::certificates(&read("cert.pem")).unwrap();
        let provider = Arc::new(crate::crypto::provider().unwrap());
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, files::private_key(&read("key.pem")).unwrap())
            .unwrap();
        tls.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
        let tls = Arc::new(QuicServerConfig::try_from(tls).unwrap());
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        quinn::Endpoint::server(quinn::ServerConfig::with_crypto(tls), any).unwrap()
    }
}
