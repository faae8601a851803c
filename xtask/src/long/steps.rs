//! The steps of the long parts that have no module of their own.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::process::Command;

use crate::dist::{self, DistArgs};
use crate::parts::{self, AWS_LC, BENCHMARKS};
use crate::servers::{self, Set};
use crate::step::{self, Variables, all, run_cargo};
use crate::suites::{CLIENT_FEATURES, SHIPPED, SIMULATED, Suite, Tests};
use crate::versions::{NEEDS_NEWEST, of_gateway};
use crate::workshop::Workshop;
use crate::{Failure, ignored, packages, python, released, times, workspace_root};

/// The modules whose ignored tests need the programs of the previous release.
const UPGRADES: &str = "upgrading::";

/// The module whose ignored tests run with the `lockd` of each release.
const OLD_RELEASES: &str = "old_releases::";

/// The prefix of the ignored tests that need the output of `cargo xtask dist`.
const PACKAGED: &str = "packaged_";

/// The number of random conversations with a real server.
const CONVERSATIONS: &str = "5000";

pub(super) fn test_aws_lc(root: &Path, variables: &Variables) -> Result<(), Failure> {
    let build = [CLIENT_FEATURES, &["--test=end_to_end"]].concat();
    Suite::build_in(root, &build, variables)?
        .run_matching(&["--include-ignored", AWS_LC], variables)
}

pub(super) fn test_benchmarks(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    shipped.run(&BENCHMARKS, &parts::skips_for(&BENCHMARKS), variables)
}

pub(super) fn flood_longer(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    let longer = [variables, &[("FLOODS", "20".into())]].concat();
    shipped.run(&of_gateway(&["flood::", "row_rules::"]), &[], &longer)
}

/// Runs both simulators and the walks from a random start. The ordinary check keeps fixed seeds, so
/// that an old fault does not fail an unrelated change.
pub(super) fn try_new_seeds(root: &Path, variables: &Variables) -> Result<(), Failure> {
    // The shift leaves room for the range of seeds above the first.
    let first = RandomState::new().hash_one(0) >> 16;
    println!("xtask: the new seeds start at {first}");
    let consensus = "--package=paxos --features=model --example=seeds --";
    let searches = [
        format!("{consensus} --first={first} --count=10000"),
        format!("{consensus} --walks --first={first} --count=500000"),
        format!("--package=loadtest --features=sim -- sim --seed={first} --count=5000"),
    ];
    all(searches.map(|search| {
        let mut command = vec!["run"];
        command.extend(SIMULATED.iter().filter(|it| it.starts_with("--config=")));
        command.extend(search.split(' '));
        run_cargo(root, &command, variables)
    }))
}

/// Builds the release packages, installs them outside the checkout, and runs the examples.
pub(crate) fn test_packages(arguments: &DistArgs, variables: &Variables) -> Result<(), Failure> {
    times::step("build the packages", || dist::run(arguments))?;
    times::step("test the packages", || {
        packages::provide(&["iproute2", "postgresql"])?;
        let step = [
            "test",
            "--package=xtask",
            "--test=packaged",
            "--",
            "--ignored",
        ];
        run_cargo(&workspace_root(), &step, variables)
    })
}

pub(super) fn converse(root: &Path, variables: &Variables) -> Result<(), Failure> {
    let targets = [
        ("--lib", "100000"),
        ("--test=postgres", CONVERSATIONS),
        ("--test=mysql", CONVERSATIONS),
    ];
    all(targets.map(|(target, count)| {
        let variables = [variables, &[("CONVERSATIONS", count.into())]].concat();
        let step = [SHIPPED, &[target, "--", "conversations::"]].concat();
        run_cargo(root, &step, &variables)
    }))
}

/// Repeats on MySQL 8.4 the conversations that [`converse`] runs on MariaDB.
pub(super) fn converse_on_mysql(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    servers::provide(Set::Mysql84)?;
    let count = [("CONVERSATIONS", CONVERSATIONS.into())];
    let variables = [variables, &Set::Mysql84.variables(), &count].concat();
    shipped.run(&of_gateway(&["mysql::conversations::"]), &[], &variables)
}

