//! Freezes a node behind a TCP balancer. The frozen node still accepts connections, and the
//! balancer keeps leading clients to it. All holders behind the balancer must keep their locks.
//!
//! Other faults may cost a holder its lock by right, so this one follows them.

use std::net::SocketAddr;
use std::time::Duration;

use lockd_testbed::forwarder::{Forwarder, Line};
use lockd_testbed::process::Process;
use tokio::time::{Instant, sleep};

use super::{Director, Fired, LOOK_EVERY};
use crate::chaos::balanced::{self, Holders};
use crate::chaos::network::links::{Effect, Host, Hosts, LinkFault};
use crate::chaos::plan::Victim;
use crate::chaos::reason;

/// Timeout for all nodes to serve again after the other faults.
const WHOLE_WITHIN: Duration = Duration::from_secs(20);

impl Director<'_> {
    pub(super) async fn freeze_behind_balancer(&mut self, victim: Victim) -> Fired {
        self.finish_replacements().await;
        self.stage.start_nodes()?;
        let give_up = Instant::now() + WHOLE_WITHIN;
        while !self.stage.cell.is_whole().await {
            if Instant::now() > give_up {
                return Err("another node had not recovered from an earlier fault".to_owned());
            }
            sleep(LOOK_EVERY).await;
        }
        let members = self.stage.members().into_iter();
        let nodes = members.map(|node| self.stage.address(node)).collect();
        let address = SocketAddr::from((self.stage.network.stage_address(), 0));
        let balancer = Forwarder::start(address, nodes, Line::default().into()).await;
        let balancer = balancer.map_err(reason)?;
        // Without this cut, the holders would follow a redirect to the leader's own address.
        let cut = LinkFault {
            from: Host::Balanced.into(),
            to: Hosts::nodes(),
            both_ways: true,
            effect: Effect::Cut,
        };
        self.stage.network.begin(cut);
        let fired = self.freeze_under_holders(victim, balancer.address).await;
        self.stage.network.end(cut);
        fired
    }

    async fn freeze_under_holders(&mut self, victim: Victim, balancer: SocketAddr) -> Fired {
        let mut holders = Holders::start(self.stage, balancer).await?;
        let node = self
            .stage
            .node(victim)
            .await
            .ok_or("the cell had no leader")?;
        let process = self
            .stage
            .cell
            .process(node)
            .ok_or("the process was not running")?;
        process.pause().map_err(reason)?;
        let lost = holders.wait_for_renewals().await;
        // Resuming fails only if the node has exited, which is detected elsewhere.
        let _ = self.stage.cell.process(node).map(Process::resume);
        let (lost, all) = (lost?, balanced::HOLDERS);
        if lost > 0 {
            self.broken.push(format!(
                "liveness: {lost} of {all} holders behind a balancer lost their locks while node \
                 {node} was frozen"
            ));
        }
        let kept = all - lost;
        Ok(format!(
            "node {node} was frozen, and {kept} of {all} holders kept their locks"
        ))
    }
}
