//! A paced rollout: the nodes restart in turn with new addresses, behind a DNS cache.

use std::time::Duration;

use lockd_client::protocol::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::cell::NamedCell;
use super::plan::Scene;
use super::report::Outcome;
use super::scene::{FAULTS_LAST, Stage};
use crate::chaos::network::links::{Effect, Host, Hosts, LinkFault};
use crate::chaos::starvation::Starvation;

/// DNS answers with a node's old address for this long, which is the worst case of CoreDNS's cache.
const DNS_CACHE: Duration = Duration::from_secs(30);

/// The time from a node's start to the next node's stop, as in `deploy/kubernetes/nodes.yaml`.
const PAUSE: Duration = Duration::from_secs(35);

/// New holders connect this long after a node's start. Their lookups put the old address into the
/// JVM's cache just before DNS drops it, so that the times of the two caches add up.
const NEW_HOLDERS_AFTER: Duration = DNS_CACHE.saturating_sub(Duration::from_secs(2));

/// The name of each restart in reports, and the machine to which its node moves.
const RESTARTS: [(&str, u8); 3] = [("early", 4), ("midway", 5), ("late", 6)];

impl Stage {
    /// Restarts the nodes in this order, and checks the holders.
    pub(super) async fn roll_out(
        &mut self,
        scene: &Scene,
        cell: &mut NamedCell,
        order: &[NodeId],
        starvation: &mut Starvation,
        outcome: &mut Outcome,
    ) -> Result<(), String> {
        let mut cuts = Vec::new();
        for (node, (when, machine)) in order.iter().zip(RESTARTS) {
            cell.own
                .pids()
                .into_iter()
                .for_each(|pid| starvation.sample(pid));
            let old = cell.relocate(*node, machine, &self.network).await?;
            let started = Instant::now();
            self.zone.relocate(old, Host::Node(machine), DNS_CACHE);
            // The address of a deleted pod is silent, and does not refuse connections.
            let cut = LinkFault {
                from: Hosts::everybody(),
                to: old.into(),
                both_ways: false,
                effect: Effect::Cut,
            };
            self.network.begin(cut);
            cuts.push(cut);
            self.machines.acquire(when, scene, outcome).await?;
            if order.last() != Some(node) {
                sleep_until(started + NEW_HOLDERS_AFTER).await;
                self.machines.add_holders(cell.own.client_config()).await?;
                sleep_until(started + PAUSE).await;
                // Like a readiness probe, wait until the node has rejoined the cell.
                cell.leader(None).await?;
            }
        }
        sleep(FAULTS_LAST).await;
        self.machines.judge(scene, outcome).await?;
        let lost = cuts.into_iter().map(|cut| self.network.end(cut)).sum();
        outcome.count("old-addresses", lost, "packets");
        outcome.count("dns-cached", self.zone.end_caching(), "queries");
        Ok(())
    }
}
