//! The `loadtest` command: the demo, the measurements of a full build, and (hidden) the roles in
//! which it starts itself again.

#[cfg(feature = "full")]
mod measuring;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::demo::application::{self, ActorArgs};
use crate::demo::{self, DemoArgs, DemoError};
use crate::keeper::{self, Kept, Timeouts};
#[cfg(not(feature = "full"))]
use crate::launch::{
    Elsewhere as ChaosArgs, Elsewhere as CompareArgs, Elsewhere as OverheadArgs,
    Elsewhere as ReportArgs, Elsewhere as RunArgs, Elsewhere as ScaleArgs,
};
use crate::terminal::print_line;
use clap::{Parser, Subcommand};
use gateway::ServeError;
use lockd_servers::process;
#[cfg(feature = "full")]
use measuring::{ChaosArgs, CompareArgs, OverheadArgs, ReportArgs, RunArgs, ScaleArgs};
use tokio::signal::unix::{SignalKind, signal};

/// Exit code after Ctrl-C, as shells have it.
const INTERRUPTED: u8 = 130;

/// Drives lockd and its gateway, and proves safety while it does.
#[derive(Parser)]
#[command(
    version,
    bin_name = "loadtest",
    after_help = "Exit codes: 0 all promises were kept; 1 one was broken, or a threshold passed; \
    2 wrong usage; 3 it could not be run; 130 interrupted."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Shows the accident that a lock alone cannot prevent, and how the gateway prevents it.
    Demo(DemoArgs),
    #[command(flatten)]
    Measure(Box<Measurement>),
    /// A node of a cell.
    #[command(name = "__node", hide = true)]
    Node {
        /// Its `node.toml`.
        #[arg(long)]
        config: PathBuf,
    },
    /// A gateway.
    #[command(name = "__gateway", hide = true)]
    Gateway {
        /// Its `gateway.toml`.
        #[arg(long)]
        config: PathBuf,
    },
    /// Keeps private servers of another project.
    #[command(name = "__keep", hide = true)]
    Keep {
        /// Which.
        what: Kept,
        /// For how many clients.
        #[arg(long)]
        clients: u64,
        /// How long nodes of a cluster wait for each other.
        #[arg(long, value_enum)]
        timeouts: Timeouts,
    },
    /// A client of the demo.
    #[command(name = "__actor", hide = true)]
    Actor(ActorArgs),
    /// A client of a measurement.
    #[cfg(feature = "full")]
    #[command(flatten)]
    Measured(measuring::Role),
}

/// What a full build does. Any other build knows it by name, and hands it over.
#[derive(Subcommand)]
enum Measurement {
    /// Puts a workload on a cell, judges every answer, and reports what it cost.
    Run(RunArgs),
    /// Puts the same work on lockd and on what people use for locks, and reports what each cost.
    Compare(CompareArgs),
    /// Measures what the gateway costs in front of a database, with pgbench, sysbench and
    /// redis-benchmark, beside the server alone and PgBouncer.
    Overhead(OverheadArgs),
    /// Puts real processes under faults of every kind, and judges what their clients saw.
    Chaos(ChaosArgs),
    /// Shows results, holds two against each other, and fails if a figure has become worse.
    Report(ReportArgs),
    /// Fills a cell with very many sessions and locks, measures what they cost, kills its leader,
    /// and counts what was lost.
    Scale(ScaleArgs),
    /// Simulates the whole system from seeds, with faults, and checks every promise at every step.
    #[cfg(feature = "sim")]
    Sim(lockd_sim::command::SimArgs),
}

