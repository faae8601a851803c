//! `loadtest report`: prints a result or compares two, and fails if a metric has regressed by more
//! than its threshold.

pub mod chart;
pub mod csv;
pub mod difference;
mod files;
pub mod page;
pub mod plots;
pub mod results;
mod search;
pub mod threshold;

use std::path::PathBuf;

use lockd_harness::terminal::print_line;

use crate::output::{Files, WriteError};
use crate::run::report::Report;
use difference::{CannotCompare, Difference, Overview, Passed};
use results::{ReadError, Results};
use threshold::Threshold;

/// Options of `loadtest report`.
#[derive(Clone, Debug, clap::Args)]
pub struct ReportArgs {
    /// A result, as `--json` of `run` or `compare` wrote it.
    #[arg(value_name = "A.json")]
    pub first: PathBuf,
    /// A later result, to compare with the first.
    #[arg(value_name = "B.json")]
    pub second: Option<PathBuf>,
    /// Exit with 1 if a median changes by more than this from the first result to the second:
    /// `p99+10%`, `cycles-5%`. Metrics: cycles, p50, p99, p99.9, max (of the latency of grants),
    /// cpu (for each cycle), memory (of the servers). Can be repeated.
    #[arg(long, value_name = "METRIC±N%", requires = "second")]
    pub fail_if: Vec<Threshold>,
    /// The flags that select output files.
    #[command(flatten)]
    pub files: Files,
}

/// An error that prevents a report.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// A file could not be read as a result.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The two results are not comparable.
    #[error(transparent)]
    CannotCompare(#[from] CannotCompare),
    /// A file could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Prints the report. Returns true if no threshold was exceeded and the latest result's run passed.
///
/// # Errors
/// [`ReportError`].
pub fn report(arguments: &ReportArgs) -> Result<bool, ReportError> {
    let first = Results::read(&arguments.first)?;
    let Some(second) = &arguments.second else {
        arguments.files.write(&first)?;
        print_line(&Overview(&first).to_string());
        return Ok(has_passed(&first));
    };
    let second = Results::read(second)?;
    let difference = Difference::new(&first, &second)?;
    let passed = difference.passed(&arguments.fail_if)?;
    print_line(&difference.to_string());
    print_verdict(&arguments.fail_if, &passed);
    let kept = has_passed(&second);
    arguments.files.write(&both(first, second))?;
    Ok(kept && passed.is_empty())
}

fn print_verdict(thresholds: &[Threshold], passed: &[Passed]) {
    for passed in passed {
        print_line(&format!("FAILED: {passed}"));
    }
    if passed.is_empty() && !thresholds.is_empty() {
        print_line("No threshold was exceeded.");
    }
}

fn has_passed(results: &Results) -> bool {
    let violations = results.violations();
    if violations > 0 {
        print_line(&format!(
            "FAILED: {violations} broken promises are in the result: the service violated its \
             guarantees during that run"
        ));
    }
    for measured in &results.measured {
        let failed = measured.rounds.iter().filter(|round| !round.passed());
        for failure in failed.filter_map(Report::failure) {
            print_line(&format!("FAILED: {}: {failure}", measured.key));
        }
    }
    results.rounds().all(Report::passed)
}

/// Merges two results, to show them side by side.
fn both(first: Results, second: Results) -> Results {
    let mut results = Results::default();
    for (name, part) in [("first", first), ("second", second)] {
        let named = part.measured.into_iter().map(|mut measured| {
            measured.key.driver = format!("{} ({name})", measured.key.driver);
            measured
        });
        results.measured.extend(named);
        results.missing.extend(part.missing);
    }
    results
}
