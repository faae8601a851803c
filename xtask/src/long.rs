//! `cargo xtask long`: the tests that CI leaves out and a release needs, in named parts.
//!
//! Each part installs and builds its own prerequisites, so the parts can run alone, in any order
//! and on different days. Split a part before it takes two hours on two cores.

mod pools;
pub(crate) mod steps;

use std::time::Instant;

use clap::ValueEnum;

use crate::check::{self, Build, Job};
use crate::dist::DistArgs;
use crate::holders::HoldersArgs;
use crate::parts::Part;
use crate::released::COMMITS;
use crate::step::{self, Variables};
use crate::suites::{Program, Suite};
use crate::{Failure, java, macos, packages, python, times, workspace_root};

/// Options of `cargo xtask long`.
#[derive(clap::Args)]
pub(crate) struct LongArgs {
    /// The parts to run, one after another. `cargo xtask test --long` runs them all.
    #[arg(value_enum, value_name = "PART", required = true)]
    pub(crate) parts: Vec<Long>,
    /// In `old-releases`, test only the release with this commit. Can be repeated.
    #[arg(long, value_parser = COMMITS)]
    release: Vec<String>,
}

/// A long part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Long {
    /// All database tests on every version of the servers, like `test --servers all`.
    Servers,
    /// The floods of stale writers, 20 times as long.
    Floods,
    /// 5,000 random conversations with each SQL server, and 100,000 with the model.
    Conversations,
    /// The production set-up, stalls and failovers on MySQL.
    Mysql,
    /// Stale writers against an S3 server behind the gateway.
    S3,
    /// The tests of the benchmarks, and of the comparison with other lock services.
    Benchmarks,
    /// The CPU time of each client's wrapped pools, beside the plain ones.
    Pools,
    /// Holders in Rust, Go and Java under network faults.
    Holders,
    /// The Rust client with aws-lc in place of ring.
    AwsLc,
    /// The Python client with the lowest supported version of each library.
    PythonLowest,
    /// The Java client with the lowest supported version of each library.
    JavaLowest,
    /// The Python client's suite with 1,000 random programs.
    PythonPrograms,
    /// The Node.js client's suite with 1,000 random programs.
    NodePrograms,
    /// The Go client's suite with 1,000 random programs.
    GoPrograms,
    /// The Java client's suite with 1,000 random programs.
    JavaPrograms,
    /// The rolling upgrade from the previous release, and the downgrade to it.
    Upgrades,
    /// The data, the backup and a node of every release, with today's node.
    OldReleases,
    /// The gateway's ignored tests: drivers, three hosts, large sweeps, the relays' large models.
    IgnoredGateway,
    /// The ignored tests of `lockd` and of the smaller packages: cron, Helm, many jobs.
    IgnoredLockd,
    /// The ignored tests of `loadtest`: long stalls, failovers and chaos runs.
    IgnoredLoadtest,
    /// The ignored tests of `paxos`: the large models of the replica, and large topologies.
    IgnoredPaxos,
    /// The ignored tests of `lockd-core` and the other simulated packages: large models of leases.
    IgnoredCore,
    /// The ignored tests of `lockd-fence`: the large models of the fence.
    IgnoredFence,
    /// The licences, sources and duplicates of all dependencies.
    Licences,
    /// The programs and client packages, compiled for macOS.
    Macos,
    /// The release packages, built and tested like `dist --test`.
    Packages,
    /// Both simulators and the random walks, from a random first seed.
    Seeds,
    /// A plain `cargo test`.
    CargoTest,
}

impl LongArgs {
    pub(crate) fn all() -> LongArgs {
        LongArgs {
            parts: Long::value_variants().to_vec(),
            release: Vec::new(),
        }
    }

    /// Runs the parts, and prints the result and the time of each.
    pub(crate) fn run(&self, variables: &Variables) -> Result<(), Failure> {
        let (mut results, mut lines) = (Vec::new(), Vec::new());
        for part in &self.parts {
            let started = Instant::now();
            let result = part.run(&self.release, variables);
            let verdict = if result.is_ok() { "passed" } else { "failed" };
            let (name, time) = (part.name(), times::clock(started.elapsed()));
            let line = format!("xtask: the long part `{name}` {verdict} in {time} (min:s)");
            println!("{line}");
            lines.push(line);
            results.push(result);
        }
        if lines.len() > 1 {
            println!("\n{}", lines.join("\n"));
        }
        step::all(results)
    }
}

impl Long {
    fn name(self) -> String {
        let value = self.to_possible_value();
        value.map(|it| it.get_name().to_owned()).unwrap_or_default()
    }

