//! A test cell whose member addresses are unreachable for clients, as from outside a Kubernetes
//! cluster.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use lockd::init::InitOptions;
use lockd_testbed::free_address;

use super::middlebox::Middlebox;
use crate::cli_support::{Process, Said, wait_until, with_config};
use crate::monitoring::{get, value};
use crate::nodes::Nodes;

pub(super) struct Site {
    pub(super) nodes: Nodes,
    /// The addresses at which the nodes really listen, behind the test's firewalls.
    pub(super) inside: Vec<SocketAddr>,
    /// The middleboxes that listen at the members' advertised addresses and block clients' traffic.
    pub(super) firewalls: Vec<Middlebox>,
}

impl Site {
    /// Starts `count` nodes, with the TOML text `tables` appended to each `node.toml`.
    pub(super) fn start(count: usize, tables: &str) -> Site {
        let inside = Vec::from_iter((0..count).map(|_| free_address().unwrap()));
        let firewall = |target: &SocketAddr| Middlebox::firewall(*target, &inside);
        let firewalls: Vec<Middlebox> = inside.iter().map(firewall).collect();
        let mut nodes = Nodes::made_with(&InitOptions {
            addresses: firewalls.iter().map(|it| it.address.into()).collect(),
            ..InitOptions::default()
        });
        for (node, listen) in (1..).zip(&inside) {
            let path = nodes.home(node).join("node.toml");
            let rest = fs::read_to_string(&path).unwrap();
            let text = format!("listen = \"{listen}\"\nmetrics = \"unix:metrics\"\n{rest}{tables}");
            fs::write(path, text).unwrap();
            nodes.start(node);
            wait_until("the node listens", || nodes.log(node).contains("listening"));
        }
        Site {
            nodes,
            inside,
            firewalls,
        }
    }

    /// Waits until all nodes know the same leader, and returns it.
    pub(super) fn leader(&self) -> u64 {
        let mut leader = 0;
        wait_until("all nodes know the leader", || {
            leader = self.metric(1, "leader", "");
            let mut all = 1..=self.inside.len() as u64;
            leader != 0 && all.all(|node| self.metric(node, "leader", "") == leader)
        });
        leader
    }

    pub(super) fn metric(&self, node: u64, name: &str, labels: &str) -> u64 {
        let (_, page) = get(&self.nodes.home(node).join("metrics"), "/metrics");
        value(&page, &format!("lockd_node_{name}"), labels) as u64
    }

    /// Returns a node's numbers of client connections over QUIC and over TCP.
    pub(super) fn connections(&self, node: u64) -> [u64; 2] {
        ["quic", "tcp"].map(|transport| self.metric(node, "transport_connections", transport))
    }

    pub(super) fn address(&self, node: u64) -> SocketAddr {
        self.inside[node as usize - 1]
    }

    /// Returns the path of a client configuration for `identity` that lists `address` as the only
    /// node.
    pub(super) fn config(&self, identity: &str, address: SocketAddr) -> PathBuf {
        let path = self.nodes.root().join(identity).join("client.toml");
        let text = fs::read_to_string(&path).unwrap();
        let (before, rest) = text.split_once("nodes = [").unwrap();
        let (_, after) = rest.split_once(']').unwrap();
        fs::write(&path, format!("{before}nodes = [\"{address}\"]{after}")).unwrap();
        path
    }
}

pub(super) fn run(config: &Path, arguments: &[&str]) -> Said {
    Said::of(Process::start(with_config(config, arguments)).wait())
}

/// Runs a command that must succeed, and returns its output.
pub(super) fn succeed(config: &Path, arguments: &[&str]) -> String {
    let said = run(config, arguments);
    assert_eq!(said.code, 0, "{arguments:?}: {}", said.err);
    said.out
}

/// A running `lockd lock` process that holds its lock until [`Holder::release`].
pub(super) struct Holder(pub(super) Process);

impl Holder {
    pub(super) fn start(config: &Path, lock: &str, ttl: &str) -> Holder {
        let script = "echo running; exec cat";
        let mut command = with_config(
            config,
            &["lock", lock, "--ttl", ttl, "--", "sh", "-c", script],
        );
        command.stdin(std::process::Stdio::piped());
        let mut process = Process::start(command);
        assert_eq!(process.line(), "running");
        Holder(process)
    }

    /// Ends the command that runs under `lockd lock`, and asserts that the lock was held to the
    /// end.
    pub(super) fn release(self) {
        let said = Said::of(self.0.wait());
        assert_eq!(said.code, 0, "{}", said.err);
    }
}
