//! Logs in to all nodes of a deployment for `install`, `uninstall` and `check`. Redis does not
//! replicate users, so each node needs the fence.

use std::collections::VecDeque;

use gateway_core::config::Endpoint;
use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::topology;
use gateway_core::net::upstream::{CallError, InstallError};

use super::administrator::{NodeStep, SetupError, connect_by_url};
use crate::config::RedisConfig;
use crate::fence::{history, primary};
use crate::wire::link::Link;

/// A Redis node to which the gateway has logged in.
pub(crate) struct Node {
    pub(crate) endpoint: Endpoint,
    /// The configuration with this node as its only server.
    pub(crate) config: RedisConfig,
    pub(crate) link: Link,
    pub(crate) is_primary: bool,
}

/// The result of logging in to all nodes.
#[derive(Default)]
pub(crate) struct Nodes {
    /// The nodes that accepted the login, replicas first. Each server process is listed once.
    pub(crate) reached: Vec<Node>,
    pub(crate) failed: Vec<(Endpoint, InstallError)>,
}

impl Nodes {
    /// Logs in as the administrator of `admin`, or else as the gateway's own user.
    pub(crate) async fn reach(
        config: &RedisConfig,
        admin: Option<&str>,
    ) -> Result<Nodes, CallError> {
        let mut hosts = VecDeque::from(primary::listed_nodes(config).await?);
        let (mut nodes, mut tried) = (Nodes::default(), Vec::new());
        while let Some(host) = hosts.pop_front() {
            if tried.contains(&host) {
                continue;
            }
            tried.push(host.clone());
            let addresses = topology::addresses(&host).await;
            let (mut failure, mut is_reached) = (None, false);
            for endpoint in addresses.unwrap_or_else(|| vec![host.clone()]) {
                match Node::reach(config, endpoint, admin).await {
                    Ok(node) => {
                        is_reached = true;
                        hosts.extend(nodes.add(node, config).await?);
                    }
                    // A name may have an address that nothing listens on, as `localhost` often
                    // does.
                    Err(error @ InstallError::Call(CallError::Dial(_))) => failure = Some(error),
                    Err(error) => {
                        is_reached = true;
                        nodes.failed.push((host.clone(), error));
                    }
                }
            }
            let failure = failure.filter(|_| !is_reached);
            nodes.failed.extend(failure.map(|error| (host, error)));
        }
        nodes.reached.sort_by_key(|node| node.is_primary);
        Ok(nodes)
    }

    /// Adds a node to the list, unless it is already there. With Sentinel, returns the replicas of
    /// the first primary, since Sentinel takes some seconds to discover a new replica.
    async fn add(
        &mut self,
        mut node: Node,
        config: &RedisConfig,
    ) -> Result<Vec<Endpoint>, CallError> {
        if self
            .reached
            .iter()
            .any(|it| it.link.run_id == node.link.run_id)
        {
            return Ok(Vec::new());
        }
        let mut replicas = Vec::new();
        if config.uses_sentinel() && self.reached.is_empty() {
            let info = node.link.ask(&["INFO", "replication"]).await?;
            replicas = history::replicas(info.text().unwrap_or_default());
        }
        self.reached.push(node);
        Ok(replicas)
    }

    /// Returns all nodes, or fails if one of them was not reached.
    pub(crate) fn all(mut self, config: &RedisConfig) -> Result<Vec<Node>, SetupError> {
        match self.failed.pop() {
            None => Ok(self.reached),
            Some((_, error @ InstallError::Url(_))) => Err(error.into()),
            Some((_, error)) if !config.has_several_nodes() => Err(error.into()),
            Some((endpoint, error)) => Err(SetupError::at(NodeStep::Login(endpoint), error)),
        }
    }
}

impl Node {
    async fn reach(
        config: &RedisConfig,
        endpoint: Endpoint,
        admin: Option<&str>,
    ) -> Result<Node, InstallError> {
        let config = config.of_node(&endpoint);
        let connecting = async {
            let mut link = connect_by_url(&config, admin).await?;
            let is_primary = link.is_primary().await?;
            Ok::<_, InstallError>((link, is_primary))
        };
        let connected = tokio::time::timeout(2 * ADMIN_CALL_TIMEOUT, connecting).await;
        let (link, is_primary) = connected.map_err(|_| CallError::Timeout)??;
        Ok(Node {
            endpoint,
            config,
            link,
            is_primary,
        })
    }
}
