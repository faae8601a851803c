//! Starts and controls the processes of a run: a cell, a gateway in front of a guarded record, and
//! clients.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use lockd_client::{ClientConfig, probe};
use lockd_demo::cell::{CellOptions, OwnCell};
use lockd_demo::story::upstream::{Upstream, UpstreamChoice};
use lockd_protocol::NodeId;
use lockd_servers::process::{Process, ProcessError};
use tokio::time::sleep;

use super::disk::SmallDisk;
use super::history;
use super::joining::Joined;
use super::judge::Account;
use super::network::links::Host;
use super::network::{Network, Way};
use super::plan::{CLIENTS, Fault, Kind, NODES, Plan, Victim};
use super::worker::{FINISH, FINISHED, READY, WORKER_COMMAND};
use crate::clock::{WallClock, at_rate};

/// Tasks of each client.
const TASKS: &str = "2";

/// How long a client may take until each of its tasks has had a lock, before any fault.
const START_GRACE: Duration = Duration::from_secs(30);

/// Timeout for a node's status query.
const ANSWER_WITHIN: Duration = Duration::from_millis(300);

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
const DISK_FULL: i32 = 116;
const SET_BACK: i32 = 117;
const REMOVED: i32 = 118;
const DISK_FAILED: i32 = 119;

/// The settings of a run.
pub(super) struct Setting<'a> {
    pub(super) program: &'a Path,
    pub(super) directory: &'a Path,
    pub(super) way: Way,
    pub(super) upstream: &'a UpstreamChoice,
}

pub(super) struct Stage {
    // These fields are dropped in this order.
    clients: Vec<Client>,
    pub(super) upstream: Upstream,
    pub(super) cell: OwnCell,
    pub(super) disk: Option<SmallDisk>,
    pub(super) clock: Option<WallClock>,
    pub(super) network: Rc<Network>,
    /// The initial nodes, or their current replacements.
    members: Vec<NodeId>,
    /// Nodes that must not be restarted.
    pub(super) gone: BTreeSet<NodeId>,
    /// Nodes whose disk is failing, has failed or was rolled back.
    pub(super) failing: BTreeSet<NodeId>,
    program: PathBuf,
    directory: PathBuf,
    ttl: Duration,
}

/// A client, which may have had several processes.
struct Client {
    number: u8,
    process: Option<Process>,
    histories: Vec<PathBuf>,
}

impl Stage {
    /// Starts everything, and waits until each client has had a lock.
    ///
    /// # Errors
    /// If a process does not start.
    pub(super) async fn set(setting: &Setting<'_>, plan: &Plan) -> Result<Stage, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let (program, directory) = (setting.program, setting.directory);
        let network = Network::start(setting.way, plan.seed, program, directory);
        let network = Rc::new(network.map_err(|error| text(&error))?);
        let clock = match plan.of(Kind::ClockJump).next() {
            Some(_) => Some(WallClock::new("+0")?),
            None => None,
        };
        let mut options = CellOptions::default();
        for node in 1..=NODES {
            let environment = node_clock(plan, node, clock.as_ref())?;
            let program = network.program(Host::Node(node), &environment);
            options
                .programs
                .push(program.map_err(|error| text(&error))?);
            options.behind.push(network.node(node));
        }
        let cell = OwnCell::make(program, directory, &options);
        let mut cell = cell.map_err(|error| text(&error))?;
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
        cell.restart().map_err(|error| text(&error))?;
        cell.leader().await.map_err(|error| text(&error))?;
        let gateway = network.program(Host::Gateway, &[]);
        let gateway = gateway.map_err(|error| text(&error))?;
        let listen = network.gateway();
        let upstream = Upstream::start_at(
            listen,
            setting.upstream,
            &gateway,
            directory,
            cell.gateway_config(),
        );
        let mut stage = Stage {
            clients: Vec::new(),
            upstream: upstream.await.map_err(|error| text(&error))?,
            cell,
            disk,
            clock,
            network,
            members: (1..=u64::from(NODES)).map(NodeId).collect(),
            gone: BTreeSet::new(),
            failing: BTreeSet::new(),
            program: program.to_owned(),
            directory: directory.to_owned(),
            ttl: plan.ttl,
        };
        for number in 1..=CLIENTS {
            stage.clients.push(Client {
                number,
                process: None,
                histories: Vec::new(),
            });
            stage.start_client(number).map_err(|error| text(&error))?;
        }
        for client in stage
            .clients
            .iter_mut()
            .filter_map(|client| client.process.as_mut())
        {
            let line = client.next_line(START_GRACE).await;
            let line = line.map_err(|error| text(&error))?;
            if line != READY {
                return Err(client.refused(line).to_string());
            }
        }
        stage.tell_ports();
        Ok(stage)
    }

