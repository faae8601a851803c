//! Starts and controls the processes of a run: a cell, a gateway in front of a guarded record, and
//! clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::target::TicketScope;
use crate::upstream::{Starter, Upstream, UpstreamChoice};
use lockd_client::{ClientConfig, probe};
use lockd_protocol::NodeId;
use lockd_testbed::cell::{CellOptions, OwnCell};
use lockd_testbed::process::ProcessError;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{ClientSettings, Clients, Worker};
use super::disk::SmallDisk;
use super::failover::database::Database;
use super::handovers::{FenceArgs, Handovers, Site};
use super::joining::{Joined, Joining};
use super::network::links::{Host, NODES_MAX};
use super::network::{Network, Way};
use super::operator::Operator;
use super::plan::{Fault, Kind, NODES, Plan, Victim};
use super::reason;
use super::starvation::Starvation;
use crate::clock::{WallClock, at_rate};

/// Timeout for a node's status query.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Timeout for finding the leader, which may be missing or busy for a while.
const LED_WITHIN: Duration = Duration::from_secs(2);

const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Size of the disk that the disk-full fault fills.
const SMALL_DISK_BYTES: u64 = 16 << 20;

/// Maximum injected clock drift, which leaves a margin for this machine's own drift.
const DRIFT_MAX: f64 = 0.009;

/// How much faster or slower chrony makes a clock that it slews.
const SLEW: f64 = 0.083;

/// Exit codes of a node after a full disk, a disk rollback, removal from its cell, and a disk
/// failure.
pub(super) const DISK_FULL: i32 = 116;
pub(super) const ROLLED_BACK: i32 = 117;
pub(super) const REMOVED: i32 = 118;
pub(super) const DISK_FAILED: i32 = 119;

/// The settings of one chaos run.
pub(super) struct Setting<'a> {
    pub(super) program: &'a Path,
    pub(super) directory: &'a Path,
    pub(super) way: Way,
    pub(super) upstream: &'a UpstreamChoice,
    pub(super) fence: FenceArgs,
    pub(super) workers: &'a [Worker],
}

pub(super) struct Stage {
    // Field order matters here, because fields are dropped in declaration order.
    pub(super) clients: Clients,
    pub(super) upstream: Upstream,
    pub(super) cell: OwnCell,
    pub(super) disk: Option<SmallDisk>,
    pub(super) clock: Option<WallClock>,
    pub(super) network: Rc<Network>,
    /// The initial nodes, or their current replacements.
    members: Vec<NodeId>,
    /// The machine of every node that the run has had. A restored node takes that of a lost one.
    machines: BTreeMap<NodeId, u8>,
    /// Number of machines that have been given to nodes.
    machines_used: u8,
    /// Nodes that are no longer members.
    pub(super) gone: BTreeSet<NodeId>,
    /// Nodes whose disk is failing, has failed or was rolled back.
    pub(super) failing: BTreeSet<NodeId>,
    pub(super) starvation: Starvation,
    /// The path of this executable.
    pub(super) program: PathBuf,
    pub(super) directory: PathBuf,
}

/// A node that exited by itself.
pub(super) struct Exit {
    pub(super) node: NodeId,
    /// The exit code, if a fault explains it. Otherwise an error message with the node's log.
    pub(super) code: Result<i32, String>,
}

impl Stage {
    /// Starts the cell, the gateway and the clients, and waits until each client has held a lock.
    ///
    /// # Errors
    /// If a process does not start.
    pub(super) async fn set(setting: &Setting<'_>, plan: &Plan) -> Result<Stage, String> {
        let (program, directory) = (setting.program, setting.directory);
        let network = Network::start(setting.way, plan.seed, program, directory);
        let network = Rc::new(network.map_err(reason)?);
        let clock = match plan.of(Kind::ClockJump).next() {
            Some(_) => Some(WallClock::new("+0")?),
            None => None,
        };
        let mut options = CellOptions::default();
        for node in 1..=NODES {
            let environment = node_clock(plan, node, clock.as_ref())?;
            let program = network.program(Host::Node(node), &environment);
            options.programs.push(program.map_err(reason)?);
            options.behind.push(network.node(node));
        }
        let mut cell = OwnCell::make(program, directory, &options).map_err(reason)?;
        let disk = match plan.of(Kind::DiskFull).next() {
            Some(Fault {
                victim: Victim::Node(node),
                ..
            }) if setting.way == Way::Namespaces => {
                let home = cell.directory().join(format!("node-{node}"));
                Some(SmallDisk::over(&home, SMALL_DISK_BYTES)?)
            }
            _ => None,
        };
        cell.restart().map_err(reason)?;
        cell.leader().await.map_err(reason)?;
        let gateway = network.program(Host::Gateway, &[]).map_err(reason)?;
        let starter = Starter {
            listen: network.gateway(),
            has_rules: !setting.fence.no_rules,
            ..Starter::new(&gateway, None, directory, cell.gateway_config().into())
        };
        let upstream = Box::pin(Upstream::start_with(starter, setting.upstream, &gateway));
        let upstream = upstream.await.map_err(reason)?;
        let settings = ClientSettings {
            directory: directory.to_owned(),
            config: cell.client_config().to_owned(),
            ttl: plan.ttl,
            scope: match setting.fence.no_rules {
                true => TicketScope::Transaction,
                false => TicketScope::Session,
            },
            target: serde_json::to_string(upstream.target()).map_err(reason)?,
        };
        let clients = Clients::start_all(settings, setting.workers, &network).await;
        let machines: BTreeMap<_, _> = (1..=NODES).map(|it| (NodeId(it.into()), it)).collect();
        Ok(Stage {
            clients: clients.map_err(reason)?,
            upstream,
            cell,
            disk,
            clock,
            network,
            members: machines.keys().copied().collect(),
            machines,
            machines_used: NODES,
            gone: BTreeSet::new(),
            failing: BTreeSet::new(),
            starvation: Starvation::default(),
            program: program.to_owned(),
            directory: directory.to_owned(),
        })
    }

