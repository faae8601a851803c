//! Plays one scene: starts a cell and new holders, injects the faults, and verifies that each fault
//! was in effect.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_client::protocol::NodeId;
use lockd_harness::names::Named as _;
use tokio::time::{Instant, sleep, sleep_until};

use super::TTL;
use super::cell::{Leadership, NamedCell, STALL};
use super::machines::{HOLDERS, Machines};
use super::plan::{Kind, LeaderFault, MACHINES, RouteFault, Scene};
use super::report::Outcome;
use super::zone::Zone;
use crate::chaos::clients::Worker;
use crate::chaos::network::links::{Effect, Host, Hosts, LinkFault};
use crate::chaos::network::{Network, Way};
use crate::chaos::reason;
use crate::chaos::starvation::Starvation;

/// The time from the last grant to the faults. It includes the first renewal, at which a client
/// resolves all members.
const WARM_UP: Duration = Duration::from_secs(4);

/// The least duration of the faults.
pub(super) const FAULTS_LAST: Duration = TTL.saturating_add(Duration::from_secs(1));

/// The number of Rust holders on each machine if the node is starved. Their handshakes would need
/// far more CPU time than the node gets.
const CROWD: usize = 16;

/// A starved node gets this multiple of the CPU time that it used before the fault.
/// With 2, clients that keep reconnecting often pass.
const RATION_FACTOR: f64 = 1.5;

/// The network and the processes that all scenes of a run share.
pub(super) struct Stage {
    // Field order matters here, because fields are dropped in declaration order.
    pub(super) machines: Machines,
    pub(super) zone: Zone,
    pub(super) network: Network,
    directory: PathBuf,
    played: usize,
}

impl Stage {
    pub(super) async fn start(
        seed: u64,
        program: &Path,
        directory: &Path,
        workers: &[Worker],
    ) -> Result<Stage, String> {
        let network = Network::start(Way::Namespaces, seed, program, directory).map_err(reason)?;
        Ok(Stage {
            zone: Zone::start().await.map_err(reason)?,
            machines: Machines::start(&network, program, directory, workers)?,
            network,
            directory: directory.to_owned(),
            played: 0,
        })
    }

    /// Plays a scene, and records it in `outcome`. After an error the stage is unusable.
    pub(super) async fn play(
        &mut self,
        scene: &Scene,
        outcome: &mut Outcome,
    ) -> Result<(), String> {
        let latency = LinkFault {
            from: Hosts::everybody(),
            to: Hosts::everybody(),
            both_ways: true,
            effect: Effect::Latency(scene.round_trip / 2),
        };
        self.network.begin(latency);
        let mut cell = self.set_up(scene).await?;
        let used = cell.cpu_time();
        sleep(WARM_UP).await;
        let used = cell.cpu_time().saturating_sub(used);
        let ration = used.mul_f64(RATION_FACTOR * STALL.div_duration_f64(WARM_UP));
        sleep(scene.offset).await;

        let (before, pids) = (cell.leader(None).await?, cell.own.pids());
        let mut starvation = Starvation::default();
        pids.iter().for_each(|pid| starvation.sample(*pid));
        let routes = self.begin(scene, &cell, before.node).await?;
        let mut hits = 0;
        if let Some(turn) = scene.leaders_turn {
            let order = cell.order(before.node, turn);
            self.roll_out(scene, &mut cell, &order, &mut starvation, outcome)
                .await?;
        } else {
            let afflicting = async {
                match scene.leader {
                    Some(fault) => cell.afflict(before.node, fault, ration, &mut hits).await,
                    None => Ok(()),
                }
            };
            tokio::select! {
                biased;
                Err(why) = afflicting => return Err(why),
                watched = self.watch(scene, outcome) => watched?,
            }
        }
        pids.iter().for_each(|pid| starvation.sample(*pid));
        outcome.starved = starvation.share();

        verify_leader(scene, &mut cell, before, hits, outcome).await?;
        self.end(scene, &cell, &routes, outcome);
        let delayed = self.network.end(latency);
        if !scene.round_trip.is_zero() {
            let fault = format!("round trips of {} ms", scene.round_trip.as_millis());
            outcome.count(&fault, delayed, "packets");
        }
        self.machines.close().await
    }

