//! The results of `loadtest chaos --holders`, as text and JSON.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The share of time spent waiting for a processor above which a scene's line mentions it.
const STARVED_ABOVE: f64 = 0.1;

#[derive(Debug, Serialize)]
pub struct Report {
    pub(super) runs: Vec<Run>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) seed: u64,
    pub(super) took_s: f64,
    pub(super) scenes: Vec<Outcome>,
    /// The reason why the run could not be completed.
    pub(super) failed: Option<String>,
    /// The directory with the logs of a run that did not pass.
    pub(super) kept: Option<String>,
    /// The command that repeats the run.
    pub(super) repeat: String,
}

/// The result of one try of a scene.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) scene: String,
    pub(super) holders: usize,
    /// For each worker, the least time that a lease had left.
    pub(super) least_lease_ms: BTreeMap<String, u64>,
    /// The evidence for each fault that was in effect.
    pub(super) effects: Vec<String>,
    /// The faults that were not in effect.
    pub(super) missed: Vec<String>,
    pub(super) violations: Vec<String>,
    /// The share of the time in which the nodes waited for a processor.
    pub(super) starved: Option<f64>,
}

impl Report {
    /// Returns whether no run had a violation.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.runs.iter().all(|run| run.violations() == 0)
    }

    /// Returns the number of runs that could not be completed.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.runs.iter().filter(|run| run.failed.is_some()).count()
    }
}

impl Run {
    pub(super) fn violations(&self) -> usize {
        self.scenes.iter().map(|it| it.violations.len()).sum()
    }
}

impl Outcome {
    /// Records the number of things that a fault has affected. With none, the fault has missed.
    pub(super) fn count(&mut self, fault: &str, count: u64, things: &str) {
        let list = match count {
            0 => &mut self.missed,
            _ => &mut self.effects,
        };
        list.push(format!("{fault}: {count} {things}"));
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, failed) = (self.runs.len(), self.failed());
        let broken = self.runs.iter().filter(|it| it.violations() > 0).count();
        write!(
            f,
            "runs: {all}, with violations: {broken}, not completed: {failed}"
        )
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seed, took, violations) = (self.seed, self.took_s, self.violations());
        write!(f, "seed {seed}: {took:.0} s, {violations} violations")?;
        self.scenes
            .iter()
            .try_for_each(|it| write!(f, "\n  {it}"))?;
        if let Some(why) = &self.failed {
            write!(f, "\n  NOT COMPLETED: {why}")?;
        }
        if let Some(kept) = &self.kept {
            write!(f, "\n  logs: {kept}\n  again: {}", self.repeat)?;
        }
        Ok(())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} holders", self.scene, self.holders)?;
        for (index, (worker, left)) in self.least_lease_ms.iter().enumerate() {
            let lead = if index == 0 {
                "; least lease left:"
            } else {
                ","
            };
            write!(f, "{lead} {worker} {left} ms")?;
        }
        if let Some(share) = self.starved.filter(|it| *it > STARVED_ABOVE) {
            let percent = share * 100.0;
            write!(
                f,
                "; the nodes waited for a processor {percent:.0} % of the time"
            )?;
        }
        if !self.effects.is_empty() {
            write!(f, "\n    {}", self.effects.join("; "))?;
        }
        for fault in &self.missed {
            write!(f, "\n    NOT IN EFFECT: {fault}")?;
        }
        let mut violations = self.violations.iter();
        violations.try_for_each(|story| write!(f, "\n    BROKEN: {story}"))
    }
}
