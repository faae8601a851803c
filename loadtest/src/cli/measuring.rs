//! The measuring commands, and the hidden subcommands for their child processes.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use lockd_harness::program::{INTERRUPTED, exit_code, in_runtime, interrupted, this_program};
use lockd_harness::terminal::print_line;
use lockd_testbed::process;
use serde::Serialize;
use tokio::task::LocalSet;

use super::{ChaosArgs, CompareArgs, Measurement, OverheadArgs, ReportArgs, RunArgs, ScaleArgs};
use crate::chaos::availability;
use crate::chaos::failover::database::Database;
use crate::chaos::worker::{self, WorkerArgs};
use crate::compare::accident::holder::{self, HolderArgs};
use crate::compare::takeover::{self, WaiterArgs};
use crate::compare::{accident, failover};
use crate::output::{self, WriteError};
use crate::report::results::Results;
use crate::run::interrupt::Interrupt;
use crate::run::scene::holders::{self, HoldersArgs};
use crate::run::{Finished, RunError};
use crate::trips::{self, TripsArgs};
use crate::{chaos, compare, overhead, report, run, scale};

/// Exit code for an unusable result file; the same as for a usage error.
const UNUSABLE: u8 = 2;

/// Signals within this time count as one, because `timeout` signals a process and then its group.
const SAME_INTERRUPT_WITHIN: Duration = Duration::from_secs(1);

/// The hidden subcommands, each of which runs a child process of a measurement.
#[derive(Subcommand)]
pub(super) enum Role {
    /// Runs sessions that hold locks and then all die at once.
    #[command(name = "__holders", hide = true)]
    Holders(HoldersArgs),
    /// Runs a client of a chaos run.
    #[command(name = "__worker", hide = true)]
    Worker(WorkerArgs),
    /// Runs a user-supplied program as a client of `chaos` or `trips`.
    #[command(name = "__external", hide = true)]
    External { command: String, flags: Vec<String> },
    /// Runs a lock holder that suffers an injected fault between its read and its write.
    #[command(name = "__holder", hide = true)]
    Holder(HolderArgs),
    /// Runs a client that waits for a lock, and then holds it until it is killed.
    #[command(name = "__waiter", hide = true)]
    Waiter(WaiterArgs),
    /// A holder of locks that is paused while its database fails over.
    #[command(name = "__paused", hide = true)]
    Paused,
    /// Runs holders that reach the cell through a TCP balancer.
    #[command(name = "__balanced", hide = true)]
    Balanced,
    /// Runs the Rust holders of one machine of `chaos --holders`.
    #[command(name = "__hold", hide = true)]
    Hold,
    /// Runs and supervises a database's primary and its replica.
    #[command(name = "__pair", hide = true)]
    Pair { database: Database },
}

/// Runs a hidden subcommand until the parent ends it.
pub(super) fn play(role: Role) -> Result<ExitCode, String> {
    // The process that runs the database servers must outlive its parent, so that it can stop them.
    if !matches!(role, Role::Pair { .. }) {
        process::die_with_parent();
    }
    match role {
        Role::Holders(arguments) => in_runtime(holders::run(&arguments)),
        Role::Worker(arguments) => in_runtime(worker::run(&arguments)),
        Role::External { command, flags } => Err(worker::become_external(&command, &flags)),
        Role::Holder(arguments) => in_runtime(holder::run(&arguments)),
        Role::Waiter(arguments) => in_runtime(takeover::wait(&arguments)),
        Role::Paused => in_runtime(chaos::failover::holder::run()),
        Role::Balanced => in_runtime(chaos::balanced::run()),
        Role::Hold => in_runtime(chaos::holders::worker::run()),
        Role::Pair { database } => chaos::failover::keeper::keep(database),
    }
    .map(|()| ExitCode::SUCCESS)
}

