//! A seeded, single-threaded simulation of a whole cell: replicas, network, disks, clocks, faults.
//!
//! One seed is one run, always the same. First faults of many kinds, as frequent as the seed says,
//! while clients propose and ask for confirms; then everything is healed, and the cell must elect,
//! decide and bring every node up to date within a bound. The [`invariants`] are checked with every
//! step. [`run`] replays a failing seed to tell its story.
//!
//! The generic parts are public, and the simulation of the whole lock service uses them: [`Dice`],
//! [`Queue`], [`Network`], [`Storage`], [`Story`], [`TraceHash`], [`Simulation`].

mod cluster;
mod content;
mod counted;
mod coverage;
mod dice;
mod disk;
mod disk_driver;
mod disk_faults;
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
mod queue;
pub mod scenario;
mod seeded;
mod shadow;
mod starting;
mod storage;
mod story;
mod violation;

use std::fmt;

pub use coverage::{Branch, Check, Coverage};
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
    /// Determines all random choices of the run.
    pub seed: u64,
    /// How many nodes; the seed chooses between 1 and 5 if this is `None`.
    pub nodes: Option<usize>,
    /// A bug to plant in every node.
    pub planted: Option<Planted>,
    /// Check only outcomes that users would notice (two values for a slot, different states, stale
    /// confirms, no progress), not each node's claims about its disk. Shows the consequences of a
    /// bug that would otherwise be caught early.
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

/// Statistics of one run, or of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// A hash of all steps, equal only for identical runs.
    pub trace_hash: u64,
    pub messages: u64,
    /// Messages lost or cut off.
    pub lost: u64,
    /// Phase 1s that were completed.
    pub elections: u64,
    /// Slots that were decided.
    pub decided: u64,
    /// Confirms that were given.
    pub confirms: u64,
    /// Nodes that crashed and came back.
    pub crashes: u64,
    /// Faults of other kinds: pauses, cuts, partitions, slow and stuck disks.
    pub faults: u64,
    /// Writes to disks that were completed.
    pub writes: u64,
    /// Reads of old entries from disks, for lagging nodes.
    pub loads: u64,
    /// Simulated time, microseconds.
    pub simulated_micros: u64,
    /// From the end of the faults to the first leader that could serve, microseconds. Of several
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
