//! Finds reasons in a cell why `lockd once` would fail although a lock can be taken.
//!
//! Only asks the nodes. A trial run would be exact, but its record would prevent a downgrade.

use std::collections::{BTreeMap, BTreeSet};

use lockd_client::{Cells, Client, NodeAccess, QueryError};
use lockd_protocol::NodeId;
use lockd_protocol::client::runs::REPORT_JOBS;
use lockd_protocol::client::{Refusal, Status};
use lockd_protocol::limits::JOBS_MAX;
use tokio::task::JoinSet;

use super::expiry;
use crate::cli::verify::limits::{VERIFY_NODE_SILENCE, VERIFY_NODE_TIMEOUT};

/// A node's answers about itself.
struct Node {
    /// The number of jobs on record.
    jobs: usize,
    certificate: Vec<u8>,
}

/// Whether a member can be reached.
#[derive(Clone, Copy)]
enum Member {
    Ready,
    /// The leader does not hear the member.
    Silent,
    /// The member does not answer this machine.
    Unknown,
}

/// Returns the warnings on each of the job's cells, including those on certificates.
pub(super) async fn warnings(client: &Client, cells: &Cells) -> Vec<String> {
    let mut all = Vec::new();
    for config in cells.configs() {
        let access = NodeAccess {
            config: config.clone(),
            transport: cells.transport(),
        };
        let mut warnings = expiry::of_identity(config);
        if let Some(client) = client.in_cell(config.cell) {
            match Box::pin(of_nodes(&client, &access)).await {
                Ok(found) => warnings.extend(found),
                Err(error) => warnings.push(format!("cannot check the cell's nodes: {error}")),
            }
        }
        all.extend(warnings.into_iter().map(|it| match cells.configs().len() {
            1 => it,
            _ => format!("cell {}: {it}", config.cell),
        }));
    }
    all
}

async fn of_nodes(client: &Client, access: &NodeAccess) -> Result<Vec<String>, QueryError> {
    // This machine may know the nodes under other addresses than the cell does.
    let mut addresses = BTreeSet::from_iter(access.config.nodes.clone());
    addresses.extend(client.status().await?.members.into_iter().map(|it| it.1));
    let asking = JoinSet::from_iter(addresses.into_iter().map(|it| ask(access.clone(), it)));
    let nodes = BTreeMap::from_iter(asking.join_all().await.into_iter().flatten());
    // Ask again, because a new leader counts a member's silence only from its election.
    let leader = client.status().await?;

    let jobs = nodes.values().map(|it| it.jobs).max().unwrap_or(0);
    let ids = leader.members.iter().map(|it| it.0);
    let members = Vec::from_iter(ids.map(|id| (id, classify(id, &leader, nodes.get(&id)))));
    let mut warnings = obstacles(&members, jobs);
    for (id, node) in &nodes {
        warnings.extend(expiry::of_node(*id, &node.certificate, &access.config));
    }
    Ok(warnings)
}

async fn ask(access: NodeAccess, address: String) -> Option<(NodeId, Node)> {
    let probing = Box::pin(access.probe(&address, VERIFY_NODE_TIMEOUT));
    let (status, reader) = probing.await.ok()?;
    let certificate = reader.certificate().await;
    let report = Box::pin(reader.report()).await;
    reader.close().await;
    let jobs = report.ok()?.get(REPORT_JOBS)?.parse().ok()?;
    Some((status.node, Node { jobs, certificate }))
}

fn classify(id: NodeId, leader: &Status, node: Option<&Node>) -> Member {
    let health = leader.others.iter().find(|it| it.node == id);
    let silence = health.and_then(|it| it.silent).map_or(0, |it| it.0);
    match node {
        _ if u128::from(silence) > VERIFY_NODE_SILENCE.as_millis() => Member::Silent,
        Some(_) => Member::Ready,
        None => Member::Unknown,
    }
}

/// Describes the obstacles in a cell that has this number of jobs on record.
fn obstacles(members: &[(NodeId, Member)], jobs: usize) -> Vec<String> {
    let describe = |&(id, member): &(NodeId, Member)| {
        let fault = match member {
            Member::Ready => return None,
            Member::Silent => {
                "the leader, and jobs run only while a quorum of the other nodes works. Start or \
                 replace it"
            }
            Member::Unknown => {
                "this machine, and its certificate was not checked. See `lockd status`"
            }
        };
        Some(format!("node {id} does not answer {fault}"))
    };
    let full = (jobs >= JOBS_MAX).then(|| {
        let refusal = Refusal::TooManyJobs(JOBS_MAX as u64);
        format!("a new job's `lockd once` fails: {refusal}")
    });
    members.iter().filter_map(describe).chain(full).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unready_member_is_named() {
        for member in [Member::Silent, Member::Unknown] {
            let members = [(NodeId(1), Member::Ready), (NodeId(2), member)];
            let said = obstacles(&members, 0).concat();
            assert!(said.starts_with("node 2 does not answer"), "{said}");
        }
    }

    #[test]
    fn a_full_table_of_jobs_is_an_obstacle() {
        assert!(obstacles(&[], JOBS_MAX - 1).is_empty());
        assert!(obstacles(&[], JOBS_MAX).concat().contains("--forget"));
    }
}
