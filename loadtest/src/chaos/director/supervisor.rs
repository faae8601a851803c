//! Restarts a node after every exit code, as Kubernetes does, and checks that a node whose disk
//! failed or was rolled back never serves again.
//!
//! Such a node has to exit with the same code at every start. It is cut off from its peers for the
//! first restart: they would notice a rollback again, but they may be down, so the node itself must
//! remember it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lockd_protocol::NodeId;

use super::Fired;
use crate::chaos::network::links::{Effect, Hosts, LinkFault};
use crate::chaos::reason;
use crate::chaos::stage::{DISK_FAILED, ROLLED_BACK, Stage};

/// The time from a node's exit to its automatic restart.
const BACKOFF: Duration = Duration::from_millis(400);

/// Number of failed restarts after which the operator replaces a node.
const RESTARTS_BEFORE_REPLACEMENT: u32 = 2;

/// Timeout for a node that must not vote to exit again.
pub(super) const REFUSED_WITHIN: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Supervisor {
    nodes: BTreeMap<NodeId, Supervised>,
    /// Number of restarts after each exit code.
    restarts: BTreeMap<i32, u32>,
}

/// A node that has exited by itself.
struct Supervised {
    code: i32,
    /// The number of restarts after which the node exited with the same code again.
    failed_restarts: u32,
    state: State,
    /// The network partition that isolates the node from its peers during its first restart.
    cut: Option<LinkFault>,
}

#[derive(Clone, Copy)]
enum State {
    DownSince(Instant),
    RunningSince(Instant),
}

impl Supervised {
    fn must_not_vote(&self) -> bool {
        [ROLLED_BACK, DISK_FAILED].contains(&self.code)
    }

    fn is_being_tried(&self) -> bool {
        self.must_not_vote() && self.failed_restarts < RESTARTS_BEFORE_REPLACEMENT
    }
}

impl Supervisor {
    /// Records an exit. Returns a violation if the node has forgotten that it must not vote.
    pub(super) fn exited(&mut self, node: NodeId, code: i32) -> Option<String> {
        let state = State::DownSince(Instant::now());
        let Some(known) = self.nodes.get_mut(&node).filter(|it| it.must_not_vote()) else {
            let supervised = Supervised {
                code,
                failed_restarts: 0,
                state,
                cut: None,
            };
            self.nodes.insert(node, supervised);
            return None;
        };
        known.state = state;
        known.failed_restarts += 1;
        let first = std::mem::replace(&mut known.code, code);
        (code != first).then(|| {
            format!(
                "restart: node {node} exited with code {first}, and then with code {code}, but \
                 each restart must report the same failure"
            )
        })
    }

    /// Restarts the nodes that are due. Returns a violation for each node that must not vote and
    /// keeps running.
    pub(super) fn restart_nodes(&mut self, stage: &mut Stage) -> Vec<String> {
        let mut broken = Vec::new();
        self.nodes.retain(|&node, it| {
            let runs = stage.cell.process(node).is_some();
            if let Some(cut) = it.cut.take_if(|_| !runs) {
                stage.network.end(cut);
            }
            match it.state {
                // The operator has replaced the node, and now deletes it.
                _ if !runs
                    && it.must_not_vote()
                    && !it.is_being_tried()
                    && stage.gone.contains(&node) =>
                {
                    false
                }
                State::DownSince(since) if since.elapsed() < BACKOFF => true,
                State::DownSince(_) => {
                    if it.must_not_vote() && it.failed_restarts == 0 {
                        it.cut = Some(isolate(stage, node));
                    }
                    broken.extend(stage.cell.start_again(node).map_err(reason).err());
                    *self.restarts.entry(it.code).or_default() += 1;
                    it.state = State::RunningSince(Instant::now());
                    it.must_not_vote()
                }
                // Another fault has killed the node.
                State::RunningSince(_) if !runs => {
                    it.state = State::DownSince(Instant::now());
                    true
                }
                State::RunningSince(since) if since.elapsed() < REFUSED_WITHIN => true,
                State::RunningSince(_) => {
                    broken.push(format!(
                        "restart: node {node} exited with code {}, so it must never vote again, \
                         but it keeps running after a restart",
                        it.code
                    ));
                    stage.cell.kill(node);
                    if let Some(cut) = it.cut.take() {
                        stage.network.end(cut);
                    }
                    false
                }
            }
        });
        broken
    }

    /// Returns whether the node must not vote, and is restarted only to check that it exits again.
    pub(super) fn is_in_crash_loop(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(Supervised::must_not_vote)
    }

    /// Returns whether the node is in a crash loop that the operator has not noticed yet.
    pub(super) fn is_trying(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(Supervised::is_being_tried)
    }

    /// Returns whether every node in a crash loop has been observed for long enough.
    pub(super) fn is_settled(&self) -> bool {
        !self.nodes.values().any(Supervised::is_being_tried)
    }

    /// Stops restarting the nodes that have exited so far, and kills those in a crash loop.
    pub(super) fn forget_nodes(&mut self, stage: &mut Stage) {
        for (node, it) in std::mem::take(&mut self.nodes) {
            if it.must_not_vote() {
                stage.cell.kill(node);
            }
            if let Some(cut) = it.cut {
                stage.network.end(cut);
            }
        }
    }

    pub(super) fn outcome(&self) -> Fired {
        let restarts = self.restarts.iter();
        let restarts = restarts.map(|(code, times)| format!("{times} after code {code}"));
        match restarts.collect::<Vec<_>>().as_slice() {
            [] => Err("no node exited by itself".to_owned()),
            restarts => Ok(format!("restarts: {}", restarts.join(", "))),
        }
    }
}

fn isolate(stage: &Stage, node: NodeId) -> LinkFault {
    let cut = LinkFault {
        from: stage.host(node).into(),
        to: Hosts::nodes(),
        both_ways: true,
        effect: Effect::Cut,
    };
    stage.network.begin(cut);
    cut
}
