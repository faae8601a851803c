//! Starts each kind of fault.

use std::time::{Duration, SystemTime};

use lockd_protocol::NodeId;
use lockd_testbed::disk::{SyncFault, fill};
use lockd_testbed::process::Process;

use super::stalls::Stalls;
use super::supervisor::Supervisor;
use super::{Director, Ongoing};
use crate::chaos::backup::Backup;
use crate::chaos::freezer::{Frozen, is_frozen};
use crate::chaos::network::links::{Effect, Host, Hosts, LinkFault};
use crate::chaos::plan::{Fault, Kind, Victim};
use crate::chaos::reason;

/// How far in the past an expired certificate ends.
const EXPIRED_SINCE: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum delay of each sync on a slow disk.
const SLOW_SYNC_MAX_US: u64 = 300_000;

impl Director<'_> {
    /// Starts a fault. Also returns the name of the process or host that it targets.
    pub(super) async fn begin(&mut self, fault: &Fault) -> (String, Result<Ongoing, String>) {
        match fault.victim {
            // Repeated stalls hit whichever node leads at the time, so this fault can start without
            // a leader.
            victim if fault.kind == Kind::LeaderStalls => {
                self.stalls = Some(Stalls::start(self.stage, fault.strength));
                (victim.to_string(), Ok(Ongoing::Other))
            }
            victim if fault.kind == Kind::BalancerFreeze => {
                (victim.to_string(), Ok(Ongoing::Other))
            }
            Victim::Leader | Victim::Node(_) => match self.stage.node(fault.victim).await {
                Some(node) => {
                    let leads = if fault.victim == Victim::Leader {
                        ", the leader"
                    } else {
                        ""
                    };
                    let began = match fault.kind {
                        Kind::CellLoss => self.back_up(node).await,
                        _ => self.meet_node(fault, node),
                    };
                    (format!("node {node}{leads}"), began)
                }
                None => (
                    fault.victim.to_string(),
                    Err("the cell had no leader".to_owned()),
                ),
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
        let members = self.stage.members();
        if !members.contains(&node) {
            return Err("the node was joining or leaving".to_owned());
        }
        let supervisor = self.supervisor.as_ref();
        if supervisor.is_some_and(|supervisor| supervisor.is_in_crash_loop(node)) {
            return Err("the node exited at every start".to_owned());
        }
        let host = self.stage.host(node);
        let Some(process) = self.stage.cell.process(node) else {
            return Err("the process was not running".to_owned());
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
                let other = self.stage.host(other.ok_or("the cell has no other node")?);
                return Ok(self.cut(host, other.into(), true));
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
                    disk.ok_or("the node has no separate disk: give --network namespaces")?;
                fill(disk.path()).map_err(reason)?;
            }
            _ => {}
        }
        Ok(Ongoing::Node(node))
    }

    fn meet_client(&mut self, kind: Kind, number: u8) -> Result<Ongoing, String> {
        if kind == Kind::ClientCut {
            return Ok(self.cut(Host::Client(number), Hosts::nodes(), true));
        }
        if kind == Kind::ClientNoUdp {
            return Ok(self.trouble(LinkFault {
                from: Host::Client(number).into(),
                to: Hosts::nodes(),
                both_ways: true,
                effect: Effect::NoUdp,
            }));
        }
        let client = self
            .stage
            .clients
            .process(number)
            .ok_or("the process was not running")?;
        can_be_met(client)?;
        match kind {
            Kind::Freeze => return Frozen::freeze(client.pid()).map(Ongoing::Frozen),
            Kind::ClientPause => client.pause().map_err(reason)?,
            _ => self.stage.clients.kill(number),
        }
        Ok(Ongoing::Other)
    }

    fn meet_gateway(&mut self, kind: Kind) -> Result<Ongoing, String> {
        if kind == Kind::GatewayCut {
            return Ok(self.cut(Host::Gateway, Hosts::everybody(), true));
        }
        let gateway = self.stage.upstream.gateway();
        gateway.check().map_err(|_| "the process was not running")?;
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
            Kind::AutoRestart => {
                self.supervisor = Some(Supervisor::default());
                return Ok(Ongoing::Other);
            }
            Kind::ClockJump => {
                let clock = self
                    .stage
                    .clock
                    .as_ref()
                    .ok_or("the nodes run without libfaketime")?;
                clock.set("+3600")?;
                return Ok(Ongoing::Other);
            }
            Kind::Delay => Effect::Delay(most(60)),
            Kind::Duplication => Effect::Duplication(50 + strength / 2),
            Kind::Reordering => Effect::Reordering(50 + strength / 2, most(30)),
            // Choose a packet size limit from just above QUIC's minimum datagram size to just below
            // Ethernet's MTU.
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
    pub(super) fn can_lose(&self, node: NodeId) -> Result<(), String> {
        let lost = |other: &NodeId| *other != node && self.stage.failing.contains(other);
        match self.stage.members().iter().any(lost) {
            true => Err("another node had already lost its disk".to_owned()),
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
}

/// Fails if the process is frozen, because it would not notice a fault until it is thawed.
fn can_be_met(process: &Process) -> Result<(), String> {
    match is_frozen(process.pid()) {
        true => Err("the process was frozen by another fault".to_owned()),
        false => Ok(()),
    }
}