pub(super) fn run(measurement: Measurement) -> Result<ExitCode, String> {
    match measurement {
        Measurement::Run(arguments) => in_runtime(put_load(&arguments)),
        Measurement::Compare(arguments) => in_runtime(compare_all(&arguments)),
        Measurement::Overhead(arguments) => in_runtime(measure_overhead(&arguments)),
        Measurement::Chaos(arguments) if !arguments.failover.databases.is_empty() => {
            in_runtime(fail_over(&arguments))
        }
        Measurement::Chaos(arguments) if !arguments.availability.databases.is_empty() => {
            check_availability(&arguments)
        }
        Measurement::Chaos(arguments) if arguments.holders.scenes.is_some() => {
            check_holders(&arguments)
        }
        Measurement::Chaos(arguments) => have_chaos(&arguments),
        Measurement::Trips(arguments) => in_runtime(count_trips(&arguments)),
        Measurement::Report(arguments) => Ok(report_on(&arguments)),
        Measurement::Scale(arguments) => in_runtime(fill_cell(&arguments)),
        #[cfg(feature = "sim")]
        Measurement::Sim(arguments) => lockd_sim::command::execute(&arguments).map(exit_code),
    }
}

/// Runs a command's work, writes its result, and derives the exit code. An interrupt drops the
/// work, which ends every process that it has started.
async fn conclude<R: Display + Serialize, E: Display>(
    work: impl Future<Output = Result<R, E>>,
    json: Option<&Path>,
    conclusion: impl FnOnce(R) -> Result<ExitCode, String>,
) -> Result<ExitCode, String> {
    let result = tokio::select! {
        result = work => result.map_err(|error| error.to_string())?,
        () = interrupted()? => return Ok(ExitCode::from(INTERRUPTED)),
    };
    output::write_report(&result, json).map_err(|error| error.to_string())?;
    conclusion(result)
}

/// Runs a workload. The first interrupt ends it with a report, and a second one at once.
async fn put_load(arguments: &RunArgs) -> Result<ExitCode, String> {
    let (program, interrupt) = (this_program()?, Interrupt::default());
    let first = interrupted()?;
    let second = async {
        first.await;
        interrupt.raise();
        tokio::time::sleep(SAME_INTERRUPT_WITHIN).await;
        interrupted()?.await;
        Ok(ExitCode::from(INTERRUPTED))
    };
    let Finished { report, late_error } = tokio::select! {
        code = second => return code,
        result = Box::pin(run::run(arguments, &program, &interrupt)) => match result {
            Ok(finished) => finished,
            Err(error @ RunError::Interrupted) => {
                eprintln!("loadtest: {error}");
                return Ok(ExitCode::from(INTERRUPTED));
            }
            Err(error) => return Err(error.to_string()),
        },
    };
    let failed = |error: WriteError| error.to_string();
    if let Some(error) = &late_error {
        eprintln!("loadtest: {error}");
    }
    output::write_report(&report, arguments.json.as_deref()).map_err(failed)?;
    run::write_interval_log(&report, arguments.hdr.as_deref()).map_err(failed)?;
    let passed = report.passed();
    let stopped_by = report.search.as_ref().and_then(|it| it.stopped_by.clone());
    arguments.files.write(&report.into()).map_err(failed)?;
    match stopped_by {
        _ if !passed => Ok(exit_code(false)),
        _ if late_error.is_some() => Err("the run could not clean up; see above".to_owned()),
        _ if interrupt.is_raised() => Ok(ExitCode::from(INTERRUPTED)),
        Some(error) => Err(error),
        None => Ok(ExitCode::SUCCESS),
    }
}

fn report_on(arguments: &ReportArgs) -> ExitCode {
    match report::report(arguments) {
        Ok(passed) => exit_code(passed),
        Err(error) => {
            eprintln!("loadtest: {error}");
            ExitCode::from(UNUSABLE)
        }
    }
}

async fn compare_all(arguments: &CompareArgs) -> Result<ExitCode, String> {
    arguments.check().map_err(|error| error.to_string())?;
    let (program, json) = (this_program()?, arguments.json.as_deref());
    let verdict = |passed, is_complete| match (passed, is_complete) {
        (true, false) => {
            Err("a measurement or its cleanup failed: the report has the reason".to_owned())
        }
        _ => Ok(exit_code(passed)),
    };
    if arguments.accident {
        let work = accident::compare(arguments, &program);
        return conclude(work, json, |it| verdict(it.passed(), it.is_complete())).await;
    }
    if arguments.failover {
        let work = failover::compare(arguments, &program);
        return conclude(work, json, |it| verdict(it.passed(), it.is_complete())).await;
    }
    if arguments.takeover {
        let work = Box::pin(takeover::compare(arguments, &program));
        return conclude(work, json, |it| verdict(it.passed(), it.is_complete())).await;
    }
    let work = Box::pin(compare::compare(arguments, &program));
    conclude(work, json, |it| {
        let written = arguments.files.write(&Results::from(&it));
        written.map_err(|error| error.to_string())?;
        verdict(it.passed(), it.is_complete())
    })
    .await
}