    /// Path of this program, as the directing process runs it.
    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// Resolves a victim to a node. Returns `None` if the victim is the leader and no node leads.
    pub(super) async fn node(&self, victim: Victim) -> Option<NodeId> {
        match victim {
            Victim::Node(place) => self.members.get(usize::from(place) - 1).copied(),
            _ => self.leader().await,
        }
    }

    async fn leader(&self) -> Option<NodeId> {
        let until = Instant::now() + LED_WITHIN;
        loop {
            let leader = self.look_for_leader().await;
            if leader.is_some() || Instant::now() > until {
                return leader;
            }
            sleep(LOOK_EVERY).await;
        }
    }

    async fn look_for_leader(&self) -> Option<NodeId> {
        let config = ClientConfig::load(self.cell.operator_config()).ok()?;
        for node in &self.members {
            let (known, _) = self.network.node(u8::try_from(node.0).ok()?);
            let status = probe(&config, &known.to_string(), ANSWER_WITHIN).await;
            if status.is_ok_and(|status| status.leading) {
                return Some(*node);
            }
        }
        None
    }

    pub(super) fn members(&self) -> Vec<NodeId> {
        self.members.clone()
    }

    /// Returns the number for the next node that joins.
    pub(super) fn next_node(&self) -> NodeId {
        let highest = self.members.iter().max();
        NodeId(highest.map_or(1, |highest| highest.0 + 1))
    }

