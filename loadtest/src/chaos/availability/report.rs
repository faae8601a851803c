//! The results of `loadtest chaos --availability`, as text and JSON.

use std::fmt;

use clap::ValueEnum as _;
use lockd_harness::names::Named as _;
use serde::{Deserialize, Serialize};

use super::judge::{Judgement, Period};
use super::plan::{Plan, Stall, Topology};
use crate::chaos::failover::database::Database;
use crate::chaos::handovers::Tally;
use crate::chaos::report::STARVED_FROM;
use crate::table::Table;

/// The version of the JSON report's schema. It changes when a field is removed or changes its
/// meaning.
const SCHEMA: u32 = 1;

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    schema: u32,
    violations: u64,
    runs: Vec<Run>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    database: Database,
    seed: u64,
    topology: Topology,
    /// The run's time, without starting the servers.
    pub(super) took_s: f64,
    /// The share of the time in which the gateway waited for a processor. It excuses no failure.
    pub(super) starved: Option<f64>,
    pub(super) faults: Vec<Period>,
    pub(super) stalls: Vec<Stall>,
    #[serde(flatten)]
    pub(super) judgement: Judgement,
    /// The results of the handovers, in a run without guard rules.
    pub(super) handovers: Option<Tally>,
    /// The reason why the run ended early.
    pub(super) failed: Option<String>,
    /// The directory with the history and all logs, which is kept unless the run passed.
    pub(super) kept: Option<String>,
    /// The shell command that repeats the run.
    repeat: String,
}

impl Report {
    pub(super) fn new(mut runs: Vec<Run>) -> Report {
        runs.sort_by_key(|run| (run.database as u8, run.seed));
        Report {
            schema: SCHEMA,
            violations: runs.iter().map(|run| run.judgement.violations).sum(),
            runs,
        }
    }

    /// Returns whether no run had a violation.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations == 0
    }

    /// Returns the number of runs that ended early.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.runs.iter().filter(|run| run.failed.is_some()).count()
    }
}

impl Run {
    pub(super) fn new(plan: &Plan, repeat: String) -> Run {
        Run {
            database: plan.database,
            seed: plan.seed,
            topology: plan.topology,
            took_s: 0.0,
            starved: None,
            faults: Vec::new(),
            stalls: Vec::new(),
            judgement: Judgement::default(),
            failed: None,
            handovers: None,
            kept: None,
            repeat,
        }
    }

    pub(super) fn passed(&self) -> bool {
        self.judgement.violations == 0
    }

    fn served(&self) -> u64 {
        self.judgement.served.values().sum()
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut faults = Vec::from_iter(self.faults.iter().map(|fault| fault.kind.name()));
        faults.extend(self.stalls.iter().map(|stall| stall.name()));
        write!(
            f,
            "{} seed {}, {}, {:.1} s: {}; {} writes, {} violations",
            self.database.name(),
            self.seed,
            self.topology.name(),
            self.took_s,
            faults.join(", "),
            self.served(),
            self.judgement.violations,
        )?;
        if let Some(share) = self.starved.filter(|share| *share >= STARVED_FROM) {
            let percent = share * 100.0;
            write!(
                f,
                " (the gateway waited for a processor {percent:.0} % of the time)"
            )?;
        }
        if let Some(handovers) = &self.handovers {
            write!(f, "\n  {handovers}")?;
        }
        for (exception, count) in &self.judgement.excepted {
            write!(
                f,
                "\n  {count} refusals under the exception {exception}, which \
                 docs/operate/availability.md allows"
            )?;
        }
        for (fault, reason) in &self.judgement.unready {
            write!(f, "\n  not ready: {fault}: {reason}")?;
        }
        for story in &self.judgement.stories {
            write!(f, "\n  BROKEN: {story}")?;
        }
        if let Some(reason) = &self.failed {
            write!(f, "\n  ended early: {reason}")?;
        }
        if let Some(kept) = &self.kept {
            write!(f, "\n  history and logs: {kept}\n  again: {}", self.repeat)?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::default().left(&["database"]).right(&[
            "runs",
            "faults",
            "writes",
            "failed directly too",
            "exceptions",
            "violations",
        ]);
        for database in Database::value_variants() {
            let runs = Vec::from_iter(self.runs.iter().filter(|run| run.database == *database));
            if runs.is_empty() {
                continue;
            }
            let sum = |count: fn(&Run) -> u64| runs.iter().copied().map(count).sum::<u64>();
            let counts = [
                runs.len() as u64,
                sum(|run| (run.faults.len() + run.stalls.len()) as u64),
                sum(Run::served),
                sum(|run| run.judgement.shared_failures),
                sum(|run| run.judgement.excepted.values().sum()),
                sum(|run| run.judgement.violations),
            ];
            let counts = counts.map(|count| count.to_string());
            table.row([database.name()].into_iter().chain(counts));
        }
        write!(f, "\n{}", table.to_string().trim_end())
    }
}
