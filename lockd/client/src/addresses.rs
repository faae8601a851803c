//! Compares a client's configured addresses with the cell's members. A running client learns of new
//! members, so an outdated file would otherwise show only when its last address stops working.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use lockd_protocol::NodeId;
use lockd_runtime::resolver::{Resolver, name_and_port};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::node_access::NodeAccess;

/// The timeout for a name's lookup, and for a node's answer.
const PATIENCE: Duration = Duration::from_secs(3);

/// Formats the members' addresses as a line of `client.toml`.
#[must_use]
pub fn nodes_line(members: &[(NodeId, String)]) -> String {
    let addresses = Vec::from_iter(members.iter().map(|(_, address)| address));
    format!("nodes = {addresses:?}")
}

/// The destination of a configured address under which the cell lists no member.
enum Destination {
    /// The address resolves to the addresses of these members.
    Alias(Vec<NodeId>),
    /// A member answers there, so the address may lead to all members.
    Balancer,
    Nowhere,
}

impl NodeAccess {
    /// Returns a warning if the configured addresses lead to only a minority of `members`. A member
    /// that is down still counts. For lockd's own programs.
    #[doc(hidden)]
    pub async fn address_warning(&self, members: &[(NodeId, String)]) -> Option<String> {
        let nodes = &self.config.nodes;
        let listed = members
            .iter()
            .filter(|(_, address)| nodes.contains(address));
        let mut reached: BTreeSet<NodeId> = listed.map(|(id, _)| *id).collect();
        let is_minority = |count: usize| 2 * count < members.len();
        if !is_minority(reached.len()) {
            return None;
        }
        let mut following = JoinSet::new();
        for address in nodes {
            if members.iter().all(|(_, own)| own != address) {
                following.spawn(follow(self.clone(), address.clone(), members.to_vec()));
            }
        }
        // A name can be pointed at other members later, so names that all work are not outdated.
        let mut has_only_aliases = !following.is_empty();
        while let Some(destination) = following.join_next().await {
            match destination.ok()? {
                Destination::Alias(ids) => reached.extend(ids),
                Destination::Balancer => return None,
                Destination::Nowhere => has_only_aliases = false,
            }
        }
        (is_minority(reached.len()) && !has_only_aliases).then(|| {
            format!(
                "`nodes` in client.toml leads to only {} of the {} members, so a starting client \
                 may not find the cell: write {}",
                reached.len(),
                members.len(),
                nodes_line(members)
            )
        })
    }
}

async fn follow(
    access: NodeAccess,
    address: String,
    members: Vec<(NodeId, String)>,
) -> Destination {
    let (resolved, mut ids) = (resolve(&address).await, Vec::new());
    for (id, own) in &members {
        if !resolve(own).await.is_disjoint(&resolved) {
            ids.push(*id);
        }
    }
    if !ids.is_empty() {
        return Destination::Alias(ids);
    }
    let Ok((status, reader)) = Box::pin(access.probe(&address, PATIENCE)).await else {
        return Destination::Nowhere;
    };
    reader.close().await;
    match members.iter().any(|(id, _)| *id == status.node) {
        true => Destination::Balancer,
        false => Destination::Nowhere,
    }
}

async fn resolve(address: &str) -> BTreeSet<SocketAddr> {
    let Some((host, port)) = name_and_port(address) else {
        return address.parse().into_iter().collect();
    };
    match timeout(PATIENCE, Resolver::system().resolve(host, port)).await {
        Ok(Ok(resolved)) => resolved.into_iter().collect(),
        _ => BTreeSet::new(),
    }
}