/// Runs stale writers against an S3 server behind the gateway.
pub(super) fn try_s3(root: &Path, variables: &Variables) -> Result<(), Failure> {
    let mut workshop = Workshop::new("s3", variables)?;
    workshop.package = root.join("gateway/tests/s3");
    let environment = workshop.directory.join("environment");
    let run = |tool, arguments: &[&str]| {
        let tool = environment.join("bin").join(tool);
        workshop.run(tool, arguments, &workshop.package)
    };
    workshop.provide("requirements.txt", || {
        python::make_environment(&environment)?;
        run("pip", &["install", "--quiet", "-r", "requirements.txt"])
    })?;
    run("python", &["try.py"])
}

pub(super) fn test_upgrades(root: &Path, variables: &Variables) -> Result<(), Failure> {
    let released = released::provide(root, released::PREVIOUS)?;
    let targets = ["--test=end_to_end", "--test=postgres", "--test=mysql"];
    let step = [SHIPPED, &targets, &["--", "--ignored", UPGRADES]].concat();
    run_cargo(root, &step, &[variables, &[released]].concat())
}

/// Tests the releases whose commits are `named`, or all if none is.
pub(super) fn test_old_releases(
    shipped: &Suite,
    named: &[String],
    variables: &Variables,
) -> Result<(), Failure> {
    const TESTS: Tests = Tests {
        package: "lockd",
        filters: &[OLD_RELEASES],
    };
    let is_chosen = |commit: &&str| named.is_empty() || named.iter().any(|it| it == commit);
    all(released::COMMITS
        .into_iter()
        .filter(is_chosen)
        .map(|commit| {
            println!("xtask: the release {commit}");
            let released = released::provide(&workspace_root(), commit)?;
            shipped.run(&TESTS, &["--ignored"], &[variables, &[released]].concat())
        }))
}

/// Runs the ignored tests of `suite` that no other step runs.
pub(super) fn test_ignored(suite: &Suite, variables: &Variables) -> Result<(), Failure> {
    let others = [NEEDS_NEWEST.filters, &[UPGRADES, OLD_RELEASES, PACKAGED]].concat();
    ignored::run(suite, &others, variables)
}

/// Repeats the manual's tests on three hosts, which [`test_ignored`] runs on MariaDB.
pub(super) fn set_up_on_mysql(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    const TESTS: [&str; 2] = [
        "three_hosts_fence_a_job_in_mariadb_or_mysql",
        "recipes_grow_and_remove_an_installation_in_mariadb_or_mysql",
    ];
    if !rustix::process::geteuid().is_root() {
        println!("xtask: not run: {}: needs root", TESTS.join(", "));
        return Ok(());
    }
    servers::provide(Set::Mysql)?;
    let variables = [variables, &Set::Mysql.variables()].concat();
    shipped.run(&of_gateway(&TESTS), &["--ignored"], &variables)
}

/// Repeats on MySQL 8.4 the stalls and failovers that other steps run on MariaDB.
pub(super) fn run_chaos_on_mysql(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    const TESTS: Tests = Tests {
        package: "loadtest",
        filters: &["stalls::mariadb_", "failover::mariadb_"],
    };
    servers::provide(Set::Mysql84)?;
    let variables = [variables, &Set::Mysql84.variables()].concat();
    shipped.run(&TESTS, &["--include-ignored"], &variables)
}

/// Checks licences, sources and duplicates of all dependencies, as `deny.toml` says.
pub(super) fn check_dependencies(root: &Path) -> Result<(), Failure> {
    let tools = root.join("target/tools");
    let mut install = step::cargo();
    install.args(["install", "cargo-deny", "--locked", "--root"]);
    step::run(install.arg(&tools))?;
    let mut check = Command::new(tools.join("bin/cargo-deny"));
    check.args(["check", "licenses", "bans", "sources"]);
    step::run(check.current_dir(root))
}