    /// Starts a cell, and waits until all holders have their locks.
    async fn set_up(&mut self, scene: &Scene) -> Result<NamedCell, String> {
        self.played += 1;
        let name = format!("{}-{}", self.played, scene.kind.name());
        let directory = self.directory.join(name);
        std::fs::create_dir(&directory).map_err(reason)?;
        // Followers would replace a starved leader, and so end the fault.
        let (nodes, holders) = match scene.kind {
            Kind::Starved => (1, CROWD),
            _ => (3, HOLDERS),
        };
        let cell = NamedCell::start(nodes, &self.network, &self.zone, &directory)?;
        cell.leader(None).await?;
        let (config, network) = (cell.own.client_config(), &self.network);
        self.machines
            .hold(holders, config, network, &directory)
            .await?;
        Ok(cell)
    }

    /// Begins the faults of DNS and of routes, and returns the latter. A connected holder needs
    /// neither DNS nor a follower, so a probe from its machine shows that these are out of reach.
    async fn begin(
        &mut self,
        scene: &Scene,
        cell: &NamedCell,
        leader: NodeId,
    ) -> Result<Vec<(RouteFault, LinkFault)>, String> {
        if let Some(fault) = scene.nodes_dns {
            cell.nodes
                .iter()
                .for_each(|it| self.zone.begin(it.host, fault));
        }
        let (leaders, followers): (Vec<_>, _) = cell.nodes.iter().partition(|it| it.id == leader);
        let mut routes = Vec::new();
        for machine in 1..=MACHINES {
            if let Some(fault) = scene.dns(machine) {
                self.zone.begin(Host::Client(machine), fault);
                self.machines.probe(machine, &followers[0].name).await?;
            }
            let Some(fault) = scene.route(machine) else {
                continue;
            };
            let (to, effect) = match fault {
                RouteFault::CutFromLeader => (leaders[0].host.into(), Effect::Cut),
                RouteFault::CutFromFollower => (followers[0].host.into(), Effect::Cut),
                RouteFault::NoUdp => (Hosts::nodes(), Effect::NoUdp),
            };
            let link = LinkFault {
                from: Host::Client(machine).into(),
                to,
                both_ways: true,
                effect,
            };
            self.network.begin(link);
            routes.push((fault, link));
            if fault == RouteFault::CutFromFollower {
                let address = followers[0].address.to_string();
                self.machines.probe(machine, &address).await?;
            }
        }
        Ok(routes)
    }

    /// Checks the holders while the faults outlast a lease.
    async fn watch(&mut self, scene: &Scene, outcome: &mut Outcome) -> Result<(), String> {
        let until = Instant::now() + FAULTS_LAST;
        self.machines.acquire("early", scene, outcome).await?;
        sleep_until(until).await;
        self.machines.acquire("late", scene, outcome).await?;
        self.machines.judge(scene, outcome).await
    }

    /// Ends the faults of DNS and of routes, and records their effects.
    fn end(
        &self,
        scene: &Scene,
        cell: &NamedCell,
        routes: &[(RouteFault, LinkFault)],
        outcome: &mut Outcome,
    ) {
        for (fault, link) in routes {
            outcome.count(&fault.name(), self.network.end(*link), "packets");
        }
        for machine in 1..=MACHINES {
            if let Some(fault) = scene.dns(machine) {
                let met = self.zone.end(Host::Client(machine));
                outcome.count(&fault.to_string(), met, "queries");
            }
        }
        if let Some(fault) = scene.nodes_dns {
            // Connected nodes need not ask. They found each other, so they do use this server.
            let met: u64 = cell.nodes.iter().map(|it| self.zone.end(it.host)).sum();
            outcome
                .effects
                .push(format!("{fault} at the nodes: {met} queries"));
        }
    }
}

/// Verifies that the leadership has changed or lasted as the scene requires, and that no other node
/// has exited. Lets a stalling node continue.
async fn verify_leader(
    scene: &Scene,
    cell: &mut NamedCell,
    before: Leadership,
    stalls: u64,
    outcome: &mut Outcome,
) -> Result<(), String> {
    let old = before.node;
    match scene.leader {
        Some(fault @ (LeaderFault::Stalls | LeaderFault::Starved)) => {
            let process = cell.own.process(old).ok_or("the leader was not running")?;
            process.resume().map_err(reason)?;
            outcome.count(&format!("leader-{}", fault.name()), stalls, "stalls");
        }
        Some(fault) => {
            let (fault, new) = (fault.name(), cell.leader(Some(old)).await?.node);
            outcome
                .effects
                .push(format!("leader-{fault}: node {new} replaced node {old}"));
            cell.own.kill(old);
        }
        None if scene.kind == Kind::Routes && cell.leader(None).await? != before => {
            outcome
                .missed
                .push("cut-from-leader: the cell had an election".to_owned());
        }
        None => {}
    }
    outcome
        .violations
        .extend(cell.own.check().err().map(reason));
    Ok(())
}
