//! Ends each kind of fault, and finds out whether it took effect.

use std::time::Duration;

use lockd_protocol::NodeId;
use lockd_testbed::disk::{SyncFault, make_room};
use lockd_testbed::process::Process;

use super::supervisor::{REFUSED_WITHIN, Supervisor};
use super::{Director, Fired, Ongoing};
use crate::chaos::backup::Backup;
use crate::chaos::plan::{Fault, Kind, Victim};
use crate::chaos::reason;

/// Timeout for peers to record a disk's progress, which they do every five seconds if not busy.
const KNOWN_WITHIN: Duration = Duration::from_secs(20);

impl Director<'_> {
    /// Ends a fault and describes its effect.
    pub(super) async fn end(&mut self, fault: &Fault, ongoing: Ongoing) -> Fired {
        match ongoing {
            Ongoing::Over => Ok("done".to_owned()),
            Ongoing::Network(trouble) => {
                let met = match fault.kind {
                    // UDP stays blocked, so the final check of liveness needs the fallback to TCP.
                    Kind::ClientNoUdp => self.stage.network.met(trouble),
                    _ => self.stage.network.end(trouble),
                };
                match met {
                    0 => Err("no packet was affected".to_owned()),
                    met => Ok(format!("{met} packets were affected")),
                }
            }
            Ongoing::Frozen(frozen) => {
                drop(frozen);
                Ok("frozen, and thawed".to_owned())
            }
            Ongoing::Sync(node, injected) => self.end_sync_fault(fault.kind, node, injected),
            Ongoing::Backup(node, backup) => self.roll_back(node, backup).await,
            Ongoing::Node(node) => self.end_for_node(fault.kind, node),
            Ongoing::Other => self.end_for_others(fault).await,
        }
    }

    fn end_sync_fault(&mut self, kind: Kind, node: NodeId, injected: SyncFault) -> Fired {
        let met = injected.end();
        if kind == Kind::DiskError {
            if met == 0 {
                // Restart the node in case a power cut or a kill stopped it: those faults do not
                // restart a node whose disk is marked as failing.
                self.stage.failing.remove(&node);
                self.broken.extend(self.stage.start_node(node).err());
            } else {
                self.replace(node);
            }
        }
        match met {
            0 => Err("no sync was affected".to_owned()),
            met => Ok(format!("{met} syncs were affected")),
        }
    }

    /// Rolls a node's disk back, but only once its peers can detect that. An undetected rollback
    /// would break the guarantees. Waits for the node to exit, and then replaces it.
    async fn roll_back(&mut self, node: NodeId, backup: Backup) -> Fired {
        self.finish_replacements().await;
        if self.stage.gone.contains(&node) || self.stage.failing.contains(&node) {
            return Err("the node had already been replaced".to_owned());
        }
        let all_know = |director: &mut Self| {
            let mut members = director.stage.members();
            members.retain(|other| *other != node);
            let mut homes = members.iter().map(|other| director.stage.cell.home(*other));
            homes.all(|home| backup.is_outdated_for(&home))
        };
        if !self.wait_for(KNOWN_WITHIN, all_know).await {
            return Err("some peers could not yet have detected the rollback".to_owned());
        }
        self.can_lose(node)?;
        let cell = &mut self.stage.cell;
        cell.kill(node);
        backup.restore()?;
        cell.start_again(node).map_err(reason)?;
        self.stage.failing.insert(node);
        let has_exited = |director: &mut Self| director.stage.cell.process(node).is_none();
        if !self.wait_for(REFUSED_WITHIN, has_exited).await {
            let what = format!("node {node} keeps running, although its disk was rolled back");
            self.broken.push(what);
            self.stage.cell.kill(node);
        }
        self.replace(node);
        Ok("the node's disk was rolled back".to_owned())
    }

    /// Keeps restarting nodes until the operator has replaced all that must not vote.
    async fn end_supervision(&mut self) -> Fired {
        self.finish_replacements().await;
        let is_settled = |director: &mut Self| {
            let supervisor = director.supervisor.as_ref();
            supervisor.is_none_or(Supervisor::is_settled)
        };
        // Ignore a timeout of this wait: the supervisor that restarts nodes already reports any
        // node that takes longer than `REFUSED_WITHIN` to exit.
        self.wait_for(2 * REFUSED_WITHIN, is_settled).await;
        let mut supervisor = self
            .supervisor
            .take()
            .ok_or("automatic restarts had not begun")?;
        supervisor.forget_nodes(self.stage);
        supervisor.outcome()
    }

    /// Restarts a node with a valid certificate. If that fails, the node is noted for a retry.
    pub(super) fn renew_certificate(&mut self, node: NodeId) -> Result<(), String> {
        if self.stage.gone.contains(&node) {
            return Ok(());
        }
        self.expired.insert(node);
        self.stage.cell.renew(node, None).map_err(reason)?;
        self.expired.remove(&node);
        self.stage.cell.kill(node);
        self.stage.start_node(node)
    }

    fn end_for_node(&mut self, kind: Kind, node: NodeId) -> Fired {
        match kind {
            Kind::NodePause => {
                // Ignore a failure to resume the paused node, because another fault may have killed
                // it.
                let process = self.stage.cell.process(node);
                let _ = process.map(Process::resume);
                Ok("paused, and resumed".to_owned())
            }
            Kind::CertificateExpiry => {
                self.renew_certificate(node)?;
                Ok("the node was refused, and restarted with a new certificate".to_owned())
            }
            Kind::ClockDrift | Kind::ClockSlew => {
                let process = self.stage.cell.process(node);
                let pid = process
                    .map(|process| process.pid())
                    .ok_or("the process was not running")?;
                has_another_clock(pid).map(|()| "the node's clocks ran at a wrong rate".to_owned())
            }
            Kind::DiskFull => {
                let disk = self.stage.disk.as_ref();
                disk.map_or(Ok(()), |disk| make_room(disk.path()))
                    .map_err(reason)?;
                self.stage.start_node(node)?;
                match self.ran_full {
                    true => Ok("the node exited, and was restarted".to_owned()),
                    false => Err("the node never wrote enough to notice its full disk".to_owned()),
                }
            }
            _ => {
                self.stage.start_node(node)?;
                Ok("killed, and restarted".to_owned())
            }
        }
    }

    async fn end_for_others(&mut self, fault: &Fault) -> Fired {
        let killed = || Ok("killed, and restarted".to_owned());
        let stood_still = || Ok("paused, and resumed".to_owned());
        match (fault.kind, fault.victim) {
            (Kind::LeaderStalls, _) => self.end_stalls().await,
            (Kind::BalancerFreeze, victim) => self.freeze_behind_balancer(victim).await,
            (Kind::CellLoss, _) => self.lose_and_restore().await,
            (Kind::AutoRestart, _) => self.end_supervision().await,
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
                moved.map(|()| "the nodes were killed, and restarted at new addresses".to_owned())
            }
            (Kind::ClockJump, _) => {
                // Look for a node whose clock is faked, because nodes that joined during the run
                // use the machine's real clock.
                let members = self.stage.members().into_iter();
                let mut met = members.filter_map(|node| {
                    let process = self.stage.cell.process(node)?;
                    has_another_clock(process.pid()).ok()
                });
                let met = met.next().ok_or("no running node had loaded libfaketime");
                let clock = self.stage.clock.as_ref();
                clock.map_or(Ok(()), |clock| clock.set("+0"))?;
                met?;
                Ok("the clocks jumped an hour ahead, and back".to_owned())
            }
            (Kind::ClientPause, Victim::Client(number)) => {
                let client = self.stage.clients.process(number);
                let _ = client.map(|client| client.resume());
                stood_still()
            }
            (Kind::ClientKill, Victim::Client(number)) => {
                let started = self.stage.clients.start(number, &self.stage.network);
                started.map_err(reason)?;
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

/// Fails unless the process has loaded libfaketime.
fn has_another_clock(pid: u32) -> Result<(), String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    match maps.contains("libfaketime") {
        true => Ok(()),
        false => Err("the node has not loaded libfaketime".to_owned()),
    }
}