    /// Starts the handovers of a run without rules, on other rows of the clients' table.
    pub(super) async fn start_handovers(
        &self,
        setting: &Setting<'_>,
    ) -> Result<Option<Handovers>, String> {
        let urls = self
            .upstream
            .target()
            .sql_url()
            .zip(self.upstream.admin_url());
        let Some((url, admin_url)) = urls.filter(|_| setting.fence.no_rules) else {
            return Ok(None);
        };
        let database = match setting.upstream {
            UpstreamChoice::Mariadb => Database::Mariadb,
            _ => Database::Postgres,
        };
        setting.fence.tamper(database, &admin_url).await?;
        Ok(Some(Handovers::start(Site {
            database,
            cell: self.cell.client_config().to_owned(),
            gateways: vec![url.to_owned()],
            write: |row| format!("update orders set state = '{row}' where id = 100 + {row} % 900"),
        })))
    }

    pub(super) fn operator(&self) -> Operator {
        Operator {
            program: self.program.clone(),
            directory: self.cell.directory().to_owned(),
        }
    }

    /// Resolves a fault's target to a node. Returns `None` if the target is the leader and no node
    /// leads.
    pub(super) async fn node(&self, victim: Victim) -> Option<NodeId> {
        if let Victim::Node(place) = victim {
            return self.members.get(usize::from(place) - 1).copied();
        }
        let until = Instant::now() + LED_WITHIN;
        loop {
            let leader = find_leader(self.cell.operator_config()).await;
            if leader.is_some() || Instant::now() > until {
                return leader;
            }
            sleep(LOOK_EVERY).await;
        }
    }

    pub(super) fn members(&self) -> Vec<NodeId> {
        self.members.clone()
    }

    /// Returns a node's host in the network.
    pub(super) fn host(&self, node: NodeId) -> Host {
        Host::Node(self.machines[&node])
    }

    /// Returns a node's advertised address.
    pub(super) fn address(&self, node: NodeId) -> SocketAddr {
        self.network.node(self.machines[&node]).0
    }

    /// Plans the replacement of `old` by a new node on an unused machine.
    pub(super) fn replacement(&mut self, old: NodeId) -> Result<Joining, String> {
        if self.machines_used == NODES_MAX {
            return Err(format!("no machine is left to replace node {old}"));
        }
        self.machines_used += 1;
        let highest = self.members.iter().max().unwrap_or(&old);
        Ok(Joining {
            network: Rc::clone(&self.network),
            operator: self.operator(),
            old,
            new: NodeId(highest.0 + 1),
            machine: self.machines_used,
        })
    }

    /// Records a node's replacement, and updates the address in the clients' configurations as an
    /// operator would.
    pub(super) fn welcome(&mut self, joined: Joined) -> Result<(), String> {
        self.machines.insert(joined.new, joined.machine);
        let moved = (self.address(joined.old), self.address(joined.new));
        self.cell.readdress_for_clients(&[moved]).map_err(reason)?;
        for member in &mut self.members {
            if *member == joined.old {
                *member = joined.new;
            }
        }
        self.gone.insert(joined.old);
        self.cell.take_in(joined.node);
        Ok(())
    }

    /// Continues with the cell that `lockd restore` made in `directory`. Its nodes are numbered
    /// from `first`, and have the members' addresses in the same order.
    pub(super) fn adopt_restored(&mut self, directory: &Path, first: NodeId) -> Result<(), String> {
        let machines: Vec<u8> = self.members.iter().map(|it| self.machines[it]).collect();
        let options = CellOptions {
            behind: machines.iter().map(|it| self.network.node(*it)).collect(),
            programs: Vec::from_iter(
                machines
                    .iter()
                    .map(|it| self.network.script(Host::Node(*it))),
            ),
            ..CellOptions::default()
        };
        let adopted = self
            .cell
            .adopt_restored(&self.program, directory, first, &options);
        adopted.map_err(reason)?;
        self.gone.extend(&self.members);
        self.members = (first.0..).take(machines.len()).map(NodeId).collect();
        self.machines
            .extend(self.members().into_iter().zip(machines));
        Ok(())
    }

