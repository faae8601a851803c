//! Executes a plan: starts and ends each fault on schedule, and records which faults took effect.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use lockd_demo::names::Named as _;
use lockd_protocol::NodeId;
use lockd_servers::process::Process;
use serde::Serialize;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::backup::Backup;
use super::breaking::break_locks;
use super::disk::SyncFault;
use super::freezer::{Frozen, is_frozen};
use super::joining::{Joined, Joining};
use super::network::links::{Effect, Host, Hosts, LinkFault};
use super::plan::{Fault, Kind, Plan, Victim};
use super::stage::Stage;

/// How long a node may take to join after all faults.
const JOINED_WITHIN: Duration = Duration::from_secs(60);

/// Timeout, after the last fault, for a rolled-back node to be refused.
const REFUSED_WITHIN: Duration = Duration::from_secs(20);

/// How far in the past an expired certificate ends.
const EXPIRED_SINCE: Duration = Duration::from_secs(24 * 60 * 60);

/// Interval between polls of a node's state.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Timeout for peers to record a disk's progress, which they do every five seconds if not busy.
const KNOWN_WITHIN: Duration = Duration::from_secs(20);

/// Maximum delay of each sync on a slow disk.
const SLOW_SYNC_MAX_US: u64 = 300_000;

/// The outcome of a planned fault.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    #[serde(flatten)]
    pub fault: Fault,
    pub whom: String,
    /// Whether the fault took effect.
    pub fired: bool,
    /// The fault's effect, or the reason why it had none.
    pub what: String,
}

/// A fault that has begun.
enum Ongoing {
    /// The fault is already over, or ends with the run.
    Over,
    Node(NodeId),
    Sync(NodeId, SyncFault),
    Backup(NodeId, Backup),
    Frozen(Frozen),
    Network(LinkFault),
    Other,
}

/// A description of a fault's effect, or the reason why it had none.
type Fired = Result<String, String>;

pub(super) struct Director<'a> {
    pub(super) stage: &'a mut Stage,
    pub(super) plan: &'a Plan,
    /// Violations that the director observed.
    pub(super) broken: Vec<String>,
    /// Nodes waiting to be replaced, one at a time.
    leaving: VecDeque<NodeId>,
    joining: Option<JoinHandle<Result<Joined, String>>>,
    /// A node whose disk was rolled back.
    set_back: Option<NodeId>,
    /// Nodes whose certificates have expired and could not be renewed yet, as on a full disk.
    expired: BTreeSet<NodeId>,
}

