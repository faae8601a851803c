//! The results of `loadtest chaos --failover`, as text and JSON.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum as _;
use lockd_harness::names::Named as _;
use serde::Serialize;

use super::database::Database;
use super::judge::{Fault, History, Judge, Judgement, Outage};
use crate::chaos::handovers::Tally;

/// The version of the JSON report's schema. It changes when a field is removed or changes its
/// meaning.
const SCHEMA: u32 = 1;

/// The target for the time from a promotion to the first fenced write. Missing it is reported, and
/// is no violation, because the time depends on the machine.
const TARGET: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    schema: u32,
    runs: Vec<Run>,
}

/// The results of all failovers of one database.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Run {
    database: Database,
    /// Total run time, including startup.
    took_s: f64,
    /// The outage times for each kind of failover.
    faults: Vec<Times>,
    /// The counts of writes and violations, which are absent if the run ended early.
    #[serde(flatten)]
    pub(super) judgement: Option<Judgement>,
    /// The results of the handovers, in a run without guard rules.
    pub(super) handovers: Option<Tally>,
    /// The reason why the run ended early.
    failed: Option<String>,
    /// The directory with the history and all logs, which is kept unless the run passed.
    pub(super) kept: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
struct Times {
    fault: Fault,
    count: usize,
    /// The longest time without an acknowledged write around a failover.
    without_write_s: Spread,
    /// The time from the promotion to the first acknowledged write on the new primary.
    after_promotion_s: Spread,
    /// The number of failovers in which the first write after the promotion took longer than the
    /// target.
    over_target: usize,
}

#[derive(Clone, Debug, Serialize)]
struct Spread {
    median: f64,
    worst: f64,
    /// The measured time of each failover, in the order in which they happened.
    all: Vec<f64>,
}

impl Report {
    pub(super) fn new(runs: Vec<Run>) -> Report {
        Report {
            schema: SCHEMA,
            runs,
        }
    }

    /// Returns whether every run was completed without a violation.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.runs.iter().all(Run::passed)
    }
}

impl Run {
    pub(super) fn new(
        database: Database,
        history: &History,
        took: Duration,
        failed: Option<String>,
    ) -> Run {
        let judge = Judge::new(history);
        let times = |fault: &Fault| {
            let judge = judge.as_ref()?;
            let failovers = history.failovers.iter().filter(|it| it.fault == *fault);
            let outages: Vec<_> = failovers.filter_map(|it| judge.outage(it)).collect();
            let is_slow = |outage: &&Outage| outage.after_promotion > TARGET;
            Some(Times {
                fault: *fault,
                count: outages.len(),
                without_write_s: Spread::of(outages.iter().map(|it| it.without_write))?,
                after_promotion_s: Spread::of(outages.iter().map(|it| it.after_promotion))?,
                over_target: outages.iter().filter(is_slow).count(),
            })
        };
        Run {
            database,
            took_s: took.as_secs_f64(),
            faults: Fault::value_variants().iter().filter_map(times).collect(),
            judgement: judge.as_ref().map(Judge::judgement),
            failed,
            handovers: None,
            kept: None,
        }
    }

    pub(super) fn passed(&self) -> bool {
        self.judgement.as_ref().is_some_and(|it| it.violations == 0)
    }
}

impl Spread {
    /// Summarizes the durations, or returns `None` if there are none. The median of an even number
    /// is the upper middle one.
    fn of(times: impl Iterator<Item = Duration>) -> Option<Spread> {
        let all: Vec<f64> = times.map(|time| time.as_secs_f64()).collect();
        let mut sorted = all.clone();
        sorted.sort_by(f64::total_cmp);
        Some(Spread {
            median: *sorted.get(sorted.len() / 2)?,
            worst: *sorted.last()?,
            all,
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.runs.iter().try_for_each(|run| write!(f, "\n{run}"))?;
        f.write_str(match self.passed() {
            true => "\nno promise was broken",
            false => "\nPROMISES WERE BROKEN, or a run ended early",
        })
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, {:.0} s", self.database.name(), self.took_s)?;
        for times in &self.faults {
            writeln!(f, "  {} x {}", times.count, times.fault.name())?;
            writeln!(f, "    without a fenced write:   {}", times.without_write_s)?;
            let (time, over) = (&times.after_promotion_s, times.over_target);
            let target = TARGET.as_secs();
            writeln!(
                f,
                "    promotion to first write: {time}; {over} over the target of {target} s"
            )?;
        }
        if let Some(handovers) = &self.handovers {
            writeln!(f, "  {handovers}")?;
        }
        if let Some(judged) = &self.judgement {
            write!(f, "{judged}")?;
        }
        if let Some(reason) = &self.failed {
            writeln!(f, "  ENDED EARLY: {reason}")?;
        }
        match &self.kept {
            Some(kept) => writeln!(f, "  history and logs: {kept}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (writes, lost) = (self.writes, self.writes_lost);
        writeln!(
            f,
            "  {writes} writes survived; the database lost {lost} acknowledged ones in its \
             failovers"
        )?;
        let (refused, refused_after_loss) = (
            self.stale_writes_refused,
            self.stale_writes_refused_after_loss,
        );
        for (fate, all, after_loss) in [
            ("were refused", refused, refused_after_loss),
            (
                "took effect",
                self.stale_writes,
                self.stale_writes_after_loss,
            ),
        ] {
            writeln!(
                f,
                "  {all} stale writes {fate}, {after_loss} of them after the newer ones were lost"
            )?;
        }
        if let some @ 1.. = self.stale_writes_with_two_primaries {
            writeln!(
                f,
                "  {some} writes were out of order between two primaries, which is not promised \
                 and so is no violation"
            )?;
        }
        let mut stories = self.stories.iter();
        stories.try_for_each(|story| writeln!(f, "  BROKEN: {story}"))
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "median {:.2} s, worst {:.2} s", self.median, self.worst)
    }
}
