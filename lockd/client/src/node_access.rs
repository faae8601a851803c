//! Connects to particular nodes of a cell, whether they lead or not.

use std::time::Duration;

use lockd_protocol::client::Status;
use lockd_runtime::reach::STAGGER;
use lockd_runtime::resolver::Resolver;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::ClientConfig;
use crate::core::Plan;
use crate::dial_error::DialError;
use crate::dialer::{Dialer, Route};
use crate::error::ConnectError;
use crate::node_reader::NodeReader;
use crate::transport::Transport;

/// How long to wait before dialling a busy node again.
const BUSY_WAIT: Duration = Duration::from_millis(50);

/// The client settings for querying individual nodes of a cell, whether they lead or not.
#[derive(Clone, Debug)]
pub struct NodeAccess {
    /// The configuration of the cell to query, including the client's identity.
    pub config: ClientConfig,
    /// The transport (QUIC or TCP) for these queries. `$LOCKD_TRANSPORT` overrides it.
    pub transport: Transport,
}

impl From<ClientConfig> for NodeAccess {
    fn from(config: ClientConfig) -> NodeAccess {
        let transport = Transport::Auto;
        NodeAccess { config, transport }
    }
}

impl NodeAccess {
    /// Connects to one node like [`NodeReader::connect`], using the configured transport.
    ///
    /// # Errors
    /// [`ConnectError`]; [`ConnectError::Unreachable`] if the node does not answer.
    pub async fn connect(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<NodeReader, ConnectError> {
        self.connect_by(Route::Node, address, within).await
    }

    /// Connects to any node of the cell like [`NodeReader::connect_any`], using the configured
    /// transport.
    ///
    /// # Errors
    /// [`ConnectError`]; [`ConnectError::Unreachable`] if no node answers.
    pub async fn connect_any(&self, within: Duration) -> Result<NodeReader, ConnectError> {
        let dialer = self.dialer()?;
        let plan = Plan::in_order(self.config.nodes.clone(), STAGGER);
        let tried = match timeout(within, dialer.clone().dial_any(plan)).await {
            Ok(Ok(link)) => return Ok(NodeReader::new(dialer, link, within)),
            Ok(Err(mut errors)) => match errors.lasting(self.config.cell) {
                Some(lasting) => return Err(lasting),
                None => errors.describe(),
            },
            Err(_) => dialer.dial_history().describe().unwrap_or_default(),
        };
        Err(ConnectError::Unreachable { within, tried })
    }

    /// Asks the node at `address` for its status. Also returns the connection, because another one
    /// to the same address may lead to another node if there is a load balancer.
    ///
    /// # Errors
    /// [`ConnectError`]; [`ConnectError::Unreachable`] if there is no answer within `within`.
    pub async fn probe(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<(Status, NodeReader), ConnectError> {
        self.probe_by(Route::Node, address, within).await
    }

    /// Asks for a node's status like [`NodeAccess::probe`], but lets a follower at `address` relay
    /// the connection to the leader. A follower that cannot relay reports its own status.
    ///
    /// # Errors
    /// See [`NodeAccess::probe`].
    pub async fn probe_leader(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<(Status, NodeReader), ConnectError> {
        self.probe_by(Route::Relay, address, within).await
    }

    async fn probe_by(
        &self,
        route: Route,
        address: &str,
        within: Duration,
    ) -> Result<(Status, NodeReader), ConnectError> {
        let until = Instant::now() + within;
        let reader = self.connect_by(route, address, within).await?;
        match reader.first_status(until).await {
            Ok(status) => Ok((status, reader)),
            Err(error) => Err(error.at(address, self.config.cell, within)),
        }
    }

    async fn connect_by(
        &self,
        route: Route,
        address: &str,
        within: Duration,
    ) -> Result<NodeReader, ConnectError> {
        let dialer = self.dialer()?;
        let until = Instant::now() + within;
        let mut last = None;
        while let Ok(dialled) = timeout_at(until, dialer.dial(address, route)).await {
            let error = match dialled {
                Ok(link) => return Ok(NodeReader::new(dialer, link, within)),
                Err(error) => last.insert(error),
            };
            if !matches!(error, DialError::Busy | DialError::Closed) || Instant::now() >= until {
                break;
            }
            sleep(BUSY_WAIT).await;
        }
        let error = last.unwrap_or_else(|| {
            let no_answer = dialer.no_answer().describe();
            DialError::Unreachable(Resolver::system().explain_silence(address, &no_answer))
        });
        Err(error.at(address, self.config.cell, within))
    }

    fn dialer(&self) -> Result<Dialer, ConnectError> {
        Dialer::new(&self.config, self.transport.unless_in_env()?)
    }
}

impl NodeReader {
    /// Connects to the node at `address`, which need not be among `config.nodes`. `within` is the
    /// timeout for connecting and for each query.
    ///
    /// # Errors
    /// [`ConnectError`]; [`ConnectError::Unreachable`] if the node does not answer.
    pub async fn connect(
        config: &ClientConfig,
        address: &str,
        within: Duration,
    ) -> Result<NodeReader, ConnectError> {
        NodeAccess::from(config.clone())
            .connect(address, within)
            .await
    }

    /// Connects to the first node of the configuration that answers.
    ///
    /// # Errors
    /// [`ConnectError`], [`ConnectError::Unreachable`] if none does.
    pub async fn connect_any(
        config: &ClientConfig,
        within: Duration,
    ) -> Result<NodeReader, ConnectError> {
        NodeAccess::from(config.clone()).connect_any(within).await
    }
}

/// Asks the node at `address` for its status. The node need not be among `config.nodes`.
///
/// # Errors
/// [`ConnectError`], [`ConnectError::Unreachable`] if there is no answer within `within`.
pub async fn probe(
    config: &ClientConfig,
    address: &str,
    within: Duration,
) -> Result<Status, ConnectError> {
    let probed = probe_with_certificate(config, address, within).await;
    probed.map(|(status, _)| status)
}

/// Asks a node for its status like [`probe`], and also returns the node's certificate as DER.
///
/// # Errors
/// See [`probe`].
pub async fn probe_with_certificate(
    config: &ClientConfig,
    address: &str,
    within: Duration,
) -> Result<(Status, Vec<u8>), ConnectError> {
    let access = NodeAccess::from(config.clone());
    let (status, reader) = access.probe(address, within).await?;
    let certificate = reader.certificate().await;
    reader.close().await;
    Ok((status, certificate))
}
