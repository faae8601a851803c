//! Executes a plan: starts and ends each fault on schedule, and records which faults took effect.
//!
//! - `begin` and `end`: the two steps of each kind of fault.
//! - `replacing`: the queue of nodes that the operator replaces.
//! - `supervisor`: restarts nodes after every exit code.
//! - `stalls`: stalls the leader repeatedly.
//! - `balancer`: freezes a node behind a TCP balancer.
//! - `restore`: loses the cell and restores it from a backup.

mod balancer;
mod begin;
mod end;
mod replacing;
mod restore;
mod stalls;
mod supervisor;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lockd_harness::names::Named as _;
use lockd_protocol::NodeId;
use lockd_testbed::disk::SyncFault;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};

use super::backup::Backup;
use super::breaking::break_locks;
use super::freezer::Frozen;
use super::joining::Joined;
use super::judge::Restore;
use super::network::links::LinkFault;
use super::plan::{Fault, Kind, Plan};
use super::stage::{DISK_FULL, Exit, Stage};
use stalls::Stalls;
use supervisor::Supervisor;

/// Interval between polls of the processes.
const LOOK_EVERY: Duration = Duration::from_millis(25);

/// The outcome of a planned fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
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
    /// The fault is already over.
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

/// A step in the schedule of faults: the start or the end of one.
enum Step {
    Begin,
    /// Ends a fault. Contains the name of the fault's target, and the result of starting the fault.
    End(String, Result<Ongoing, String>),
}

pub(super) struct Director<'a> {
    stage: &'a mut Stage,
    plan: &'a Plan,
    /// Violations that were observed while the faults were being injected.
    pub(super) broken: Vec<String>,
    /// The times of the cell's loss and restore, once they have happened.
    pub(super) restore: Option<Restore>,
    /// The instant from which the times in the fault plan are counted.
    begun: Instant,
    /// Nodes waiting to be replaced, one at a time.
    leaving: VecDeque<NodeId>,
    joining: Option<JoinHandle<Result<Joined, String>>>,
    /// Nodes whose certificates have expired and could not be renewed yet, as on a full disk.
    expired: BTreeSet<NodeId>,
    /// Whether a node has exited because its disk was full.
    ran_full: bool,
    supervisor: Option<Supervisor>,
    stalls: Option<Stalls>,
}

impl<'a> Director<'a> {
    pub(super) fn new(stage: &'a mut Stage, plan: &'a Plan) -> Director<'a> {
        Director {
            stage,
            plan,
            broken: Vec::new(),
            restore: None,
            begun: Instant::now(),
            leaving: VecDeque::new(),
            joining: None,
            expired: BTreeSet::new(),
            ran_full: false,
            supervisor: None,
            stalls: None,
        }
    }

    /// Injects all planned faults, then gets all nodes running again.
    pub(super) async fn run(&mut self, tell: impl Fn(&str)) -> Vec<Outcome> {
        let operator = self.stage.cell.operator_config().to_owned();
        let breaks = self.plan.breaks_locks;
        let breaking = breaks.then(|| spawn_local(break_locks(operator)));
        let faults = self.plan.faults.iter().enumerate();
        let begins = faults.map(|(index, fault)| ((fault.at, 0, index), Step::Begin));
        let mut steps: BTreeMap<_, _> = begins.collect();
        let mut outcomes = Vec::new();
        while let Some(((due, _, index), step)) = steps.pop_first() {
            self.wait_until(due).await;
            let fault = self.plan.faults[index];
            match step {
                Step::Begin => {
                    let (whom, began) = self.begin(&fault).await;
                    // A fault that begins late, as on a busy machine, still gets its full length.
                    // A fault of a higher rank waits for the cell when it ends, so it lasts until
                    // all faults that stop nodes have ended.
                    let rank = end_rank(fault.kind);
                    let ends = match rank {
                        1 => (self.begun.elapsed() + fault.lasts).min(self.plan.duration),
                        _ => self.plan.duration,
                    };
                    let order = (ends, rank, index);
                    steps.insert(order, Step::End(whom, began));
                }
                Step::End(whom, began) => {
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
            }
        }
        self.wait_until(self.plan.duration).await;
        if let Some(breaking) = breaking {
            breaking.abort();
        }
        self.finish_replacements().await;
        self.broken.extend(self.stage.start_nodes().err());
        outcomes
    }

    /// Waits until the plan's time `due`, and handles events meanwhile.
    async fn wait_until(&mut self, due: Duration) {
        self.look_around().await;
        while let Some(left) = due.checked_sub(self.begun.elapsed()) {
            sleep(left.min(LOOK_EVERY)).await;
            self.look_around().await;
        }
    }

    /// Waits for a condition, and handles events meanwhile. Returns `false` on timeout.
    async fn wait_for(&mut self, within: Duration, holds: impl Fn(&mut Self) -> bool) -> bool {
        let give_up = Instant::now() + within;
        while !holds(self) {
            if Instant::now() > give_up {
                return false;
            }
            sleep(LOOK_EVERY).await;
            self.look_around().await;
        }
        true
    }

    /// Handles exited processes, pending renewals and replacements, and the faults that act
    /// repeatedly.
    async fn look_around(&mut self) {
        self.broken.extend(self.stage.clients.reap());
        for Exit { node, code } in self.stage.reap_nodes() {
            self.ran_full |= code == Ok(DISK_FULL);
            match (code, &mut self.supervisor) {
                (Ok(code), Some(supervisor)) => self.broken.extend(supervisor.exited(node, code)),
                (Ok(_), None) => {}
                (Err(what), _) => self.broken.push(what),
            }
        }
        if let Some(supervisor) = &mut self.supervisor {
            self.broken.extend(supervisor.restart_nodes(self.stage));
        }
        self.stage.observe_processes();
        for node in std::mem::take(&mut self.expired) {
            // If renewing the certificate fails, the next call retries.
            let _ = self.renew_certificate(node);
        }
        self.advance_replacements().await;
        if let Some(stalls) = &mut self.stalls {
            stalls.stall_if_due(self.stage).await;
        }
    }
}

/// Orders the ends of faults that are due at the same time. Leader stalls, disk rollbacks and
/// automatic restarts end last, because they wait for the cell. Automatic restarts must continue
/// until a disk rollback has ended. A freeze behind a balancer needs a cell without other faults.
fn end_rank(kind: Kind) -> u8 {
    match kind {
        Kind::LeaderStalls => 2,
        Kind::DiskSetBack => 3,
        Kind::AutoRestart => 4,
        Kind::BalancerFreeze => 5,
        _ => 1,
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