    /// Restarts a stopped node, unless it is no longer a member or its disk is failing.
    pub(super) fn start_node(&mut self, node: NodeId) -> Result<(), String> {
        if self.gone.contains(&node) || self.failing.contains(&node) {
            return Ok(());
        }
        self.cell.start_again(node).map_err(reason)
    }

    /// Applies [`Stage::start_node`] to all members.
    pub(super) fn start_nodes(&mut self) -> Result<(), String> {
        let mut members = self.members().into_iter();
        members.try_for_each(|node| self.start_node(node))
    }

    /// Restarts all nodes at new addresses and rewrites every configuration. Clients and the
    /// gateway read theirs when they start.
    pub(super) fn start_elsewhere(&mut self) -> Result<(), String> {
        let known = |machine| self.network.node(machine).0;
        let old: Vec<_> = (1..=NODES_MAX).map(known).collect();
        self.network.move_nodes()?;
        self.cell.kill_all();
        let moved: Vec<_> = old.into_iter().zip((1..=NODES_MAX).map(known)).collect();
        self.cell.readdress(&moved).map_err(reason)?;
        self.start_nodes()?;
        for number in self.clients.numbers() {
            self.clients.kill(number);
            self.clients.start(number, &self.network).map_err(reason)?;
        }
        self.upstream.start_again().map_err(reason)
    }

    /// Reaps the nodes that exited by themselves.
    pub(super) fn reap_nodes(&mut self) -> Vec<Exit> {
        let mut exits = Vec::new();
        for &node in self.machines.keys() {
            let Some(Err(error)) = self.cell.process(node).map(|process| process.check()) else {
                continue;
            };
            let code = match &error {
                ProcessError::Ended { status, .. } => status.code(),
                _ => None,
            };
            self.cell.kill(node);
            let code = match code {
                Some(DISK_FULL) if self.disk.is_some() => Ok(DISK_FULL),
                Some(code @ (DISK_FAILED | ROLLED_BACK)) if self.failing.contains(&node) => {
                    Ok(code)
                }
                // A replaced node may learn of its removal before the operator does.
                Some(REMOVED) => {
                    self.gone.insert(node);
                    Ok(REMOVED)
                }
                _ => Err(error.to_string()),
            };
            exits.push(Exit { node, code });
        }
        exits
    }

    /// Tells the test network the current process IDs of the nodes and the gateway, and samples how
    /// long the nodes have waited for a CPU.
    pub(super) fn observe_processes(&mut self) {
        for (node, machine) in &self.machines {
            if let Some(process) = self.cell.process(*node) {
                self.network.belongs(process.pid(), Host::Node(*machine));
                self.starvation.sample(process.pid());
            }
        }
        let gateway = self.upstream.gateway().pid();
        self.network.belongs(gateway, Host::Gateway);
    }
}

/// Asks all nodes in a `client.toml` at once, and returns the first one that claims to lead.
pub(super) async fn find_leader(config: &Path) -> Option<NodeId> {
    let config = ClientConfig::load(config).ok()?;
    let mut probes = JoinSet::new();
    for address in config.nodes.clone() {
        let config = config.clone();
        probes.spawn_local(async move { probe(&config, &address, ANSWER_WITHIN).await });
    }
    while let Some(answer) = probes.join_next().await {
        match answer {
            Ok(Ok(status)) if status.leading => return Some(status.node),
            _ => {}
        }
    }
    None
}

/// Returns the environment that fakes a node's clocks: a wrong rate for most clocks, or jumps of
/// the wall clock alone.
fn node_clock(
    plan: &Plan,
    node: u8,
    wall: Option<&WallClock>,
) -> Result<Vec<(String, String)>, String> {
    let strength = |kind| {
        let mut faults = plan.of(kind);
        let meets = |fault: &&Fault| fault.victim == Victim::Node(node);
        let fault = faults.find(meets)?;
        // Scale the fault's severity to the range from -1 to 1.
        Some(f64::from(fault.strength) / 500.0 - 1.0)
    };
    let drift = strength(Kind::ClockDrift).map(|strength| DRIFT_MAX * strength);
    let slew = strength(Kind::ClockSlew).map(|strength| SLEW.copysign(strength));
    match (drift, slew) {
        (None, None) => Ok(wall.map_or_else(Vec::new, WallClock::environment)),
        _ => at_rate(1.0 + drift.unwrap_or(0.0) + slew.unwrap_or(0.0)),
    }
}
