//! A simulated cell without random faults. A test drives it to a chosen step of the protocol, then
//! manipulates its links and disks.

use bytes::Bytes;

use crate::interface::Role;
use crate::limits::Bounds;
use crate::sim::Options;
use crate::sim::cluster::Cluster;
use crate::sim::dice::Dice;
use crate::sim::invariants::Violation;
use crate::sim::node::Node;
use crate::sim::observe::Kind;
use crate::sim::plan::Plan;
use crate::sim::story::Story;
use crate::types::{Ballot, Epoch};

/// A step of the protocol at a candidate or leader, at which a test can stop the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The node has pinged its peers to find out whether it may campaign for leadership.
    Asked,
    /// The candidate is writing its own promise to disk.
    Promising,
    /// The candidate has sent its first `Prepare` message.
    PrepareSent,
    /// An acceptor other than the candidate has made its promise durable.
    PromiseDurable,
    /// The candidate is fetching missing entries of the log that it adopts.
    Fetching,
    /// The node is the leader, but its first entry, `NewLeader`, is not decided yet.
    Leads,
    /// The leader is sending a follower the entries that it needs to accept the log under the
    /// leader's ballot.
    Syncing,
    /// The leader's first entry, `NewLeader`, is decided.
    Established,
    /// The leader has sent entries that are not decided yet.
    Replicating,
    /// The node has a disk write in flight.
    Writing,
    /// The leader was asked to confirm its leadership, and has not done so yet.
    Confirming,
    /// The node leads and has sent the entry that ends the epoch.
    Stopping,
    /// The node has entered the next membership's epoch, while another node has not.
    StopDecided,
    /// The node campaigns for leadership in the next membership's epoch.
    NextEpoch,
    /// The node leads, and offers a snapshot to a peer that lacks entries cut off the log.
    Offering,
    /// A part of the node's snapshot is in flight to a peer.
    Transferring,
    /// A peer is writing the batch that replaces its log with the node's snapshot.
    Installing,
}

impl Moment {
    pub const ALL: [Moment; 17] = [
        Moment::Asked,
        Moment::Promising,
        Moment::PrepareSent,
        Moment::PromiseDurable,
        Moment::Fetching,
        Moment::Leads,
        Moment::Syncing,
        Moment::Established,
        Moment::Replicating,
        Moment::Writing,
        Moment::Confirming,
        Moment::Stopping,
        Moment::StopDecided,
        Moment::NextEpoch,
        Moment::Offering,
        Moment::Transferring,
        Moment::Installing,
    ];
}

/// A simulated cell under a test's control. Its methods number the nodes from 0.
pub struct Scenario {
    cluster: Cluster,
    story: Story,
}

/// The result of one step of a test scenario; an error is a violated invariant.
pub type Outcome<T> = Result<T, Violation>;

impl Scenario {
    /// Builds a cell of `nodes` nodes without faults; the seed determines the random delays. With
    /// `told`, its events are logged.
    ///
    /// # Errors
    ///
    /// If an invariant was broken already.
    pub fn new(nodes: usize, seed: u64, told: bool) -> Outcome<Scenario> {
        Scenario::with_plan(Plan::calm(nodes), seed, told)
    }

    /// Builds a cell without faults, with short logs and with snapshots that take several messages.
    ///
    /// # Errors
    ///
    /// If an invariant was broken already.
    pub fn with_short_logs(nodes: usize, seed: u64, told: bool) -> Outcome<Scenario> {
        let bounds = Bounds {
            tail_cache_entries: 10,
            tail_slots: 10,
            log_slots: 20,
            ..Bounds::default()
        };
        let plan = Plan {
            bounds,
            snapshot_every: 50,
            snapshot_bytes: 150_000,
            ..Plan::calm(nodes)
        };
        Scenario::with_plan(plan, seed, told)
    }

    fn with_plan(plan: Plan, seed: u64, told: bool) -> Outcome<Scenario> {
        let story = if told { Story::told() } else { Story::silent() };
        let dice = Dice::new(seed);
        let mut cluster = Cluster::with_plan(Options::seed(seed), story.clone(), dice, plan);
        cluster.begin()?;
        Ok(Scenario { cluster, story })
    }

    /// Returns the readable log of the simulation's events so far, if one is recorded.
    #[must_use]
    pub fn story(&self) -> Vec<String> {
        self.story.lines()
    }

    /// Returns the scenarios' unit of time, microseconds: the longest that a healthy cell takes to
    /// replace a dead leader. It is the sum of the leader timeout, the rest of a round of election
    /// pings, one more round, and the jitter.
    #[must_use]
    pub fn election_timeout_micros(&self) -> u64 {
        let timing = &self.cluster.plan.timing;
        timing.leader_timeout_micros + 2 * timing.round_micros + timing.jitter_micros
    }

