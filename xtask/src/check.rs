//! Runs a list of jobs: installs their packages, builds their programs, and works through most of
//! them three at a time.
//!
//! `test`, `presubmit`, `rest` and the single parts differ only in their lists. `parts.rs` says
//! which tests belong to each part.

use std::sync::{Mutex, PoisonError};

use crate::parts::{self, Part};
use crate::passed::Passed;
use crate::step::{self, Variables};
use crate::suites::{SHIPPED, SIMULATED, Suite, WITHOUT_LOADTEST};
use crate::versions::{self, Servers};
use crate::{Failure, go, node, packages, rights, times, workshop, workspace_root};

/// An entry of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// The gateway's unit tests, and its end-to-end tests that belong to no part.
    GatewayTests,
    /// The same for the other packages that ship.
    OtherTests,
    /// The simulators and the short model checks.
    Simulators,
    /// All database tests on every version of the servers.
    AllServers,
    Part(Part),
}

/// The jobs of `cargo xtask test`. End-to-end tests mostly wait for other processes, which leaves
/// CPU time for the simulators.
pub(crate) const TEST: [Job; 3] = [Job::GatewayTests, Job::OtherTests, Job::Simulators];

/// The code that must be built before a job starts. Each variant includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Build {
    Nothing,
    /// `lockd` and `gateway`, which build much faster than their tests.
    Programs,
    Tests,
    /// Also `loadtest`, which brings the clients of other lock services.
    WithLoadtest,
}

/// Runs the `jobs` that need the machine to themselves, and then the others in their order, three
/// at a time. Reports all failures.
pub(crate) fn run(jobs: &[Job], variables: &Variables) -> Result<(), Failure> {
    let parts = Vec::from_iter(jobs.iter().filter_map(|job| job.part()));
    let passed = Passed::of_workspace(&workspace_root());
    passed.forget(&parts)?;
    let wanted = Vec::from_iter(jobs.iter().flat_map(|job| job.packages()));
    let build = jobs.iter().map(|job| job.build()).max();
    let shipped = prepare(&wanted, &parts, build.unwrap_or(Build::Nothing), variables)?;
    let run = |job: &Job| {
        job.run(&shipped, variables)?;
        job.part().map_or(Ok(()), |part| passed.insert(part))
    };
    let runs_alone = |job: &Job| job.part().is_some_and(Part::runs_alone);
    let (alone, others): (Vec<_>, Vec<_>) = jobs.iter().copied().partition(runs_alone);
    step::all([
        step::all(alone.iter().map(run)),
        three_at_a_time(&others, run),
    ])
}

/// Runs some parts of the check.
pub(crate) fn run_parts(parts: &[Part], variables: &Variables) -> Result<(), Failure> {
    let jobs = Vec::from_iter(parts.iter().copied().map(Job::Part));
    run(&jobs, variables)
}