impl<'a> Director<'a> {
    pub(super) fn new(stage: &'a mut Stage, plan: &'a Plan) -> Director<'a> {
        Director {
            stage,
            plan,
            broken: Vec::new(),
            leaving: VecDeque::new(),
            joining: None,
            set_back: None,
            expired: BTreeSet::new(),
        }
    }

    /// Injects all planned faults, then restores the system.
    pub(super) async fn run(&mut self, tell: impl Fn(&str)) -> Vec<Outcome> {
        let begun = Instant::now();
        let operator = self.stage.cell.operator_config().to_owned();
        let breaks = self.plan.breaks_locks;
        let breaking = breaks.then(|| spawn_local(break_locks(operator)));
        let mut steps = Vec::new();
        for (at, fault) in self.plan.faults.iter().enumerate() {
            steps.push((fault.at, at, true));
            steps.push((fault.at + fault.lasts, at, false));
        }
        // A fault of zero length must begin before it ends.
        steps.sort_by_key(|(due, at, begins)| (*due, *at, !begins));
        let mut ongoing: Vec<_> = self.plan.faults.iter().map(|_| None).collect();
        let mut outcomes = Vec::new();
        for (due, at, begins) in steps {
            sleep_until(begun + due).await;
            self.look_around().await;
            let fault = self.plan.faults[at];
            if begins {
                let (whom, began) = self.begin(&fault).await;
                ongoing[at] = Some((whom, began));
                continue;
            }
            let Some((whom, began)) = ongoing[at].take() else {
                continue;
            };
            let fired = match began {
                Ok(ongoing) => self.end(&fault, ongoing).await,
                Err(why) => Err(why),
            };
            let outcome = Outcome {
                fault,
                whom,
                fired: fired.is_ok(),
                what: fired.unwrap_or_else(|why| why),
            };
            tell(&outcome.line());
            outcomes.push(outcome);
        }
        sleep_until(begun + self.plan.duration).await;
        if let Some(breaking) = breaking {
            breaking.abort();
        }
        self.put_right().await;
        outcomes
    }

    /// Handles events since the last step: exited nodes, new ports, pending renewals and joins.
    async fn look_around(&mut self) {
        self.broken.extend(self.stage.look_after_nodes());
        self.stage.tell_ports();
        for node in std::mem::take(&mut self.expired) {
            // On failure, the next call retries.
            let _ = self.end_for_node(Kind::CertificateExpiry, node);
        }
        if let Some(joining) = self.joining.take_if(|joining| joining.is_finished()) {
            self.joined(joining).await;
        }
    }

    async fn joined(&mut self, joining: JoinHandle<Result<Joined, String>>) {
        match timeout(JOINED_WITHIN, joining).await {
            Ok(Ok(Ok(joined))) => self.broken.extend(self.stage.welcome(joined).err()),
            Ok(Ok(Err(why))) => self.broken.push(format!("liveness: no node joined: {why}")),
            Ok(Err(error)) => self.broken.push(error.to_string()),
            Err(_) => {
                let seconds = JOINED_WITHIN.as_secs();
                let what = format!("liveness: no node joined within {seconds} s after the faults");
                self.broken.push(what);
            }
        }
        self.leaving.pop_front();
        self.have_next_join();
    }

    /// Gets all nodes running again after the last fault.
    async fn put_right(&mut self) {
        self.look_around().await;
        if let Some(node) = self.set_back.take() {
            self.has_to_end(node).await;
        }
        while let Some(joining) = self.joining.take() {
            self.joined(joining).await;
        }
        self.broken.extend(self.stage.look_after_nodes());
        if let Err(error) = self.stage.start_nodes() {
            self.broken.push(error);
        }
    }

    /// Waits for a rolled-back node to be refused by its peers and exit, then replaces it.
    async fn has_to_end(&mut self, node: NodeId) {
        let give_up = Instant::now() + REFUSED_WITHIN;
        let runs = |process: &mut Process| process.check().is_ok();
        while self.stage.cell.process(node).is_some_and(runs) {
            if Instant::now() > give_up {
                let what = format!("node {node} goes on, although its disk was set back");
                self.broken.push(what);
                self.stage.cell.kill(node);
            }
            sleep(LOOK_EVERY).await;
        }
        self.replace(node);
    }

    /// Starts a fault. Also returns the name of its victim.
    async fn begin(&mut self, fault: &Fault) -> (String, Result<Ongoing, String>) {
        match fault.victim {
            Victim::Leader | Victim::Node(_) => match self.stage.node(fault.victim).await {
                Some(node) => {
                    let leads = if fault.victim == Victim::Leader {
                        ", the leader"
                    } else {
                        ""
                    };
                    (format!("node {node}{leads}"), self.meet_node(fault, node))
                }
                None => (fault.victim.to_string(), Err("no node led".to_owned())),
            },
            Victim::Client(client) => (
                fault.victim.to_string(),
                self.meet_client(fault.kind, client),
            ),
            Victim::Gateway => (fault.victim.to_string(), self.meet_gateway(fault.kind)),
            Victim::All => (fault.victim.to_string(), self.meet_all(fault)),
        }
    }

    fn meet_node(&mut self, fault: &Fault, node: NodeId) -> Result<Ongoing, String> {
        let host = u8::try_from(node.0).map(Host::Node).map_err(reason)?;
        let members = self.stage.members();
        let Some(process) = self.stage.cell.process(node) else {
            return Err("it did not run".to_owned());
        };
        can_be_met(process)?;
        match fault.kind {
            Kind::Freeze => return Frozen::freeze(process.pid()).map(Ongoing::Frozen),
            Kind::NodeKill => self.stage.cell.kill(node),
            Kind::NodePause => process.pause().map_err(reason)?,
            Kind::RollingRestart => {
                // A paused node would not handle the request to stop.
                process.resume().map_err(reason)?;
                process.stop();
                self.stage.cell.kill(node);
                self.stage.cell.start_again(node).map_err(reason)?;
                return Ok(Ongoing::Over);
            }
            Kind::NodeReplace => {
                self.replace(node);
                return Ok(Ongoing::Over);
            }
            Kind::NodeCut => return Ok(self.cut(host, Hosts::everybody(), true)),
            Kind::NodeMute => return Ok(self.cut(host, Hosts::everybody(), false)),
            Kind::LinkCut => {
                let other = members.into_iter().find(|other| *other != node);
                let other = other.and_then(|other| u8::try_from(other.0).ok());
                let other = other.ok_or("it is alone")?;
                return Ok(self.cut(host, Host::Node(other).into(), true));
            }
            Kind::DiskSlow => {
                let delay = 1000 + SLOW_SYNC_MAX_US * u64::from(fault.strength) / 1000;
                let injected = SyncFault::inject(process.pid(), &format!("delay_enter={delay}"));
                return Ok(Ongoing::Sync(node, injected?));
            }
            Kind::DiskError => {
                let pid = process.pid();
                self.can_lose(node)?;
                let injected = SyncFault::inject(pid, "error=EIO:when=1")?;
                self.stage.failing.insert(node);
                return Ok(Ongoing::Sync(node, injected));
            }
            Kind::DiskSetBack => {
                let cell = &mut self.stage.cell;
                cell.kill(node);
                let backup = Backup::take(&cell.home(node), cell.id(), node);
                cell.start_again(node).map_err(reason)?;
                return Ok(Ongoing::Backup(node, backup?));
            }
            Kind::CertificateExpiry => {
                let cell = &mut self.stage.cell;
                cell.kill(node);
                let expired = cell.renew(node, Some(SystemTime::now() - EXPIRED_SINCE));
                cell.start_again(node).map_err(reason)?;
                expired.map_err(reason)?;
            }
            Kind::DiskFull => {
                let disk = self.stage.disk.as_ref();
                let disk =
                    disk.ok_or("it has no disk of its own: that takes --network namespaces")?;
                disk.fill().map_err(reason)?;
            }
            _ => {}
        }
        Ok(Ongoing::Node(node))
    }

    fn meet_client(&mut self, kind: Kind, number: u8) -> Result<Ongoing, String> {
        if kind == Kind::ClientCut {
            return Ok(self.cut(Host::Client(number), Hosts::nodes(), true));
        }
        let client = self.stage.client(number).ok_or("it did not run")?;
        can_be_met(client)?;
        match kind {
            Kind::Freeze => return Frozen::freeze(client.pid()).map(Ongoing::Frozen),
            Kind::ClientPause => client.pause().map_err(reason)?,
            _ => self.stage.kill_client(number),
        }
        Ok(Ongoing::Other)
    }

    fn meet_gateway(&mut self, kind: Kind) -> Result<Ongoing, String> {
        if kind == Kind::GatewayCut {
            return Ok(self.cut(Host::Gateway, Hosts::everybody(), true));
        }
        let gateway = self.stage.upstream.gateway();
        gateway.check().map_err(|_| "it did not run")?;
        can_be_met(gateway)?;
        match kind {
            Kind::Freeze => return Frozen::freeze(gateway.pid()).map(Ongoing::Frozen),
            Kind::GatewayPause => gateway.pause().map_err(reason)?,
            _ => gateway.kill(),
        }
        Ok(Ongoing::Other)
    }

    fn meet_all(&mut self, fault: &Fault) -> Result<Ongoing, String> {
        let strength = u32::from(fault.strength);
        let most = |milliseconds: u32| {
            Duration::from_micros(1000 + u64::from(strength) * u64::from(milliseconds))
        };
        let effect = match fault.kind {
            Kind::PowerCut | Kind::AddressChange => {
                self.stage.cell.kill_all();
                return Ok(Ongoing::Other);
            }
            Kind::ClockJump => {
                let clock = self
                    .stage
                    .clock
                    .as_ref()
                    .ok_or("there is no clock to move")?;
                clock.set("+3600")?;
                return Ok(Ongoing::Other);
            }
            Kind::Delay => Effect::Delay(most(60)),
            Kind::Duplication => Effect::Duplication(50 + strength / 2),
            Kind::Reordering => Effect::Reordering(50 + strength / 2, most(30)),
            // From just above QUIC's minimum datagram size to just below Ethernet's MTU.
            Kind::MtuHole => Effect::Hole(1240 + strength as usize / 5),
            _ => Effect::Loss(10 + strength / 5),
        };
        Ok(self.trouble(LinkFault {
            from: Hosts::everybody(),
            to: Hosts::everybody(),
            both_ways: false,
            effect,
        }))
    }

    /// Fails if another node has already lost its disk. A cell of three survives only one loss at a
    /// time.
    fn can_lose(&self, node: NodeId) -> Result<(), String> {
        let lost = |other: &NodeId| *other != node && self.stage.failing.contains(other);
        match self.stage.members().iter().any(lost) {
            true => Err("another one had lost its disk".to_owned()),
            false => Ok(()),
        }
    }

    fn cut(&self, host: Host, from: Hosts, both_ways: bool) -> Ongoing {
        self.trouble(LinkFault {
            from: host.into(),
            to: from,
            both_ways,
            effect: Effect::Cut,
        })
    }

    fn trouble(&self, trouble: LinkFault) -> Ongoing {
        self.stage.network.begin(trouble);
        Ongoing::Network(trouble)
    }

    /// Queues `old` for replacement by a new node.
    fn replace(&mut self, old: NodeId) {
        if !self.leaving.contains(&old) && !self.stage.gone.contains(&old) {
            self.leaving.push_back(old);
        }
        if self.joining.is_none() {
            self.have_next_join();
        }
    }

    fn have_next_join(&mut self) {
        let Some(old) = self.leaving.front().copied() else {
            return;
        };
        let joining = Joining {
            network: Rc::clone(&self.stage.network),
            program: self.stage.program().to_owned(),
            directory: self.stage.cell.directory().to_owned(),
            old,
            new: self.stage.next_node(),
        };
        self.joining = Some(spawn_local(joining.run()));
    }

    /// Ends a fault and describes its effect.
    async fn end(&mut self, fault: &Fault, ongoing: Ongoing) -> Fired {
        match ongoing {
            Ongoing::Over => Ok("done".to_owned()),
            Ongoing::Network(trouble) => match self.stage.network.end(trouble) {
                0 => Err("it met no packet".to_owned()),
                met => Ok(format!("it met {met} packets")),
            },
            Ongoing::Frozen(frozen) => {
                drop(frozen);
                Ok("it was frozen".to_owned())
            }
            Ongoing::Sync(node, injected) => self.end_sync_fault(fault.kind, node, injected),
            Ongoing::Backup(node, backup) => self.set_back(node, backup).await,
            Ongoing::Node(node) => self.end_for_node(fault.kind, node),
            Ongoing::Other => self.end_for_others(fault),
        }
    }

    fn end_sync_fault(&mut self, kind: Kind, node: NodeId, injected: SyncFault) -> Fired {
        let met = injected.met();
        drop(injected);
        if kind == Kind::DiskError {
            if met == 0 {
                self.stage.failing.remove(&node);
            } else {
                self.replace(node);
            }
        }
        match met {
            0 => Err("it met no sync".to_owned()),
            met => Ok(format!("it met {met} syncs")),
        }
    }

    /// Rolls a node's disk back, but only once its peers can detect that. An undetected rollback
    /// would break the guarantees.
    async fn set_back(&mut self, node: NodeId, backup: Backup) -> Fired {
        if self.stage.gone.contains(&node) || self.stage.failing.contains(&node) {
            return Err("another one has taken its place".to_owned());
        }
        let mut others = self.stage.members();
        others.retain(|other| *other != node);
        let cell = &self.stage.cell;
        let homes: Vec<_> = others.iter().map(|other| cell.home(*other)).collect();
        let all_know = async {
            while !homes.iter().all(|home| backup.is_outdated_for(home)) {
                sleep(LOOK_EVERY).await;
            }
        };
        if timeout(KNOWN_WITHIN, all_know).await.is_err() {
            return Err("not all others knew that its disk was further".to_owned());
        }
        self.can_lose(node)?;
        let cell = &mut self.stage.cell;
        cell.kill(node);
        backup.restore()?;
        cell.start_again(node).map_err(reason)?;
        self.stage.failing.insert(node);
        self.set_back = Some(node);
        Ok("its disk was set back".to_owned())
    }

    fn end_for_node(&mut self, kind: Kind, node: NodeId) -> Fired {
        match kind {
            Kind::NodePause => {
                // Another fault may have killed the node.
                let process = self.stage.cell.process(node);
                let _ = process.map(Process::resume);
                Ok("it stood still".to_owned())
            }
            Kind::CertificateExpiry => {
                self.expired.insert(node);
                self.stage.cell.renew(node, None).map_err(reason)?;
                self.expired.remove(&node);
                self.stage.cell.kill(node);
                self.start_again(node)?;
                Ok("it was refused, and started again with a new one".to_owned())
            }
            Kind::ClockDrift | Kind::ClockSlew => {
                let process = self.stage.cell.process(node);
                let pid = process
                    .map(|process| process.pid())
                    .ok_or("it did not run")?;
                has_another_clock(pid).map(|()| "its clocks were wrong all the time".to_owned())
            }
            Kind::DiskFull => {
                let disk = self.stage.disk.as_ref();
                disk.map_or(Ok(()), |disk| disk.make_room())
                    .map_err(reason)?;
                let ended = self.stage.cell.process(node).is_none();
                self.start_again(node)?;
                match ended {
                    true => Ok("it ended, and was started again".to_owned()),
                    false => Err("it found room in what it had".to_owned()),
                }
            }
            _ => {
                self.start_again(node)?;
                Ok("it was killed, and started again".to_owned())
            }
        }
    }

    fn start_again(&mut self, node: NodeId) -> Result<(), String> {
        let stage = &mut self.stage;
        if stage.gone.contains(&node) || stage.failing.contains(&node) {
            return Ok(());
        }
        stage.cell.start_again(node).map_err(reason)
    }

    fn end_for_others(&mut self, fault: &Fault) -> Fired {
        let killed = || Ok("killed, and started again".to_owned());
        let stood_still = || Ok("stood still".to_owned());
        match (fault.kind, fault.victim) {
            (Kind::PowerCut, _) => {
                self.stage.start_nodes()?;
                killed()
            }
            (Kind::AddressChange, _) => {
                let moved = match self.joining.is_some() {
                    true => Err("a node was joining".to_owned()),
                    false => self.stage.start_elsewhere(),
                };
                self.stage.start_nodes()?;
                moved.map(|()| "killed, and started elsewhere".to_owned())
            }
            (Kind::ClockJump, _) => {
                // Nodes that joined later use the machine's real clock.
                let members = self.stage.members().into_iter();
                let mut met = members.filter_map(|node| {
                    let process = self.stage.cell.process(node)?;
                    has_another_clock(process.pid()).ok()
                });
                let met = met.next().ok_or("no node with a clock of ours ran");
                let clock = self.stage.clock.as_ref();
                clock.map_or(Ok(()), |clock| clock.set("+0"))?;
                met?;
                Ok("an hour ahead, and back".to_owned())
            }
            (Kind::ClientPause, Victim::Client(number)) => {
                let client = self.stage.client(number);
                let _ = client.map(|client| client.resume());
                stood_still()
            }
            (Kind::ClientKill, Victim::Client(number)) => {
                self.stage.start_client(number).map_err(reason)?;
                killed()
            }
            (Kind::GatewayPause, _) => {
                let _ = self.stage.upstream.gateway().resume();
                stood_still()
            }
            _ => {
                self.stage.upstream.start_again().map_err(reason)?;
                killed()
            }
        }
    }
}

impl Outcome {
    /// Formats the outcome as one line.
    fn line(&self) -> String {
        let (at, kind) = (self.fault.at.as_secs_f64(), self.fault.kind.name());
        let lasts = self.fault.lasts.as_secs_f64();
        let fired = if self.fired { "" } else { "did not happen: " };
        let what = &self.what;
        format!(
            "{at:>8.3} s  {kind:<16} {}, {lasts:.3} s: {fired}{what}",
            self.whom
        )
    }
}

/// Fails if the process is frozen, because it would not notice a fault until it is thawed.
fn can_be_met(process: &Process) -> Result<(), String> {
    match is_frozen(process.pid()) {
        true => Err("it was frozen at the time".to_owned()),
        false => Ok(()),
    }
}

/// Fails unless the process has loaded libfaketime.
fn has_another_clock(pid: u32) -> Result<(), String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    match maps.contains("libfaketime") {
        true => Ok(()),
        false => Err("its clocks are the machine's".to_owned()),
    }
}

fn reason(error: impl std::fmt::Display) -> String {
    error.to_string()
}