    fn run(self, releases: &[String], variables: &Variables) -> Result<(), Failure> {
        let root = &workspace_root();
        // Prepares the machine as for a part of the check, and then runs one timed step.
        let like = |part: Part, run: &dyn Fn(&Suite) -> Result<(), Failure>| {
            let shipped = check::prepare(&part.packages(), &[part], part.build(), variables)?;
            times::step(&self.name(), || run(&shipped))
        };
        let alone = |run: &dyn Fn() -> Result<(), Failure>| times::step(&self.name(), run);
        let with_more_programs = |part| {
            let variables = [variables, &[("CONTRACT_PROGRAMS", "1000".into())]].concat();
            check::run_parts(&[part], &variables)
        };
        match self {
            Long::Servers => check::run(&[Job::AllServers], variables),
            Long::Floods => like(Part::Backends, &|it| steps::flood_longer(it, variables)),
            Long::Conversations => like(Part::Versions, &|shipped| {
                let installed = steps::converse(root, variables);
                step::all([installed, steps::converse_on_mysql(shipped, variables)])
            }),
            Long::Mysql => like(Part::Chaos, &|shipped| {
                let set_up = steps::set_up_on_mysql(shipped, variables);
                step::all([set_up, steps::run_chaos_on_mysql(shipped, variables)])
            }),
            Long::S3 => like(Part::Python, &|_| steps::try_s3(root, variables)),
            Long::Benchmarks => like(Part::Peers, &|it| steps::test_benchmarks(it, variables)),
            Long::Pools => pools::measure(variables),
            Long::Holders => like(Part::Chaos, &|_| HoldersArgs::default().check(variables)),
            Long::AwsLc => like(Part::Rust, &|_| steps::test_aws_lc(root, variables)),
            Long::PythonLowest => like(Part::Python, &|_| python::check_lowest_versions(variables)),
            Long::JavaLowest => like(Part::Java, &|_| java::check_oldest(variables)),
            Long::PythonPrograms => with_more_programs(Part::Python),
            Long::NodePrograms => with_more_programs(Part::Node),
            Long::GoPrograms => with_more_programs(Part::Go),
            Long::JavaPrograms => with_more_programs(Part::Java),
            Long::Upgrades => like(Part::Backends, &|_| steps::test_upgrades(root, variables)),
            Long::OldReleases => like(Part::Backends, &|shipped| {
                steps::test_old_releases(shipped, releases, variables)
            }),
            Long::IgnoredGateway | Long::IgnoredLockd | Long::IgnoredLoadtest => {
                self.run_ignored(&prepare_everything(variables)?, of_shipped, variables)
            }
            Long::IgnoredPaxos | Long::IgnoredCore | Long::IgnoredFence => {
                let simulated = check::build_simulated(&[], variables)?;
                self.run_ignored(&simulated, of_simulated, variables)
            }
            Long::Licences => alone(&|| steps::check_dependencies(root)),
            Long::Macos => alone(&macos::check),
            Long::Packages => steps::test_packages(&DistArgs::default(), variables),
            Long::Seeds => alone(&|| steps::try_new_seeds(root, variables)),
            Long::CargoTest => alone(&|| step::run_cargo(root, &["test"], &[])),
        }
    }

    /// Runs the ignored tests of the programs that `owner` assigns to this part.
    fn run_ignored(
        self,
        suite: &Suite,
        owner: fn(&Program) -> Long,
        variables: &Variables,
    ) -> Result<(), Failure> {
        let own = suite.only(|program| owner(program) == self);
        times::step(&self.name(), || steps::test_ignored(&own, variables))
    }
}

/// Returns the part that runs the ignored tests of a shipped package.
fn of_shipped(program: &Program) -> Long {
    match &*program.package_name {
        name if name.starts_with("gateway") => Long::IgnoredGateway,
        "loadtest" => Long::IgnoredLoadtest,
        _ => Long::IgnoredLockd,
    }
}

/// Returns the part that runs the ignored tests of a package with simulators or models.
fn of_simulated(program: &Program) -> Long {
    match &*program.package_name {
        "paxos" => Long::IgnoredPaxos,
        "lockd-fence" => Long::IgnoredFence,
        _ => Long::IgnoredCore,
    }
}

/// Installs the packages of the whole check and of the ignored tests, and builds all programs.
fn prepare_everything(variables: &Variables) -> Result<Suite, Failure> {
    let mut wanted = Part::ALL.map(Part::packages).concat();
    wanted.extend(packages::FOR_IGNORED_TESTS);
    check::prepare(&wanted, &Part::ALL, Build::WithLoadtest, variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runners_page_lists_every_long_part() {
        let page = include_str!("../README.md");
        for part in LongArgs::all().parts {
            assert!(page.contains(&format!("`{}`", part.name())), "{part:?}");
        }
    }
}
