//! A seeded, single-threaded simulation of a whole cell: replicas, network, disks, clocks, faults.
//!
//! One seed always gives the same run. First, faults of many kinds occur, as often as the seed
//! says, while clients propose commands and request leadership checks; then all faults end, and the
//! cell must elect a leader, decide and bring every node up to date within a bound. In some runs it
//! must then also serve through a long period of slow links, disks or processors, or replace a
//! leader that alone is slow. The [`invariants`] are checked with every step. [`run`] replays a
//! failing seed to log its events.
//!
//! The generic parts are public, and the simulation of the whole lock service uses them: [`Dice`],
//! [`Queue`], [`Network`], [`Storage`], [`Story`], [`TraceHash`], [`Simulation`].

mod cluster;
mod content;
mod counted;
mod coverage;
mod degradation;
mod dice;
mod disk;
mod disk_driver;
mod disk_faults;
mod distant_node;
mod driver;
mod event;
mod fault;
mod faults;
mod files;
pub mod invariants;
mod load;
mod machine;
mod network;
mod node;
mod observe;
mod operator;
mod peers;
mod plan;
mod probation;
mod queue;
pub mod scenario;
mod seeded;
mod shadow;
mod slow;
mod slow_node;
mod starting;
mod storage;
mod story;
mod violation;

use std::fmt;

pub use coverage::{Branch, Check, Coverage};
pub use degradation::Degradation;
pub use dice::Dice;
pub use disk::DiskFault;
pub use fault::Fault;
pub use files::{SimFile, SimFiles, SimLock};
pub use network::{Arrivals, ENDS_MAX, HEALTHY_DELAY_MICROS, LinkFaults, Network};
pub use queue::Queue;
pub use seeded::{Failure, Simulation, run, run_quietly, tell};
pub use storage::{Storage, Store};
pub use story::{Story, TraceHash};
pub use violation::Violation;

use crate::planted::{self, Planted};
use crate::sim::cluster::Cluster;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The seed that determines all random choices of the simulation run.
    pub seed: u64,
    /// The number of nodes in the simulated cell; the seed chooses between 1 and 5 if this is
    /// `None`.
    pub nodes: Option<usize>,
    /// A deliberate bug to enable in every simulated node.
    pub planted: Option<Planted>,
    /// Check only outcomes that users would notice (two values for a slot, different states, stale
    /// leadership checks, no progress), not each node's claims about its disk. Shows the
    /// consequences of a bug that would otherwise be caught early.
    pub outcomes_only: bool,
}

impl Options {
    /// Builds the default options for `seed`.
    #[must_use]
    pub fn seed(seed: u64) -> Options {
        Options {
            seed,
            nodes: None,
            planted: None,
            outcomes_only: false,
        }
    }
}

/// Statistics of one simulation run, or of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// A hash of all steps of the simulation, equal only for identical runs.
    pub trace_hash: u64,
    pub messages: u64,
    /// The number of messages that the simulated network lost, or dropped on a cut link.
    pub lost: u64,
    /// The number of elections (Paxos phase 1) that were completed.
    pub elections: u64,
    /// The number of log slots that were decided.
    pub decided: u64,
    /// The number of leadership checks that succeeded.
    pub confirms: u64,
    /// The number of times that a simulated node crashed and restarted.
    pub crashes: u64,
    /// The number of injected faults other than crashes: pauses, cut links, partitions, slow and
    /// stuck disks.
    pub faults: u64,
    /// The number of completed writes to simulated disks.
    pub writes: u64,
    /// The number of disk reads of old entries for lagging nodes.
    pub loads: u64,
    /// The simulated duration of the run, in microseconds.
    pub simulated_micros: u64,
    /// The time from the end of the faults until a leader could serve, in microseconds. For several
    /// runs, the longest.
    pub recovery_micros: u64,
    /// Which faults fired, invariants were checked, and branches of the protocol were taken.
    pub coverage: Coverage,
}

impl Report {
    pub fn add(&mut self, other: &Report) {
        self.trace_hash = self.trace_hash.wrapping_add(other.trace_hash);
        self.messages += other.messages;
        self.lost += other.lost;
        self.elections += other.elections;
        self.decided += other.decided;
        self.confirms += other.confirms;
        self.crashes += other.crashes;
        self.faults += other.faults;
        self.writes += other.writes;
        self.loads += other.loads;
        self.simulated_micros += other.simulated_micros;
        self.recovery_micros = self.recovery_micros.max(other.recovery_micros);
        self.coverage.add(&other.coverage);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = [
            ("messages", self.messages),
            ("lost", self.lost),
            ("elections", self.elections),
            ("slots decided", self.decided),
            ("confirms", self.confirms),
            ("crashes", self.crashes),
            ("faults", self.faults),
            ("writes", self.writes),
            ("loads", self.loads),
            ("recovery, us", self.recovery_micros),
        ];
        write!(f, "{}", self.coverage)?;
        for (what, number) in numbers {
            writeln!(f, "{:<10} {number:>14}  {what}", "total")?;
        }
        write!(f, "{:<10} {:>14x}  of the trace", "hash", self.trace_hash)
    }
}

impl Simulation for Options {
    type Report = Report;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn command(&self) -> String {
        let mut command = format!("cargo xtask seeds --seed {}", self.seed);
        if let Some(nodes) = self.nodes {
            command += &format!(" --nodes {nodes}");
        }
        if let Some(bug) = self.planted {
            command += &format!(" --planted {bug:?}");
        }
        if self.outcomes_only {
            command += " --outcomes-only";
        }
        command
    }

    fn simulate(self, story: &Story) -> Result<Report, Violation> {
        let _planted = planted::plant(self.planted);
        Cluster::new(self, story.clone()).run()
    }
}
