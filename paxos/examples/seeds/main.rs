//! `cargo xtask seeds`: replays one seed of the consensus simulator or one random walk, or runs
//! many.
//!
//! `paxos::sim` and [`walk`] do the simulating and checking; this file starts them and shows the
//! results.

mod plants;
mod search;
mod walk;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use paxos::Planted;
use paxos::sim::{Options, Report, Simulation, Violation, run_quietly, tell};

use search::Search;
use walk::Walk;

/// The maximum number of failing seeds that are listed.
const FAILURES_LISTED_MAX: usize = 10;

/// One in this many seeds is run twice, to check that the simulation is deterministic.
const TWICE_EVERY: u64 = 50;

/// The number of seeds that must together reach every fault, invariant and branch.
const COVERING_SEEDS: u64 = 500;

/// An error message for the user.
struct Failure(String);

/// Runs seeds of the consensus simulator, or replays one and prints its events.
#[derive(Parser, Debug)]
#[command(name = "cargo xtask seeds", bin_name = "cargo xtask seeds")]
struct Arguments {
    /// Replay this one seed of the simulator and print its events.
    #[arg(long, value_name = "N", conflicts_with_all = ["first", "count"])]
    seed: Option<u64>,
    /// Run untimed random walks instead of the simulator. They find faults of agreement sooner.
    #[arg(long, conflicts_with_all = ["plants", "outcomes_only"])]
    walks: bool,
    /// The first seed of the range to simulate.
    #[arg(long, value_name = "N", default_value_t = 0)]
    first: u64,
    /// How many seeds to run.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    count: u64,
    /// How many nodes the cell has; each seed chooses for itself if this is not given.
    #[arg(long, value_name = "1..5", value_parser = parse_nodes)]
    nodes: Option<usize>,
    /// Plant this deliberate bug, to check that the simulator finds it.
    #[arg(long, value_name = "NAME", value_parser = parse_planted)]
    planted: Option<Planted>,
    /// Plant every bug, one after the other, and tell in a table how soon each is caught.
    #[arg(long, conflicts_with_all = ["seed", "planted"])]
    plants: bool,
    /// Write the table of `--plants` into paxos/tests/planted.md.
    #[arg(long, requires = "plants")]
    write: bool,
    /// Check only outcomes that users would notice, not each node's claims about its own disk.
    #[arg(long)]
    outcomes_only: bool,
    /// How many seeds to run at the same time [default: one for each processor].
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure(reason)) => {
            eprintln!("{reason}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the workspace's root, derived from this package's directory.
fn workspace_root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR");
    let package = package.unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&package).join("..")
}

fn run(arguments: &Arguments) -> Result<(), Failure> {
    match arguments.seed {
        Some(seed) if arguments.walks => replay(arguments.walk(seed)),
        Some(seed) => replay(arguments.options(seed)),
        None if arguments.plants => plants::run(arguments),
        None if arguments.walks => run_walks(arguments),
        None => run_seeds(arguments),
    }
}

impl Arguments {
    fn options(&self, seed: u64) -> Options {
        Options {
            seed,
            nodes: self.nodes,
            planted: self.planted,
            outcomes_only: self.outcomes_only,
        }
    }

    fn walk(&self, seed: u64) -> Walk {
        Walk {
            seed,
            nodes: self.nodes,
            planted: self.planted,
        }
    }

    fn search(&self) -> Search {
        let processors = || std::thread::available_parallelism().map_or(1, usize::from);
        Search {
            seeds: self.first..self.first.saturating_add(self.count),
            jobs: self.jobs.unwrap_or_else(processors),
            // One failing seed shows that a planted bug is caught.
            stops_at_failure: self.plants || self.planted.is_some(),
        }
    }
}

fn replay<S: Simulation<Report: std::fmt::Display>>(options: S) -> Result<(), Failure> {
    let (result, story) = tell(options);
    for line in story {
        println!("{line}");
    }
    let seed = options.seed();
    let report = result.map_err(|violation| Failure(format!("seed {seed}: {violation}")))?;
    println!("{report}\nseed {seed}: all invariants held");
    Ok(())
}

fn run_seeds(arguments: &Arguments) -> Result<(), Failure> {
    let mut report = Report::default();
    let run = |seed| run_checked(arguments.options(seed));
    let failures = arguments.search().run(run, |one| report.add(&one));
    summarise(arguments.count, &report, processor_time());
    list(&failures, |seed| arguments.options(seed).command())?;
    check_coverage(arguments, &report)
}

fn run_walks(arguments: &Arguments) -> Result<(), Failure> {
    let (mut walks, mut slots) = (0_u64, 0);
    let run = |seed| run_quietly(arguments.walk(seed));
    let failures = arguments.search().run(run, |decided| {
        walks += 1;
        slots += decided;
    });
    let spent = processor_time().as_secs_f64();
    println!("{walks} walks held, and decided {slots} slots; {spent:.1} s of processor time");
    list(&failures, |seed| arguments.walk(seed).command())
}

/// Fails with the first failing seeds, and the commands that replay them.
fn list(failures: &[(u64, Violation)], command: impl Fn(u64) -> String) -> Result<(), Failure> {
    if failures.is_empty() {
        return Ok(());
    }
    let mut message = format!("{} seeds failed:", failures.len());
    for (seed, violation) in failures.iter().take(FAILURES_LISTED_MAX) {
        message += &format!("\n  {violation}\n    {}", command(*seed));
    }
    Err(Failure(message))
}

/// Runs a seed, and some seeds a second time to check determinism.
fn run_checked(options: Options) -> Result<Report, Violation> {
    let report = run_quietly(options)?;
    if options.seed.is_multiple_of(TWICE_EVERY)
        && run_quietly(options)?.trace_hash != report.trace_hash
    {
        let detail = "the second run differs".to_owned();
        return Err(Violation::new("a seed determines its run", detail));
    }
    Ok(report)
}

/// Checks that a run of many seeds reached every fault, invariant and branch.
fn check_coverage(arguments: &Arguments, report: &Report) -> Result<(), Failure> {
    let missing = report.coverage.missing();
    let special = arguments.nodes.is_some() || arguments.planted.is_some();
    if special || arguments.count < COVERING_SEEDS || missing.is_empty() {
        return Ok(());
    }
    let list = missing.join("\n  ");
    let count = arguments.count;
    Err(Failure(format!("never seen in {count} seeds:\n  {list}")))
}

fn summarise(seeds: u64, report: &Report, spent: Duration) {
    let simulated = Duration::from_micros(report.simulated_micros).as_secs_f64();
    let spent = spent.as_secs_f64();
    println!("{report}");
    println!(
        "{seeds} seeds: {simulated:.0} s simulated in {spent:.1} s of processor time, {:.0} times \
         faster, {:.0} messages/s",
        simulated / spent,
        report.messages as f64 / spent
    );
}

/// Processor time of this process, all threads together.
fn processor_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let (seconds, nanos) = (time.tv_sec, time.tv_nsec);
    Duration::from_secs(seconds.unsigned_abs()) + Duration::from_nanos(nanos.unsigned_abs())
}

fn parse_nodes(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(nodes @ 1..=5) => Ok(nodes),
        _ => Err("a simulated cell has 1 to 5 nodes".to_owned()),
    }
}

fn parse_planted(text: &str) -> Result<Planted, String> {
    let names = || {
        let names = Planted::ALL.iter().map(|bug| format!("{bug:?}"));
        names.collect::<Vec<_>>().join(", ")
    };
    Planted::from_name(text).ok_or_else(|| format!("no such bug; there are {}", names()))
}
