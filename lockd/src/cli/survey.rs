//! Asks every node of a cell for its status and its report, and compares their credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockd_client::protocol::client::{Report, Status};
use lockd_client::{ConnectError, NodeAccess, NodeReader};
use lockd_runtime::validity::Validity;
use lockd_runtime::version;
use tokio::task::JoinSet;

use super::exit::{self, Failure};

/// The timeout for a node's answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);

/// Digits of a key or digest that are shown to people.
const FINGERPRINT_DIGITS: usize = 8;

/// The status and report received from the node at one address.
pub(super) struct Node {
    pub(super) address: String,
    pub(super) status: Result<Status, Failure>,
    /// The address and the network's reason, if the node could not be reached.
    pub(super) unreached: Option<String>,
    /// The expiry of the certificate that the node presented.
    pub(super) certificate: Option<Validity>,
    /// The node's report, if it has answered that query.
    pub(super) facts: Option<Report>,
}

impl Node {
    pub(super) fn name(&self) -> String {
        match &self.status {
            Ok(status) => format!("node {}", status.node),
            Err(_) => format!("the node at {}", self.address),
        }
    }

    pub(super) fn fact(&self, name: &str) -> Option<&str> {
        self.facts.as_ref()?.get(name).map(String::as_str)
    }

    /// Returns the public key that verifies this node's tickets, in the format of `ticket_keys`.
    pub(super) fn ticket_key(&self) -> Option<&str> {
        self.fact("ticket_key")
    }

    /// Returns the commit of the node's program.
    pub(super) fn commit(&self) -> Option<&str> {
        self.fact(version::REPORT_COMMIT)
    }

    /// Returns whether the node's configuration names no revocation list.
    fn ignores_revocations(&self) -> bool {
        self.fact("crl") == Some("off")
    }

    /// The size and the fingerprint of the node's revocation list, or `off` if it reads none.
    pub(super) fn revocations(&self) -> Option<String> {
        if self.ignores_revocations() {
            return Some("off".to_owned());
        }
        let (count, list) = (self.fact("revoked")?, self.fact("revocation_list")?);
        Some(format!("{count} ({})", fingerprint(list)))
    }
}

pub(super) fn fingerprint(hex: &str) -> String {
    hex.chars().take(FINGERPRINT_DIGITS).collect()
}

/// Asks the configured nodes, then the members that have not answered yet. Each node appears once,
/// under however many addresses it is known. Silent addresses that belong to no member are left
/// out, unless no node answers.
pub(super) async fn survey(access: &NodeAccess) -> Vec<Node> {
    let mut nodes = ask_all(access, &access.config.nodes).await;
    let Some(members) = newest(&nodes).map(|status| status.members.clone()) else {
        return nodes;
    };
    let statuses = nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let answered: BTreeSet<_> = statuses.map(|status| status.node).collect();
    let missing = members.iter().filter(|(id, _)| !answered.contains(id));
    let mut missing: Vec<String> = missing.map(|(_, address)| address.clone()).collect();
    nodes.retain(|node| node.status.is_ok() || missing.contains(&node.address));
    missing.retain(|address| nodes.iter().all(|node| node.address != *address));
    nodes.extend(ask_all(access, &missing).await);
    ask_through_relay(access, &mut nodes).await;
    let mut listed = BTreeSet::new();
    nodes.retain(|node| {
        node.status
            .as_ref()
            .map_or(true, |it| listed.insert(it.node))
    });
    // A rebuilt machine's new node answers at the address of a dead member.
    for (id, address) in members {
        let has_failed = |node: &Node| node.address == address && node.status.is_err();
        if !listed.contains(&id) && !nodes.iter().any(has_failed) {
            let message = format!(
                "node {id} is still a member, but another node answers at its address: replace or \
                 remove node {id}"
            );
            nodes.push(Node {
                address,
                status: Err(Failure::new(exit::UNREACHABLE, message)),
                unreached: None,
                certificate: None,
                facts: None,
            });
        }
    }
    nodes
}

/// Returns the status with the newest membership, preferably the leader's.
pub(super) fn newest(nodes: &[Node]) -> Option<&Status> {
    let statuses = nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let known = statuses.filter(|status| !status.members.is_empty());
    known.max_by_key(|status| (status.epoch, status.leading))
}