    /// Returns the current simulated time, in microseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.cluster.now
    }

    /// Lets only `node` campaign from now on, or all nodes if `None`.
    pub fn only_candidate(&mut self, node: Option<usize>) {
        self.cluster.sole_candidate = node;
    }

    /// Cuts or restores the link from one node to another.
    pub fn connect(&mut self, from: usize, to: usize, connected: bool) {
        self.cluster.network.sever(from, to, !connected);
    }

    /// Makes a node's disk hang, so that its operations no longer complete.
    pub fn stick_disk(&mut self, node: usize) {
        self.cluster.nodes[node].storage.stuck_until = u64::MAX / 2;
    }

    /// Crashes a node, and restarts it after `micros`.
    ///
    /// # Errors
    ///
    /// If an invariant was broken.
    pub fn crash(&mut self, node: usize, micros: u64) -> Outcome<()> {
        let until = self.cluster.now + micros;
        self.cluster.crash(node, until)
    }

    /// Asks the leader for a new epoch with the same members. Returns whether the change began.
    ///
    /// # Errors
    ///
    /// If an invariant was broken.
    pub fn end_epoch(&mut self, leader: usize) -> Outcome<bool> {
        let node = &mut self.cluster.nodes[leader];
        let now = node.clock.local(self.cluster.now);
        let Some(replica) = &mut node.replica else {
            return Ok(false);
        };
        let members = replica.status().membership.members;
        let context = Bytes::from_static(b"the next epoch");
        let begun = replica.reconfigure(now, members, None, context).is_ok();
        self.cluster.drain(leader)?;
        Ok(begun)
    }

    /// Runs the simulation for `micros` microseconds.
    ///
    /// # Errors
    ///
    /// If an invariant was broken.
    pub fn run_for(&mut self, micros: u64) -> Outcome<()> {
        self.cluster.run_for(micros)
    }

    /// Runs until `node` reaches `moment`, for at most `micros`. Returns whether it did.
    ///
    /// # Errors
    ///
    /// If an invariant was broken.
    pub fn run_to(&mut self, moment: Moment, node: usize, micros: u64) -> Outcome<bool> {
        let end = self.cluster.now + micros;
        self.cluster
            .run_until(end, |cluster| is_at(cluster, node, moment))
    }

    /// Runs until `leader` is an established leader, for at most `micros`. Returns whether it is.
    ///
    /// # Errors
    ///
    /// If an invariant was broken.
    pub fn run_to_leader(&mut self, leader: usize, micros: u64) -> Outcome<bool> {
        let end = self.cluster.now + micros;
        self.cluster
            .run_until(end, |cluster| cluster.nodes[leader].established().is_some())
    }

    /// Returns how many log slots the simulated cell has decided.
    #[must_use]
    pub fn decided(&self) -> u64 {
        self.cluster.invariants.one_value.count()
    }

    /// Returns how many campaigns for leadership have begun so far.
    #[must_use]
    pub fn campaigns(&self) -> u64 {
        let coverage = &self.cluster.report.coverage;
        coverage.taken(crate::sim::Branch::Campaign)
    }

    /// The leader with the highest ballot, if that leadership is established.
    #[must_use]
    pub fn leader(&self) -> Option<(usize, Ballot)> {
        self.cluster.leader()
    }
}

fn epoch(cluster: &Cluster, node: usize) -> Option<Epoch> {
    let replica = cluster.nodes[node].replica.as_ref();
    replica.map(|replica| replica.status().membership.epoch)
}

fn is_at(cluster: &Cluster, node: usize, moment: Moment) -> bool {
    let role = cluster.nodes[node].role;
    let sent = |kind| cluster.seen.last == Some((node, kind));
    let leads = matches!(role, Role::Leader { .. });
    let writes = cluster.nodes[node].writing.is_some();
    match moment {
        Moment::Asked => sent(Kind::Ping),
        Moment::Promising => role == Role::Candidate && writes,
        Moment::PrepareSent => sent(Kind::Prepare),
        Moment::PromiseDurable => {
            let promised = matches!(cluster.seen.last, Some((_, Kind::Promise)));
            role == Role::Candidate && promised
        }
        Moment::Fetching => sent(Kind::Fetch),
        Moment::Leads => leads && cluster.nodes[node].established().is_none(),
        Moment::Syncing => sent(Kind::Sync),
        Moment::Established => cluster.nodes[node].established().is_some(),
        Moment::Replicating => cluster.nodes[node].established().is_some() && sent(Kind::Entries),
        Moment::Writing => cluster.nodes[node].established().is_some() && writes,
        Moment::Confirming => {
            cluster.nodes[node].established().is_some() && !cluster.nodes[node].questions.is_empty()
        }
        Moment::Stopping => sent(Kind::Stop),
        Moment::StopDecided => {
            let others = 0..cluster.nodes.len();
            let behind = |other| epoch(cluster, other) < epoch(cluster, node);
            others.into_iter().any(behind)
        }
        Moment::NextEpoch => role == Role::Candidate && epoch(cluster, node) > Some(Epoch::FIRST),
        Moment::Offering => sent(Kind::Offer),
        Moment::Transferring => sent(Kind::Chunk),
        Moment::Installing => {
            let writing = |node: &Node| node.writing.as_ref().is_some_and(|batch| batch.restart);
            cluster.nodes.iter().any(writing)
        }
    }
}
