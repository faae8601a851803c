//! Identifies the cell under load: its id, and the version that each node reports.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use lockd_client::{ClientConfig, NodeAccess, Transport};
use lockd_protocol::client::Status;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

/// Timeout for a node's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    pub id: String,
    /// The members before the measurement.
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub node: u64,
    /// The node's address for clients.
    pub address: String,
    /// The node's version of lockd; `None` if the node did not answer.
    pub version: Option<String>,
}

impl Cell {
    /// Asks the nodes of the cell that this `client.toml` names.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub async fn identify(config: &Path, transport: Transport) -> Result<Cell, String> {
        let config = ClientConfig::load(config).map_err(|error| error.to_string())?;
        let access = NodeAccess { config, transport };
        let configured = &access.config.nodes;
        let mut statuses = statuses_at(&access, configured.clone()).await;
        let newest = statuses.values().max_by_key(|status| status.epoch);
        let members = newest.map_or_else(Vec::new, |status| status.members.clone());
        // The file may name only some members, or a load balancer.
        let others = members
            .iter()
            .filter(|(node, at)| !statuses.contains_key(&node.0) && !configured.contains(at));
        let others = others.map(|(_, address)| address.clone()).collect();
        statuses.extend(statuses_at(&access, others).await);
        let nodes = members.into_iter().map(|(node, address)| Node {
            node: node.0,
            address,
            version: statuses.remove(&node.0).map(|status| status.program),
        });
        Ok(Cell {
            id: access.config.cell.to_string(),
            nodes: nodes.collect(),
        })
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}: ", self.node, self.address)?;
        match &self.version {
            Some(version) => write!(f, "lockd {version}"),
            None => write!(f, "no answer"),
        }
    }
}

/// Returns the status of each node that answers, by its number.
async fn statuses_at(access: &NodeAccess, addresses: Vec<String>) -> BTreeMap<u64, Status> {
    let mut asking = JoinSet::new();
    for address in addresses {
        let access = access.clone();
        asking.spawn(async move {
            let probing = Box::pin(access.probe(&address, STATUS_TIMEOUT));
            let (status, reader) = probing.await.ok()?;
            reader.close().await;
            Some((status.node.0, status))
        });
    }
    asking.join_all().await.into_iter().flatten().collect()
}