/// Returns a warning for each node that has left the cell but still answers, and for each kind of
/// credential that differs among the remaining nodes.
pub(super) fn differences(nodes: &[Node]) -> Vec<String> {
    let cell = newest(nodes);
    let has_left = |node: &&Node| match (&node.status, cell) {
        (Ok(own), Some(cell)) => {
            own.node <= cell.newest && cell.members.iter().all(|(id, _)| *id != own.node)
        }
        _ => false,
    };
    let (leftovers, nodes): (Vec<&Node>, Vec<&Node>) = nodes.iter().partition(has_left);
    let leftovers = leftovers.into_iter().map(|node| {
        format!(
            "{} at {} is no longer a member: a removed node exits by itself, but you must stop a \
             node that is left over from before a restore",
            node.name(),
            node.address
        )
    });
    let keys = groups(&nodes, |node| node.ticket_key().map(fingerprint)).map(|groups| {
        format!(
            "the nodes sign with different ticket keys ({groups}): copy `ticket.key` to all nodes \
             from the cell's directory"
        )
    });
    let (ignoring, enforcing): (Vec<&Node>, Vec<&Node>) =
        nodes.iter().partition(|node| node.ignores_revocations());
    // A cell may do without revocation lists altogether, as with cert-manager.
    let is_mixed = enforcing.iter().any(|node| node.revocations().is_some());
    let ignoring = ignoring.into_iter().filter(|_| is_mixed).map(|node| {
        format!(
            "{} accepts revoked certificates: add `crl = \"crl.pem\"` to its node.toml, and \
             restart it",
            node.name()
        )
    });
    let lists = groups(&enforcing, Node::revocations).map(|groups| {
        format!(
            "the nodes have different revocation lists ({groups}): copy `crl.pem` to all nodes \
             from the cell's directory"
        )
    });
    leftovers.chain(keys).chain(ignoring).chain(lists).collect()
}

/// Returns a line that names each node's version and commit, if the nodes differ in them.
pub(super) fn different_builds(nodes: &[Node]) -> Option<String> {
    let build = |node: &Node| match (&node.status, &node.facts) {
        (Err(_), _) | (_, None) => None,
        (Ok(status), _) => Some(version::describe(&status.program, node.commit())),
    };
    let groups = groups(&Vec::from_iter(nodes), build)?;
    Some(format!("the nodes run different builds: {groups}"))
}

/// Names the nodes that have each value, if there are several values.
fn groups(nodes: &[&Node], value: impl Fn(&Node) -> Option<String>) -> Option<String> {
    let mut groups = BTreeMap::<String, Vec<String>>::new();
    for node in nodes {
        if let Some(value) = value(node) {
            groups.entry(value).or_default().push(node.name());
        }
    }
    let each = groups.iter();
    let each = each.map(|(value, names)| format!("{}: {value}", names.join(", ")));
    (groups.len() > 1).then(|| each.collect::<Vec<_>>().join("; "))
}

pub(super) async fn ask_all(access: &NodeAccess, addresses: &[String]) -> Vec<Node> {
    let mut asking = JoinSet::new();
    for (at, address) in addresses.iter().cloned().enumerate() {
        let access = access.clone();
        asking.spawn(async move {
            let probed = Box::pin(access.probe(&address, PATIENCE)).await;
            (at, Box::pin(describe(address, probed)).await)
        });
    }
    let mut nodes = asking.join_all().await;
    nodes.sort_by_key(|(at, _)| *at);
    nodes.into_iter().map(|(_, node)| node).collect()
}

/// Queries the leader through a follower's relay if the leader did not answer at its own address.
async fn ask_through_relay(access: &NodeAccess, nodes: &mut [Node]) -> Option<()> {
    let mut statuses = nodes
        .iter()
        .filter_map(|it| Some((&it.address, it.status.as_ref().ok()?)));
    let (follower, status) = statuses.find(|(_, status)| status.leader.is_some())?;
    let (leader, address) = status
        .members
        .iter()
        .find(|(id, _)| Some(*id) == status.leader)?;
    let is_silent = |node: &Node| node.address == *address && node.status.is_err();
    let at = nodes.iter().position(is_silent)?;
    let probed = Box::pin(access.probe_leader(follower, PATIENCE)).await;
    let node = Box::pin(describe(address.clone(), probed)).await;
    if node
        .status
        .as_ref()
        .is_ok_and(|status| status.node == *leader)
    {
        nodes[at] = node;
    }
    Some(())
}

/// Builds the description of a node from its status, fetching the node's certificate and report as
/// well.
async fn describe(address: String, probed: Result<(Status, NodeReader), ConnectError>) -> Node {
    let (status, reader) = match probed {
        Ok(probed) => probed,
        Err(error) => {
            let unreached = match &error {
                ConnectError::Unreachable { tried, .. } => Some(tried.clone()),
                _ => None,
            };
            return Node {
                address,
                unreached,
                status: Err(error.into()),
                certificate: None,
                facts: None,
            };
        }
    };
    let certificate = Validity::of(&reader.certificate().await);
    let facts = reader.report().await.ok();
    reader.close().await;
    Node {
        address,
        status: Ok(status),
        unreached: None,
        certificate,
        facts,
    }
}