/// Installs the `wanted` packages and checks the rights of `parts`, while `build` compiles.
pub(crate) fn prepare(
    wanted: &[&'static str],
    parts: &[Part],
    build: Build,
    variables: &Variables,
) -> Result<Suite, Failure> {
    let missing = packages::Plan::new(wanted).map_err(with_alternative)?;
    let install = || {
        missing.install().map_err(with_alternative)?;
        if wanted.contains(&"golang-go") {
            go::check_version()?;
        }
        if wanted.contains(&"nodejs") {
            node::check_version()?;
        }
        parts::require_rights(parts, rights::Right::probe)
    };
    // The build can take minutes longer, so a failure is also printed at once.
    let report = |failure: &Failure| eprintln!("xtask: {failure}");
    let (shipped, installed) = step::side_by_side(
        || build.run(variables),
        || times::step("install packages", install).inspect_err(report),
    );
    installed.and(shipped)
}

/// Builds these targets of the packages with simulators and models, or all if none is named.
pub(crate) fn build_simulated(targets: &[&str], variables: &Variables) -> Result<Suite, Failure> {
    let build = || Suite::build(&[SIMULATED, targets].concat(), variables);
    times::step("build simulators and models", build)
}

impl Build {
    /// Builds the programs as they ship, and returns their test programs.
    fn run(self, variables: &Variables) -> Result<Suite, Failure> {
        let packages = match self {
            Build::Nothing => return Ok(Suite::default()),
            Build::Programs => {
                times::step("build the programs", || workshop::build_programs(variables))?;
                return Ok(Suite::default());
            }
            Build::Tests => WITHOUT_LOADTEST,
            Build::WithLoadtest => SHIPPED,
        };
        let build = || Suite::build(packages, variables);
        times::step("build the programs and their tests", build)
    }
}

impl Job {
    pub(crate) fn part(self) -> Option<Part> {
        match self {
            Job::Part(part) => Some(part),
            _ => None,
        }
    }

    fn packages(self) -> Vec<&'static str> {
        match self {
            Job::GatewayTests | Job::OtherTests => packages::SERVERS.to_vec(),
            Job::Simulators => Vec::new(),
            Job::AllServers => Part::Versions.packages(),
            Job::Part(part) => part.packages(),
        }
    }

    fn build(self) -> Build {
        match self {
            Job::GatewayTests | Job::OtherTests | Job::AllServers => Build::Tests,
            Job::Simulators => Build::Nothing,
            Job::Part(part) => part.build(),
        }
    }

    fn run(self, shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
        match self {
            Job::GatewayTests => {
                let own = shipped.only(|program| program.package.starts_with("gateway"));
                step::all([
                    own.run_all_but(&parts::tests(), "tests", variables),
                    compare_with_libpq(shipped, variables),
                ])
            }
            Job::OtherTests => {
                // The tests of `loadtest` belong to parts, even if this run has built them.
                let own = shipped
                    .only(|it| it.package != "loadtest" && !it.package.starts_with("gateway"));
                own.run_all_but(&parts::tests(), "tests", variables)
            }
            Job::Simulators => {
                let suite = build_simulated(parts::SHORT_SEARCHES, variables)?;
                let row = "simulators, models and their tests";
                suite.run_all_but(&parts::tests(), row, variables)
            }
            Job::AllServers => versions::check(Servers::All, shipped, variables),
            Job::Part(part) => part.run(shipped, variables),
        }
    }
}

fn three_at_a_time<T: Sync>(
    items: &[T],
    run: impl Fn(&T) -> Result<(), Failure> + Sync,
) -> Result<(), Failure> {
    let queue = Mutex::new(items.iter());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || step::all(std::iter::from_fn(next).map(&run));
    // The calling thread takes the first item, because only its output appears while it runs.
    let first = next();
    let own = || step::all([first.map_or(Ok(()), &run), work()]);
    let two = || step::all(<[_; 2]>::from(step::side_by_side(work, work)));
    step::all(<[_; 2]>::from(step::side_by_side(own, two)))
}

/// Adds advice to a failure to install packages, whose last line may be a command to copy.
fn with_alternative(Failure(reason): Failure) -> Failure {
    Failure(format!(
        "`cargo test` runs the tests that need no packages. For the others:\n{reason}"
    ))
}

/// Runs the unit test that is ignored because a plain `cargo test` must not need libpq.
fn compare_with_libpq(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    let library = shipped.only(|it| it.package == "gateway/postgres" && it.selector == "--lib");
    library.run_matching(&["--ignored", "parameters::libpq::"], variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_runs_every_item_once_and_reports_each_failure() {
        let items = Vec::from_iter(0..9);
        for failing in &items {
            let started = Mutex::new(Vec::new());
            let result = three_at_a_time(&items, |item| {
                started.lock().unwrap().push(*item);
                match item == failing {
                    true => Err(Failure(format!("item {item}"))),
                    false => Ok(()),
                }
            });
            assert_eq!(result.unwrap_err().0, format!("item {failing}"));
            let mut started = started.into_inner().unwrap();
            started.sort_unstable();
            assert_eq!(started, items);
        }
    }
}
