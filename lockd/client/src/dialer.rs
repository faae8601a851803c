//! Connects to the nodes of a cell, trying several addresses at once.
//!
//! After a failover, the clients of one process take turns and share the new leader's address, so
//! that their handshakes do not overload the nodes.
//!
//! * `network`: connects to one address, over QUIC or TCP. `quic` has the QUIC settings.
//! * `redial`: overlaps attempts to an address that may be a load balancer's.
//! * `handshakes`: delays further attempts while a node answers one.
//! * `greeting`: exchanges the initial Hello and Welcome messages.

mod greeting;
mod handshakes;
mod network;
mod quic;
mod redial;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lockd_protocol::CellId;
use lockd_runtime::reach;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

#[cfg(feature = "test-kit")]
use crate::clock::Clock;
use crate::config::ClientConfig;
use crate::core::Plan;
use crate::dial_error::{DialError, DialErrors};
use crate::dial_history::DialHistory;
use crate::error::ConnectError;
use crate::link::Link;
use crate::transport::Transport;

/// How long to wait for a node's Welcome. After a failover the node has many clients to greet, and
/// starting again costs both sides more than waiting. Other nodes are tried meanwhile.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);

/// Limits how many clients of this process dial at once. Concurrent handshakes share the CPU and
/// finish together, so with more of them the first grant after a failover comes later.
static TURNS: Semaphore = Semaphore::const_new(8);

/// Each cell's last known leader, shared by the clients of this process. After a failover, the
/// first client to find the new leader saves the others from dialling nodes that would refuse them.
static LEADERS: Mutex<BTreeMap<CellId, String>> = Mutex::new(BTreeMap::new());

/// How long one connection attempt counts against this process's limit on concurrent attempts. If
/// it takes longer, its node is far away or gone.
const TURN: Duration = Duration::from_millis(25);

/// A client's first connection redials its addresses only if there are at most this many. If more
/// are all silent, the cell is probably busy, and redials would add to its load.
const REDIALLED_ADDRESSES_MAX: usize = 2;

/// The range of hours after which a client gets new TLS session tickets.
const TICKETS_RENEWED_HOURS: RangeInclusive<u64> = 24..=120;

/// Which node a connection is meant to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Connect only to the node at the dialled address, never through a relay.
    Node,
    /// Connect to the node at the dialled address or, if that node is too busy, let it relay the
    /// connection to the leader.
    Leader,
    /// Connect to the leader by letting the node at the dialled address relay the connection.
    Relay,
}

/// Makes connections to the nodes of one cell. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Dialer {
    network: Network,
    cell: CellId,
    dial_history: DialHistory,
    #[cfg(feature = "test-kit")]
    clock: Clock,
}

#[derive(Clone)]
enum Network {
    Real(Arc<network::Network>),
    #[cfg(feature = "test-kit")]
    Memory(crate::test_kit::Dial),
}

impl Dialer {
    /// Creates a dialer, and opens its UDP socket unless `transport` is TCP only.
    pub(crate) fn new(config: &ClientConfig, transport: Transport) -> Result<Dialer, ConnectError> {
        Ok(Dialer {
            network: Network::Real(Arc::new(network::Network::new(config, transport)?)),
            cell: config.cell,
            dial_history: DialHistory::default(),
            #[cfg(feature = "test-kit")]
            clock: Clock::Boot,
        })
    }

    /// Creates a dialer that connects to a test kit's in-memory nodes.
    #[cfg(feature = "test-kit")]
    pub(crate) fn in_memory(config: &ClientConfig, edges: &crate::test_kit::Edges) -> Dialer {
        Dialer {
            network: Network::Memory(edges.dial.clone()),
            cell: config.cell,
            dial_history: DialHistory::default(),
            clock: Clock::Manual(edges.clock.clone()),
        }
    }

    /// Uses this configuration's certificate from now on, in all clones too.
    pub(crate) fn reload(&self, config: &ClientConfig) -> Result<(), ConnectError> {
        self.real()
            .map_or(Ok(()), |network| network.identity.reload(config))
    }

    /// Makes the dialer, and its clones, read the certificate that this `client.toml` names before
    /// they connect. With `None`, they keep the present one.
    pub(crate) fn follow(&self, file: Option<PathBuf>) {
        if let Some(network) = self.real() {
            network.identity.follow(file);
        }
    }

    /// Resolves the names of these nodes in the background, so that a failover needs no DNS.
    pub(crate) fn keep_resolved(&self, addresses: &[String]) {
        if let Some(network) = self.real() {
            network.keep_resolved(addresses);
        }
    }

    /// Makes the dialer record the outcome of each connection attempt in `dial_history`, for error
    /// messages.
    pub(crate) fn with_dial_history(self, dial_history: DialHistory) -> Dialer {
        Dialer {
            dial_history,
            ..self
        }
    }

    /// Returns the address of the leader that last served a client of this process, unless that
    /// connection was lost.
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

