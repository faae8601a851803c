//! The results of chaos runs: one line for each run, a summary, and JSON.

use std::collections::BTreeMap;
use std::fmt;

use lockd_harness::names::Named as _;
use serde::{Deserialize, Serialize};

use super::clients::Work;
use super::director::Outcome;
use super::handovers::Tally;
use super::judge::Judgement;
use super::network::Way;
use super::plan::{Kind, Plan};

/// The version of the JSON report's schema. It changes when a field is removed or changes its
/// meaning.
const SCHEMA: u32 = 1;

/// A chaos run's summary line mentions overload if the nodes spent at least this fraction of their
/// time waiting for a CPU.
pub(super) const STARVED_FROM: f64 = 0.1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    pub seed: u64,
    /// Total run time, including startup and checking.
    pub took_s: f64,
    /// TTL of the clients' sessions.
    pub ttl_s: f64,
    /// The planned faults and their outcomes.
    pub faults: Vec<Outcome>,
    /// Time from the last fault until every client was served; `null` on timeout.
    pub served_after_s: Option<f64>,
    /// The fraction of time in which the nodes were runnable but waiting for a CPU.
    pub starved: Option<f64>,
    /// The result of checking the clients' histories.
    #[serde(flatten)]
    pub judgement: Judgement,
    /// The results of the handovers, in a run without guard rules.
    pub(super) handovers: Option<Tally>,
    /// The operation counts of each kind of client program.
    pub workers: BTreeMap<String, Work>,
    /// The directory with histories and logs, which is kept after a violation.
    pub kept: Option<String>,
    /// The command that repeats the run.
    pub repeat: String,
    /// The error that prevented the run, if any.
    pub failed: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    schema: u32,
    network: Way,
    upstream: &'static str,
    violations: u64,
    grants: u64,
    writes: u64,
    stale_writes_refused: u64,
    operations: u64,
    /// The operation counts of each kind of client program.
    workers: BTreeMap<String, Work>,
    /// How often each planned kind of fault took effect.
    fired: BTreeMap<Kind, u64>,
    /// The kinds of fault that were planned but never took effect.
    never_fired: Vec<Kind>,
    runs: Vec<Run>,
}

impl Run {
    /// Builds the result of a run that could not be executed.
    pub(super) fn that_failed(plan: &Plan, why: String) -> Run {
        Run {
            seed: plan.seed,
            took_s: 0.0,
            ttl_s: plan.ttl.as_secs_f64(),
            faults: Vec::new(),
            served_after_s: None,
            starved: None,
            judgement: Judgement::default(),
            workers: BTreeMap::new(),
            handovers: None,
            kept: None,
            repeat: String::new(),
            failed: Some(why),
        }
    }

    /// Formats the run as one line.
    pub(super) fn line(&self) -> String {
        let seed = self.seed;
        if let Some(why) = &self.failed {
            return format!("seed {seed}: could not be run: {why}");
        }
        let judged = &self.judgement;
        let fired = self.faults.iter().filter(|fault| fault.fired).count();
        let served = self.served_after_s.map_or_else(
            || "some clients not served after the faults".to_owned(),
            |served| format!("all served after {served:.1} s"),
        );
        let verdict = match judged.violations {
            0 => "nothing broken".to_owned(),
            some => format!("{some} PROMISES BROKEN"),
        };
        let starved = self.starved.filter(|share| *share >= STARVED_FROM);
        let starved = starved.map_or_else(String::new, |share| {
            format!(
                " (nodes waited for a processor {:.0} % of the time)",
                share * 100.0
            )
        });
        let handovers = self.handovers.as_ref();
        let handovers = handovers.map_or_else(String::new, |it| format!("{it}, "));
        format!(
            "seed {seed}: {fired} of {} faults, {} grants, {} writes, {} stale ones refused, \
             {handovers}{served}: {verdict}{starved}",
            self.faults.len(),
            judged.grants,
            judged.writes,
            judged.stale_writes_refused,
        )
    }
}

impl Report {
    pub(super) fn new(network: Way, upstream: &'static str, plans: &[Plan]) -> Report {
        let kinds = plans.iter().flat_map(|plan| &plan.faults);
        Report {
            schema: SCHEMA,
            network,
            upstream,
            violations: 0,
            grants: 0,
            writes: 0,
            stale_writes_refused: 0,
            operations: 0,
            workers: BTreeMap::new(),
            fired: kinds.map(|fault| (fault.kind, 0)).collect(),
            never_fired: Vec::new(),
            runs: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, run: Run) {
        for fault in run.faults.iter().filter(|fault| fault.fired) {
            *self.fired.entry(fault.fault.kind).or_default() += 1;
        }
        let never = self.fired.iter().filter(|(_, times)| **times == 0);
        self.never_fired = never.map(|(kind, _)| *kind).collect();
        self.violations += run.judgement.violations;
        self.grants += run.judgement.grants;
        self.writes += run.judgement.writes;
        self.stale_writes_refused += run.judgement.stale_writes_refused;
        self.operations += run.judgement.operations;
        for (name, work) in &run.workers {
            self.workers.entry(name.clone()).or_default().add(*work);
        }
        // Parallel runs finish in any order.
        let place = self.runs.partition_point(|other| other.seed < run.seed);
        self.runs.insert(place, run);
    }

    /// Returns whether no run had a violation.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations == 0
    }

    /// Returns the number of runs that could not be executed.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.runs.iter().filter(|run| run.failed.is_some()).count()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let happened = self.fired.iter().filter(|(_, times)| **times > 0);
        let happened = happened.map(|(kind, times)| format!("{} {times}", kind.name()));
        let happened = happened.collect::<Vec<_>>().join(", ");
        let mut lines = vec![
            format!("\nfaults that happened: {happened}"),
            format!(
                "{} locks granted, {} writes, {} stale ones refused, {} operations checked for \
                 linearizability",
                self.grants, self.writes, self.stale_writes_refused, self.operations
            ),
        ];
        lines.extend(self.workers.iter().map(|(name, work)| {
            format!(
                "  {name}: {} locks granted, {} writes, {} stale ones refused",
                work.grants, work.writes, work.stale_writes_refused
            )
        }));
        if !self.never_fired.is_empty() {
            let never = self.never_fired.iter().map(|kind| {
                let outcomes = self.runs.iter().flat_map(|run| &run.faults);
                let mut why = outcomes.filter(|outcome| outcome.fault.kind == *kind);
                let why = why.next().map_or("", |outcome| outcome.what.as_str());
                format!("{} ({why})", kind.name())
            });
            let never = never.collect::<Vec<_>>().join(", ");
            lines.insert(1, format!("planned, and NEVER HAPPENED: {never}"));
        }
        lines.push(match self.violations {
            0 => "no promise was broken".to_owned(),
            some => format!("{some} PROMISES WERE BROKEN"),
        });
        f.write_str(&lines.join("\n"))
    }
}
