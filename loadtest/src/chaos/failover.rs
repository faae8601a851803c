//! `loadtest chaos --failover`: switches and kills a database's primary under load, with holders
//! that are paused past their lease, and checks the surviving history for stale writes.
//!
//! - `keeper`: the process that runs the two servers and changes their roles.
//! - `database`: the schema and the gateways' configuration.
//! - `writer`: appends tokens to the guarded log; `load`: the clients that do so all the time.
//! - `holder`: the client process that is paused.
//! - `director`: sets everything up, and stages each failover.
//! - `judge`: compares the log with the clients' records. Pure.
//! - `report`: the results.

pub mod database;
mod director;
pub mod holder;
mod judge;
pub mod keeper;
mod load;
pub mod report;
mod writer;

use std::fmt::Display;
use std::path::Path;
use std::time::Instant;

use lockd_harness::names::Named as _;

use super::{ChaosArgs, handovers};
use database::Database;
use director::Director;
use judge::{Fault, History};
use report::{Report, Run};

/// The repeating order of failovers, in which each of the two servers is both switched over and
/// killed.
const FAULTS: [Fault; 4] = [
    Fault::Switchover,
    Fault::Kill,
    Fault::Kill,
    Fault::Switchover,
];

/// Options of `loadtest chaos --failover`.
#[derive(Clone, Debug, clap::Args)]
pub struct FailoverArgs {
    /// Test failovers of these databases (comma-separated) instead of the other faults
    #[arg(
        long = "failover",
        value_name = "DATABASES",
        value_enum,
        value_delimiter = ',',
        conflicts_with_all = [
            "seed", "runs", "smoke", "full", "duration", "faults", "network", "upstream", "plan",
            "break_locks", "jobs", "workers",
        ]
    )]
    pub databases: Vec<Database>,
    /// With --failover: this many switchovers, and as many killed primaries
    #[arg(
        long,
        default_value_t = 2,
        requires = "databases",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    pub times: u16,
    /// With --failover: write without a guard and without tickets. The run must then find stale
    /// writes, and fail
    #[arg(long, requires = "databases")]
    pub unguarded: bool,
}

/// Fails each database over in turn. `program` is this executable, which is also started for every
/// child process. Needs a `LocalSet`.
///
/// # Errors
/// If a database or its gateways cannot be set up, or a file cannot be written.
pub async fn run(arguments: &ChaosArgs, program: &Path) -> Result<Report, String> {
    let databases = &arguments.failover.databases;
    let has_redis = databases.iter().any(|it| it.is_redis());
    arguments.fence.require_sql(!has_redis)?;
    let mut runs = Vec::new();
    for database in databases {
        let run = Box::pin(run_one(arguments, *database, program)).await;
        runs.push(run.map_err(|error| format!("{}: {error}", database.name()))?);
    }
    Ok(Report::new(runs))
}

async fn run_one(arguments: &ChaosArgs, database: Database, program: &Path) -> Result<Run, String> {
    let begun = Instant::now();
    let directory = tempfile::Builder::new().prefix("lockd-chaos-").tempdir();
    let directory = directory
        .map_err(|error| format!("cannot create a temporary directory: {error}; check TMPDIR"))?;
    let (is_guarded, fence) = (!arguments.failover.unguarded, arguments.fence);
    let starting = Director::start(database, is_guarded, fence, program, directory.path());
    let mut director = Box::pin(starting).await?;
    let handovers = fence.no_rules.then(|| director.start_handovers());
    let count = 2 * usize::from(arguments.failover.times);
    let (mut history, mut failed) = (History::default(), None);
    for (fault, number) in FAULTS.into_iter().cycle().zip(1..=count) {
        let title = format!("{} {number}/{count}, {}", database.name(), fault.name());
        match Box::pin(director.fail_over(fault)).await {
            Ok(failover) => {
                let seconds = failover.took().as_secs_f64();
                arguments.says_so(&format!("{title}: rejoined after {seconds:.1} s"));
                history.failovers.push(failover);
            }
            Err(error) => {
                failed = Some(format!("{title}: {error}"));
                break;
            }
        }
    }
    history.attempts = director.stop_load().await;
    // After an incomplete failover it is unknown which server has the surviving history.
    if failed.is_none() {
        match director.read_log().await {
            Ok(log) => history.log = Some(log),
            Err(error) => {
                failed = Some(format!(
                    "cannot read the guarded log from the primary: {error}"
                ))
            }
        }
    }
    let mut run = Run::new(database, &history, begun.elapsed(), failed);
    if let Some(judgement) = &mut run.judgement {
        run.handovers = handovers::finish(handovers, |it| judgement.add_violation(it)).await;
    }
    drop(director);
    if !run.passed() {
        let json = serde_json::to_string(&history).map_err(text)?;
        std::fs::write(directory.path().join("history.json"), json).map_err(text)?;
        run.kept = Some(directory.keep().display().to_string());
    }
    Ok(run)
}

fn text(error: impl Display) -> String {
    error.to_string()
}
