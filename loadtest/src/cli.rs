//! The `loadtest` command: the demo, the measurements, and hidden subcommands for child processes.

mod measuring;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use gateway::kinds::KINDS;
use lockd_demo::command::{self, Role};
use lockd_testbed::process;

use crate::chaos::ChaosArgs;
use crate::compare::CompareArgs;
use crate::demo::{Connection, DemoArgs};
use crate::overhead::OverheadArgs;
use crate::report::ReportArgs;
use crate::run::{EXAMPLES, RunArgs};
use crate::scale::ScaleArgs;
use crate::trips::TripsArgs;
use crate::upstream::Upstream;

/// Puts load on lockd and its gateway, and checks their answers for safety violations.
#[derive(Parser)]
#[command(
    version,
    bin_name = "loadtest",
    before_help = EXAMPLES,
    after_help = "The manual is loadtest/README.md in the repository. The package lockd installs \
         it below /usr/share/doc/lockd.\n\n\
         Exit codes: 0 all checks passed; 1 a guarantee was violated, or a \
         threshold exceeded; 2 wrong usage; 3 the command could not run; 130 \
         interrupted."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Shows the stale write that a lock alone cannot prevent, and how the gateway prevents it.
    Demo(DemoArgs),
    #[command(flatten)]
    Measure(Box<Measurement>),
    #[command(flatten)]
    Shared(Role),
    #[command(flatten)]
    Measured(measuring::Role),
}

#[derive(Subcommand)]
enum Measurement {
    /// Runs a workload on a cell, checks every answer for safety, and reports the performance.
    #[command(before_help = EXAMPLES)]
    Run(RunArgs),
    /// Runs the same workload on lockd and on other common lock services, and reports the
    /// performance of each.
    Compare(CompareArgs),
    /// Measures what the gateway costs in front of a database, with pgbench, sysbench and
    /// redis-benchmark, beside the server alone and PgBouncer.
    Overhead(OverheadArgs),
    /// Counts the round trips and syncs of a fenced transaction, and measures its rate over links
    /// with a delay.
    Trips(TripsArgs),
    /// Runs real processes under faults of every kind, and checks their clients' histories.
    Chaos(ChaosArgs),
    /// Prints results or compares two of them, and fails if a metric has become worse.
    Report(ReportArgs),
    /// Fills a cell with very many sessions and locks, measures what they cost, kills its leader,
    /// and counts what was lost.
    Scale(ScaleArgs),
    /// Simulates the whole system from seeds, with faults, and checks every promise at every step.
    #[cfg(feature = "sim")]
    Sim(lockd_sim::command::SimArgs),
}

/// Runs the command with the arguments of this process.
pub fn main() -> ExitCode {
    if crate::chaos::operator::is_lockd() {
        // The keeper of `lockd lock` is a hidden subcommand, and has to outlive its parent.
        let subcommand = std::env::args_os().nth(1).unwrap_or_default();
        if !subcommand.as_encoded_bytes().starts_with(b"__") {
            process::die_with_parent();
        }
        return lockd::cli::main();
    }
    let result = match Arguments::parse().command {
        Command::Demo(DemoArgs { upstream, json }) => {
            command::show_demo::<Upstream>(&upstream, json)
        }
        Command::Shared(role) => role.play::<Connection>(KINDS, lockd::cli::exit_code),
        Command::Measured(role) => measuring::play(role),
        Command::Measure(measurement) => measuring::run(*measurement),
    };
    result.unwrap_or_else(|error| lockd_harness::program::fail("loadtest", &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_of_the_documents_is_understood() {
        let documents = [
            include_str!("../../README.md"),
            include_str!("../README.md"),
            include_str!("../../docs/reference/limits.md"),
            include_str!("../../docs/reference/performance.md"),
            include_str!("../../TESTING.md"),
        ];
        let lines = documents.iter().flat_map(|document| document.lines());
        let commands = lines.filter_map(|line| {
            line.strip_prefix("cargo run --release -p loadtest -- ")
                .or_else(|| line.strip_prefix("$ cargo run -p loadtest -- "))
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
    fn the_help_begins_with_examples_that_are_understood() {
        for words in [&["loadtest", "--help"][..], &["loadtest", "run", "--help"]] {
            let help = Arguments::try_parse_from(words).err().unwrap().to_string();
            assert!(help.starts_with("Examples:"), "{help}");
        }
        let lines = EXAMPLES.lines().map(str::trim);
        let commands = lines.filter(|line| line.starts_with("loadtest "));
        let parsed = commands.map(|line| Arguments::try_parse_from(line.split(' ')).is_ok());
        assert_eq!(Vec::from_iter(parsed), [true; 4]);
        let first = EXAMPLES
            .lines()
            .find_map(|it| it.strip_prefix("    loadtest "));
        assert!(include_str!("../../README.md").contains(first.unwrap()));
    }

    #[test]
    fn the_flags_are_consistent() {
        use clap::CommandFactory as _;
        Arguments::command().debug_assert();
    }
}
