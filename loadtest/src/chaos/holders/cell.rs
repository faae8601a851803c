//! The cell of one scene, whose nodes have names, and the faults of its leader.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use lockd_client::protocol::NodeId;
use lockd_client::{ClientConfig, probe};
use lockd_testbed::cell::{CellOptions, OwnCell, node_command};
use lockd_testbed::process::Process;
use tokio::time::{Instant, sleep};

use super::plan::LeaderFault;
use super::zone::Zone;
use crate::chaos::network::Network;
use crate::chaos::network::links::Host;
use crate::chaos::reason;
use crate::machine::own_cpu_of;

/// A stalling node is paused for this long, and then runs for at most [`BETWEEN_STALLS`].
pub(super) const STALL: Duration = Duration::from_millis(800);
const BETWEEN_STALLS: Duration = Duration::from_millis(160);

/// Interval at which a starved node's CPU time is read while it runs.
const METER_EVERY: Duration = Duration::from_millis(1);

const LEADER_WITHIN: Duration = Duration::from_secs(30);
const STOP_WITHIN: Duration = Duration::from_secs(30);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(300);

pub(super) struct NamedCell {
    pub(super) own: OwnCell,
    pub(super) nodes: Vec<Node>,
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) host: Host,
    /// The advertised address, as `NAME:PORT`.
    pub(super) name: String,
    pub(super) address: SocketAddr,
}

/// A leader, and the round of its ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) node: NodeId,
    round: u64,
}

impl NamedCell {
    /// Starts a cell with new names and ports, so that nothing remembered from an earlier scene
    /// helps a client.
    pub(super) fn start(
        size: u8,
        network: &Network,
        zone: &Zone,
        directory: &Path,
    ) -> Result<NamedCell, String> {
        network.move_nodes()?;
        let (mut options, mut nodes) = (CellOptions::default(), Vec::new());
        for number in 1..=size {
            let (host, (address, _)) = (Host::Node(number), network.node(number));
            let name = format!("node-{number}.cell-{}.test", address.port());
            zone.add(name.clone(), host);
            options
                .programs
                .push(network.program(host, &[]).map_err(reason)?);
            options.behind.push((address, address));
            let (id, name) = (NodeId(number.into()), format!("{name}:{}", address.port()));
            options.names.push(name.parse().map_err(reason)?);
            nodes.push(Node {
                id,
                host,
                name,
                address,
            });
        }
        let mut own = OwnCell::make(&options.programs[0], directory, &options).map_err(reason)?;
        own.restart().map_err(reason)?;
        Ok(NamedCell { own, nodes })
    }

    /// Waits until all nodes but `except` name the same leader among them. Does not use DNS.
    pub(super) async fn leader(&self, except: Option<NodeId>) -> Result<Leadership, String> {
        let config = ClientConfig::load(self.own.client_config()).map_err(reason)?;
        let give_up = Instant::now() + LEADER_WITHIN;
        while Instant::now() < give_up {
            let mut named = Vec::new();
            for node in self.nodes.iter().filter(|it| Some(it.id) != except) {
                let status = probe(&config, &node.address.to_string(), ANSWER_WITHIN).await;
                named.push(status.ok().and_then(|it| Some((it.leader?, it.round))));
                if named.contains(&None) {
                    break;
                }
            }
            named.dedup();
            match named[..] {
                [Some((node, round))] if Some(node) != except => {
                    return Ok(Leadership { node, round });
                }
                _ => sleep(LOOK_EVERY).await,
            }
        }
        Err(format!(
            "the nodes agreed on no leader within {LEADER_WITHIN:?}"
        ))
    }

    /// Returns the nodes in an order in which `turn` others precede `leader`.
    pub(super) fn order(&self, leader: NodeId, turn: usize) -> Vec<NodeId> {
        let mut order =
            Vec::from_iter(self.nodes.iter().map(|it| it.id).filter(|it| *it != leader));
        order.insert(turn, leader);
        order
    }

    /// Stops a node with SIGTERM, and starts it on another machine. Returns its old machine.
    pub(super) async fn relocate(
        &mut self,
        id: NodeId,
        machine: u8,
        network: &Network,
    ) -> Result<Host, String> {
        let node = self.nodes.iter_mut().find(|it| it.id == id);
        let (node, process) = node
            .zip(self.own.process(id))
            .ok_or_else(|| format!("node {id} was not running"))?;
        // `Process::stop` would block the name server, which runs on this thread.
        process.ask_to_stop().map_err(reason)?;
        let give_up = Instant::now() + STOP_WITHIN;
        while process.exit_status().map_err(reason)?.is_none() {
            if Instant::now() > give_up {
                return Err(format!("node {id} did not stop within {STOP_WITHIN:?}"));
            }
            sleep(LOOK_EVERY).await;
        }
        let (host, (address, _)) = (Host::Node(machine), network.node(machine));
        self.own
            .readdress(&[(node.address, address)])
            .map_err(reason)?;
        let program = network.program(host, &[]).map_err(reason)?;
        let command = node_command(&program, &self.own.home(id).join("node.toml"));
        self.own.launch(id, command).map_err(reason)?;
        node.address = address;
        Ok(std::mem::replace(&mut node.host, host))
    }

    /// Returns the CPU time that all nodes have used.
    pub(super) fn cpu_time(&self) -> Duration {
        self.own.pids().into_iter().filter_map(own_cpu_of).sum()
    }

    /// Injects a fault, and counts each signal or stall in `hits`. Stalls continue until the future
    /// is dropped. A starved node may use the CPU time `ration` between two stalls.
    pub(super) async fn afflict(
        &mut self,
        node: NodeId,
        fault: LeaderFault,
        ration: Duration,
        hits: &mut u64,
    ) -> Result<(), String> {
        let process = self.own.process(node).ok_or("the leader was not running")?;
        match fault {
            LeaderFault::Killed => process.kill(),
            LeaderFault::Stopped => process.ask_to_stop().map_err(reason)?,
            LeaderFault::Frozen => process.pause().map_err(reason)?,
            LeaderFault::Stalls | LeaderFault::Starved => loop {
                stall(process, (fault == LeaderFault::Starved).then_some(ration)).await?;
                *hits += 1;
            },
        }
        *hits += 1;
        Ok(())
    }
}

async fn stall(process: &mut Process, ration: Option<Duration>) -> Result<(), String> {
    let until = Instant::now() + STALL;
    process.pause().map_err(reason)?;
    tokio::time::sleep_until(until).await;
    if !process.is_paused() {
        return Err(format!("{} did not stay paused", process.name()));
    }
    let (pid, until) = (process.pid(), Instant::now() + BETWEEN_STALLS);
    let limit = ration.and_then(|ration| Some(own_cpu_of(pid)? + ration));
    process.resume().map_err(reason)?;
    match limit {
        None => sleep(BETWEEN_STALLS).await,
        Some(limit) => {
            while own_cpu_of(pid) < Some(limit) && Instant::now() < until {
                sleep(METER_EVERY).await;
            }
        }
    }
    Ok(())
}