async fn measure_overhead(arguments: &OverheadArgs) -> Result<ExitCode, String> {
    let program = this_program()?;
    let work = Box::pin(overhead::measure(arguments, &program));
    conclude(work, arguments.json.as_deref(), |overhead| {
        match overhead.missing.is_empty() {
            true => Ok(ExitCode::SUCCESS),
            false => Err("a database was not measured: the report has the reason".to_owned()),
        }
    })
    .await
}

async fn count_trips(arguments: &TripsArgs) -> Result<ExitCode, String> {
    let (program, all) = (this_program()?, LocalSet::new());
    let work = Box::pin(all.run_until(trips::measure(arguments, &program)));
    conclude(work, arguments.json.as_deref(), |_| Ok(ExitCode::SUCCESS)).await
}

fn have_chaos(arguments: &ChaosArgs) -> Result<ExitCode, String> {
    if arguments.plan {
        let plans = arguments.plans()?;
        plans.iter().for_each(|plan| print_line(&plan.to_string()));
        return Ok(ExitCode::SUCCESS);
    }
    // Look up the executable's path first: after this process has left its mount namespace, the
    // kernel may report a truncated path.
    let program = this_program()?;
    // Entering namespaces requires a single thread, so do it before the runtime starts.
    let way = chaos::enter(arguments)?;
    in_runtime(async {
        let all = LocalSet::new();
        let work = Box::pin(all.run_until(chaos::run(arguments, way, &program)));
        conclude(work, arguments.json.as_deref(), |report| {
            chaos_verdict(report.passed(), report.failed())
        })
        .await
    })
}

fn check_availability(arguments: &ChaosArgs) -> Result<ExitCode, String> {
    if arguments.plan {
        print_line(&availability::describe(arguments).join("\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let (program, all) = (this_program()?, LocalSet::new());
    if arguments.job {
        // Entering namespaces requires a single thread, so do it before the runtime starts.
        availability::isolation::enter()?;
        return in_runtime(async move {
            let work = Box::pin(all.run_until(availability::run_job(arguments, &program)));
            tokio::select! {
                result = work => result.map(|()| ExitCode::SUCCESS),
                () = interrupted()? => Ok(ExitCode::from(INTERRUPTED)),
            }
        });
    }
    in_runtime(async move {
        let work = Box::pin(all.run_until(availability::run(arguments, &program)));
        conclude(work, arguments.json.as_deref(), |report| {
            chaos_verdict(report.passed(), report.failed())
        })
        .await
    })
}

fn check_holders(arguments: &ChaosArgs) -> Result<ExitCode, String> {
    if arguments.plan {
        print_line(&chaos::holders::describe(arguments).join("\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let (program, all) = (this_program()?, LocalSet::new());
    if arguments.job {
        // Entering namespaces requires a single thread, so do it before the runtime starts.
        chaos::holders::enter()?;
    }
    in_runtime(async move {
        let work = Box::pin(all.run_until(chaos::holders::run(arguments, &program)));
        conclude(work, arguments.json.as_deref(), |report| {
            chaos_verdict(report.passed(), report.failed())
        })
        .await
    })
}

/// Derives the exit code of chaos runs, of which `failed` could not be completed.
fn chaos_verdict(passed: bool, failed: usize) -> Result<ExitCode, String> {
    match passed && failed > 0 {
        true => Err(format!(
            "{failed} runs could not be completed: the report has the reasons"
        )),
        false => Ok(exit_code(passed)),
    }
}

async fn fail_over(arguments: &ChaosArgs) -> Result<ExitCode, String> {
    let (program, all) = (this_program()?, LocalSet::new());
    let work = Box::pin(all.run_until(chaos::failover::run(arguments, &program)));
    conclude(work, arguments.json.as_deref(), |report| {
        Ok(exit_code(report.passed()))
    })
    .await
}

async fn fill_cell(arguments: &ScaleArgs) -> Result<ExitCode, String> {
    let program = this_program()?;
    let work = scale::run(arguments, &program);
    conclude(work, arguments.json.as_deref(), |report| {
        Ok(exit_code(report.passed()))
    })
    .await
}