/// Runs the command with the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    #[cfg(feature = "full")]
    if crate::chaos::joining::is_lockd() {
        process::die_with_parent();
        return lockd::cli::main();
    }
    #[cfg(not(feature = "full"))]
    if crate::launch::names_measurement(&std::env::args_os().skip(1).collect::<Vec<_>>()) {
        return crate::launch::main();
    }
    let command = Arguments::parse().command;
    let result = match command {
        Command::Node { config } => Ok(serve_node(&config)),
        Command::Gateway { config } => {
            begin_to_serve();
            let config = gateway::config::Config::load(&config).map_err(ServeError::from);
            let served = config.and_then(|config| gateway::serve(&config));
            let served = served.map(|()| ExitCode::SUCCESS);
            served.map_err(|error| error.to_string())
        }
        Command::Actor(arguments) => {
            process::die_with_parent();
            in_runtime(application::run(&arguments)).map(|()| ExitCode::SUCCESS)
        }
        Command::Keep {
            what,
            clients,
            timeouts,
        } => in_runtime(keeper::keep(what, clients, timeouts)).map(|()| ExitCode::SUCCESS),
        Command::Demo(arguments) => in_runtime(show_demo(&arguments)),
        #[cfg(feature = "full")]
        Command::Measured(role) => measuring::play(role),
        #[cfg(feature = "full")]
        Command::Measure(measurement) => measuring::run(*measurement),
        #[cfg(not(feature = "full"))]
        Command::Measure(_) => Ok(crate::launch::main()),
    };
    result.unwrap_or_else(|error| {
        eprintln!("loadtest: {error}");
        ExitCode::from(3)
    })
}

/// Runs a node until it is told to stop, or its parent ends. Its exit code is that of
/// `lockd serve`.
fn serve_node(config: &Path) -> ExitCode {
    begin_to_serve();
    match lockd::server::serve(config, |_| ()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("loadtest: {error}");
            ExitCode::from(lockd::cli::exit_code(&error))
        }
    }
}

/// What every server does first: it ends with its parent, and logs to standard error, a file.
fn begin_to_serve() {
    process::lifeline();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()),
        )
        .init();
}

async fn show_demo(arguments: &DemoArgs) -> Result<ExitCode, String> {
    let outcome = match demo::run(arguments, &this_program()?, interrupted()?).await {
        Ok(outcome) => outcome,
        Err(DemoError::Interrupted) => return Ok(ExitCode::from(INTERRUPTED)),
        Err(error) => return Err(error.to_string()),
    };
    if arguments.json {
        let json = serde_json::to_string_pretty(&outcome).map_err(|error| error.to_string())?;
        print_line(&json);
    } else {
        print_line(&format!("\n{}", outcome.verdict()));
    }
    Ok(exit_code(outcome.passed))
}

fn exit_code(passed: bool) -> ExitCode {
    ExitCode::from(u8::from(!passed))
}

fn this_program() -> Result<PathBuf, String> {
    std::env::current_exe().map_err(|error| format!("cannot tell where this program is: {error}"))
}

/// Runs on this thread alone: it is the parent of all processes, and must live as long as they.
fn in_runtime<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start: {error}"))?
        .block_on(work)
}

/// Ends at Ctrl-C, SIGTERM or the end of the terminal, also at one that came before it is waited
/// for.
fn interrupted() -> Result<impl Future<Output = ()>, String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_of_the_documents_is_understood() {
        let documents = [
            include_str!("../../README.md"),
            include_str!("../README.md"),
            include_str!("../../docs/limits.md"),
            include_str!("../../docs/performance.md"),
            include_str!("../../docs/testing.md"),
        ];
        let lines = documents.iter().flat_map(|document| document.lines());
        let commands = lines.filter_map(|line| {
            line.strip_prefix("cargo run --release -p loadtest -- ")
                .or_else(|| line.strip_prefix("loadtest "))
        });
        let commands: Vec<&str> = commands
            .map(|line| line.split(" #").next().unwrap_or(line))
            .collect();
        assert!(commands.len() >= 15, "{commands:?}");
        for words in commands {
            let words = std::iter::once("loadtest").chain(words.split_whitespace());
            let parsed = Arguments::try_parse_from(words.clone());
            let error = parsed.err().map(|error| error.to_string());
            assert_eq!(error, None, "{:?}", words.collect::<Vec<_>>());
        }
    }

    #[test]
    fn every_measurement_is_known_by_name_where_it_is_not_built() {
        use clap::CommandFactory as _;
        let command = Arguments::command();
        let shown = command.get_subcommands().filter(|one| !one.is_hide_set());
        for name in shown.map(clap::Command::get_name) {
            let known = crate::launch::names_measurement(&[name.into()]);
            // The simulator is a feature of its own.
            assert_eq!(known, !["demo", "sim"].contains(&name), "{name}");
        }
    }

    #[test]
    fn the_flags_are_consistent() {
        use clap::CommandFactory as _;
        Arguments::command().debug_assert();
    }
}