    /// Records a node's replacement, and updates the address in the clients' configurations as an
    /// operator would.
    pub(super) fn welcome(&mut self, joined: Joined) -> Result<(), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let address = |node: NodeId| {
            let node = u8::try_from(node.0).map_err(|error| text(&error))?;
            Ok::<_, String>(self.network.node(node).0)
        };
        let moved = (address(joined.old)?, address(joined.new)?);
        let written = self.cell.readdress_for_clients(&[moved]);
        written.map_err(|error| text(&error))?;
        for member in &mut self.members {
            if *member == joined.old {
                *member = joined.new;
            }
        }
        self.gone.insert(joined.old);
        self.cell
            .take_in(joined.config, joined.program, joined.process);
        Ok(())
    }

    /// Restarts all stopped members that are neither removed nor failing.
    pub(super) fn start_nodes(&mut self) -> Result<(), String> {
        for node in self.members() {
            if !self.gone.contains(&node) && !self.failing.contains(&node) {
                let started = self.cell.start_again(node);
                started.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Restarts all nodes at new addresses and rewrites every configuration. Clients and the
    /// gateway read theirs when they start.
    pub(super) fn start_elsewhere(&mut self) -> Result<(), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let nodes = (1..self.next_node().0).filter_map(|node| u8::try_from(node).ok());
        let known = |node| self.network.node(node).0;
        let old: Vec<_> = nodes.clone().map(known).collect();
        self.network.move_nodes()?;
        self.cell.kill_all();
        let moved: Vec<_> = old.into_iter().zip(nodes.map(known)).collect();
        self.cell.readdress(&moved).map_err(|error| text(&error))?;
        self.start_nodes()?;
        for number in 1..=CLIENTS {
            self.kill_client(number);
            self.start_client(number).map_err(|error| text(&error))?;
        }
        self.upstream.gateway().kill();
        self.upstream.start_again().map_err(|error| text(&error))
    }

    /// Reaps nodes that have exited, and returns an error message for each unexpected exit.
    pub(super) fn look_after_nodes(&mut self) -> Vec<String> {
        let mut told = Vec::new();
        for number in 1..=self.next_node().0 {
            let node = NodeId(number);
            let Some(process) = self.cell.process(node) else {
                continue;
            };
            let Err(error) = process.check() else {
                continue;
            };
            let code = match &error {
                ProcessError::Ended { status, .. } => status.code(),
                _ => None,
            };
            self.cell.kill(node);
            match code {
                Some(DISK_FULL) if self.disk.is_some() => {}
                Some(DISK_FAILED | SET_BACK) if self.failing.contains(&node) => {}
                // A replaced node may learn of its removal before the operator does.
                Some(REMOVED) => {
                    self.gone.insert(node);
                }
                _ => told.push(error.to_string()),
            }
        }
        told
    }

    /// The process of a client, if it runs.
    pub(super) fn client(&mut self, number: u8) -> Option<&mut Process> {
        let client = self
            .clients
            .iter_mut()
            .find(|client| client.number == number);
        client?.process.as_mut()
    }

    pub(super) fn kill_client(&mut self, number: u8) {
        let client = self
            .clients
            .iter_mut()
            .find(|client| client.number == number);
        if let Some(client) = client {
            client.process = None;
        }
    }

    /// Starts a client that does not run.
    pub(super) fn start_client(&mut self, number: u8) -> Result<(), ProcessError> {
        let client = self
            .clients
            .iter_mut()
            .find(|client| client.number == number);
        let Some(client) = client.filter(|client| client.process.is_none()) else {
            return Ok(());
        };
        let name = format!("client-{number}.{}", client.histories.len() + 1);
        let history = self.directory.join(format!("{name}.jsonl"));
        let failed = |source| ProcessError::Start {
            name: name.clone(),
            source,
        };
        let program = self
            .network
            .program(Host::Client(number), &[])
            .map_err(failed)?;
        let ttl = format!("{}ms", self.ttl.as_millis());
        let arguments = [
            WORKER_COMMAND.as_ref(),
            "--config".as_ref(),
            self.cell.client_config().as_os_str(),
            "--history".as_ref(),
            history.as_os_str(),
            "--ttl".as_ref(),
            ttl.as_ref(),
            "--tasks".as_ref(),
            TASKS.as_ref(),
        ];
        let log = self.directory.join(format!("{name}.log"));
        let mut process = Process::start(&name, &program, &arguments, &log)?;
        let target = serde_json::to_string(self.upstream.target());
        process.tell(&target.map_err(|error| failed(error.into()))?)?;
        client.histories.push(history);
        client.process = Some(process);
        Ok(())
    }

    /// Registers the current UDP ports of the clients and the gateway with the network.
    pub(super) fn tell_ports(&mut self) {
        for client in &self.clients {
            if let Some(process) = &client.process {
                let host = Host::Client(client.number);
                self.network.belongs(process.udp_ports(), host);
            }
        }
        let gateway = self.upstream.gateway().udp_ports();
        self.network.belongs(gateway, Host::Gateway);
    }

    /// Makes every client task acquire one more lock, write under it, and exit. Returns how long
    /// the slowest took.
    ///
    /// # Errors
    /// Names the clients that were not served within that time.
    pub(super) async fn finish(&mut self, within: Duration) -> Result<Duration, String> {
        let begun = Instant::now();
        let mut failed = Vec::new();
        for client in &mut self.clients {
            let Some(process) = &mut client.process else {
                continue;
            };
            if let Err(error) = process.tell(FINISH) {
                failed.push(error.to_string());
                continue;
            }
            loop {
                let left = within.saturating_sub(begun.elapsed());
                match process.next_line(left).await {
                    Ok(line) if line == FINISHED => break,
                    Ok(_) => {}
                    Err(error) => {
                        failed.push(error.to_string());
                        break;
                    }
                }
            }
        }
        match failed.is_empty() {
            true => Ok(begun.elapsed()),
            false => Err(failed.join("\n")),
        }
    }

    /// Reads the clients' histories. The clients must have exited.
    ///
    /// # Errors
    /// If a history cannot be read.
    pub(super) fn accounts(&self) -> Result<Vec<Account>, String> {
        let histories = self.clients.iter().flat_map(|client| &client.histories);
        let account = |path: &PathBuf| {
            let events = history::read(path);
            let events = events.map_err(|error| format!("{}: {error}", path.display()))?;
            let client = path.file_stem().unwrap_or_default();
            Ok(Account {
                client: client.to_string_lossy().into_owned(),
                events,
            })
        };
        histories.map(account).collect()
    }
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
        // From -1 to 1.
        Some(f64::from(fault.strength) / 500.0 - 1.0)
    };
    let drift = strength(Kind::ClockDrift).map(|strength| DRIFT_MAX * strength);
    let slew = strength(Kind::ClockSlew).map(|strength| SLEW.copysign(strength));
    match (drift, slew) {
        (None, None) => Ok(wall.map_or_else(Vec::new, WallClock::environment)),
        _ => at_rate(1.0 + drift.unwrap_or(0.0) + slew.unwrap_or(0.0)),
    }
}