    /// Returns the process-wide table of each cell's last known leader. In-memory clients have
    /// none, as if each were its own process.
    fn leaders(&self) -> Option<MutexGuard<'static, BTreeMap<CellId, String>>> {
        // Never block: after a fork the thread that holds the lock may not exist.
        self.real().and_then(|_| LEADERS.try_lock().ok())
    }

    /// Returns the record of recent connection failures at each node.
    pub(crate) fn dial_history(&self) -> &DialHistory {
        &self.dial_history
    }

    /// Connects to the first of these nodes that answers. They are tried in order, each when the
    /// previous one has had its head start or has failed.
    pub(crate) async fn dial_any(self, plan: Plan) -> Result<Link, DialErrors> {
        #[cfg(feature = "test-kit")]
        if matches!(self.network, Network::Memory(_)) {
            return self.dial_each(plan.addresses).await;
        }
        let addresses = plan.addresses.clone().into_iter();
        let attempts = addresses.enumerate().map(|(at, address)| {
            let dialer = self.clone();
            let relays = plan.relay_from.is_some_and(|first| at >= first);
            let route = if relays { Route::Relay } else { Route::Leader };
            async move {
                let dialled = dialer.dial(&address, route).await;
                dialled.map_err(|error| (address, error))
            }
        });
        // A forked process never gets back the dialling permits that its parent had taken, so
        // continue without a permit after a timeout.
        let turn = timeout(ATTEMPT_TIMEOUT, TURNS.acquire()).await;
        let dialling = in_turn(turn, reach::first_of(attempts, plan.head_start));
        let reached = tokio::select! {
            biased;
            reached = dialling => reached,
            link = Box::pin(self.keep_dialling(&plan)) => Ok(link),
        };
        reached.map_err(DialErrors)
    }

    /// Connects to the leader over TCP, at `address` or through the follower there.
    pub(crate) async fn dial_detour(&self, address: &str) -> Result<Link, DialError> {
        let turn = timeout(ATTEMPT_TIMEOUT, TURNS.acquire()).await;
        in_turn(turn, self.dial(address, Route::Relay)).await
    }

    /// Dials the plan's addresses that may be load balancers again and again, until one leads to a
    /// node. Never resolves if the client knows that it reaches the nodes directly.
    async fn keep_dialling(&self, plan: &Plan) -> Link {
        let Some(network) = self.real() else {
            return std::future::pending().await;
        };
        let (addresses, transport, route) = match network.transport {
            transport if !plan.entrances.is_empty() => {
                (&plan.entrances[..], transport, Route::Relay)
            }
            // Before the first connection, any address may be a load balancer's. Only TCP is
            // repeated: all QUIC packets come from one port, and would reach the same node.
            Transport::Auto | Transport::Tcp
                if !network.has_connected() && plan.addresses.len() <= REDIALLED_ADDRESSES_MAX =>
            {
                (&plan.addresses[..], Transport::Tcp, Route::Leader)
            }
            _ => (&[][..], Transport::Tcp, Route::Leader),
        };
        let attempt = |address: &str| {
            // Skip a redial while other clients of this process wait for their first attempt.
            let turn = TURNS.try_acquire().ok()?;
            let (network, history) = (Arc::clone(network), self.dial_history.clone());
            let address = address.to_owned();
            Some(async move {
                let dialling = Box::pin(network.dial_over(transport, &address, route));
                let dialled = in_turn(turn, dialling).await;
                match &dialled {
                    Ok(_) => history.welcomed(&address),
                    // The first attempt reports network errors, for both transports.
                    Err(error) if error.is_of_network() => {}
                    Err(error) => history.dial_failed(&address, error),
                }
                dialled.ok()
            })
        };
        redial::until_reached(addresses, attempt).await
    }

    /// Tries the nodes one at a time until one answers, for clients without a runtime to try them
    /// concurrently.
    #[cfg(feature = "test-kit")]
    async fn dial_each(&self, addresses: Vec<String>) -> Result<Link, DialErrors> {
        let mut errors = Vec::new();
        for address in addresses {
            let dialling = self
                .clock
                .timeout(ATTEMPT_TIMEOUT, self.dial(&address, Route::Node));
            match dialling.await.unwrap_or_else(|| Err(self.no_answer())) {
                Ok(link) => return Ok(link),
                Err(error) => errors.push((address, error)),
            }
        }
        Err(DialErrors(errors))
    }

    /// Connects to the node at a single address, or through it to the leader if `route` allows.
    pub(crate) async fn dial(&self, address: &str, route: Route) -> Result<Link, DialError> {
        self.dial_history
            .trying(address, self.transport().no_answer());
        let dialled = self.dial_unseen(address, route).await;
        match &dialled {
            Ok(_) => self.dial_history.welcomed(address),
            Err(error) => self.dial_history.dial_failed(address, error),
        }
        dialled
    }

    async fn dial_unseen(&self, address: &str, route: Route) -> Result<Link, DialError> {
        match &self.network {
            Network::Real(network) => network.dial(address, route).await,
            #[cfg(feature = "test-kit")]
            Network::Memory(dial) => {
                let gone =
                    || DialError::Unreachable("the test cell's node does not answer".to_owned());
                let mut link = Link::in_memory(address, dial(address).ok_or_else(gone)?);
                greeting::greet(&mut link, self.cell).await?;
                Ok(link)
            }
        }
    }

    /// Builds the error for a node that did not answer in time.
    pub(crate) fn no_answer(&self) -> DialError {
        DialError::Unreachable(self.transport().no_answer().to_owned())
    }

    fn transport(&self) -> Transport {
        self.real()
            .map_or(Transport::Quic, |network| network.transport)
    }

    /// Returns the client's real network access, or `None` for an in-memory test client.
    #[cfg_attr(
        not(feature = "test-kit"),
        allow(clippy::unnecessary_wraps, reason = "the test kit has no network")
    )]
    fn real(&self) -> Option<&Arc<network::Network>> {
        match &self.network {
            Network::Real(network) => Some(network),
            #[cfg(feature = "test-kit")]
            Network::Memory(_) => None,
        }
    }

    /// If `link` is only a fallback (relayed, or over TCP), resolves with a better connection
    /// (direct, or over QUIC) to the same node.
    pub(crate) fn better_than(&self, link: &Link) -> impl Future<Output = Link> + use<> {
        let network = self.real().filter(|_| link.is_tcp()).cloned();
        let (node, is_relayed) = (link.node, link.allows_relay);
        let (dialled, own) = (link.address.clone(), link.member_address.clone());
        let address = move || match is_relayed {
            true => own.get().cloned(),
            false => Some(dialled.clone()),
        };
        async move {
            let Some(network) = network else {
                return std::future::pending().await;
            };
            let is_same_node = |better: &Link| better.node == node;
            Box::pin(network.better_than(is_relayed, address, is_same_node)).await
        }
    }

    /// Periodically gets new TLS session tickets while connected. Tickets are valid for a week, and
    /// reconnecting after a failover is slower without one.
    pub(crate) async fn renew_tickets(self, address: String) -> Infallible {
        #[cfg(feature = "test-kit")]
        if matches!(self.network, Network::Memory(_)) {
            std::future::pending::<!>().await
        }
        loop {
            // Randomize the delay, so that clients which connected together do not renew their TLS
            // tickets together.
            let hours = rand::random_range(TICKETS_RENEWED_HOURS);
            sleep(Duration::from_secs(hours * 3600)).await;
            if let Ok(mut link) = Box::pin(self.dial_unseen(&address, Route::Node)).await {
                link.close();
            }
        }
    }

    /// Waits briefly for the last packets of closed connections to be sent.
    pub(crate) async fn drain(&self) {
        const LAST_PACKETS: Duration = Duration::from_millis(200);
        let Some(endpoint) = self.real().and_then(|network| network.endpoint.as_ref()) else {
            return;
        };
        // Ignore the timeout: the nodes then detect the closed connections by themselves.
        let _ = tokio::time::timeout(LAST_PACKETS, endpoint.wait_idle()).await;
    }
}

/// Awaits `dialling`, and gives up `turn` when it ends or after [`TURN`].
async fn in_turn<T>(turn: impl Sized, dialling: impl Future<Output = T>) -> T {
    let mut dialling = pin!(dialling);
    let soon = timeout(TURN, &mut dialling).await;
    drop(turn);
    match soon {
        Ok(dialled) => dialled,
        Err(_) => dialling.await,
    }
}

#[cfg(test)]
mod tests {
    use lockd::dev::DevCell;
    use lockd::init::{InitOptions, init};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_first_connection_redials_two_silent_addresses_but_not_three() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        let config = ClientConfig::load(&cell.clients[0]).unwrap();
        // Dials silent listeners until the first of them has had this many connections.
        let dial = async |count, connections| {
            let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
            for _ in 0..count {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                addresses.push(listener.local_addr().unwrap().to_string());
                listeners.push(listener);
            }
            let dialer = Dialer::new(&config, Transport::Tcp).unwrap();
            let plan = Plan::in_order(addresses, reach::STAGGER);
            tokio::spawn(async move { dialer.keep_dialling(&plan).await });
            let mut open = Vec::new();
            while open.len() < connections {
                open.push(listeners[0].accept().await.unwrap());
            }
        };
        tokio::select! {
            () = dial(3, 1) => panic!("one of three addresses was redialled"),
            () = dial(2, 3) => {}
        }
    }

    #[tokio::test]
    async fn ticket_renewal_uses_the_reloaded_configuration() {
        let cell = DevCell::start(None).unwrap();
        let config = ClientConfig::load(cell.client_config()).unwrap();
        let dialer = Dialer::new(&config, Transport::Auto).unwrap();
        let renewing = dialer.clone();
        let address = &config.nodes[0];
        assert!(renewing.dial(address, Route::Node).await.is_ok());
        let directory = tempfile::tempdir().unwrap();
        let other = init(directory.path(), &InitOptions::default()).unwrap();
        let other = ClientConfig::load(&other.clients[0]).unwrap();
        dialer.reload(&other).unwrap();
        let refused = renewing.dial(address, Route::Node).await;
        assert!(refused.is_err(), "by the new authority the node is another");
    }
}
