//! `cargo xtask test`: set-up, then every check and test of the workspace, in the order in which
//! they fail fastest.
//!
//! Each command is printed, so that anyone can repeat it by hand.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use crate::dist::{self, DistArgs};
use crate::servers::{self, Set};
use crate::step::{all, run_cargo};
use crate::surroundings::Surroundings;
use crate::{Failure, go, ignored, java, node, packages, python, released, step, workspace_root};

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct TestArgs {
    /// Leave out clippy, the API documentation with its tests, and the clients in other languages.
    #[arg(long, conflicts_with = "long")]
    fast: bool,
    /// Databases that the gateway is tested with.
    #[arg(long, value_enum, default_value = "fences")]
    servers: Servers,
    /// Also run longer floods, more random programs, and every ignored test: large models, drivers,
    /// upgrades, release packages. Takes hours.
    #[arg(long)]
    long: bool,
}

/// Selects the database versions that the gateway is tested with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Servers {
    /// Only the installed database versions.
    Installed,
    /// Also run the tests of the fences against current database versions.
    Fences,
    /// Also run all database tests against current database versions.
    All,
}

/// The modules of the gateway's end-to-end tests that also run against current database versions.
const FENCES: &[&str] = &[
    "postgres::conversations::",
    "postgres::row_fence::",
    "postgres::transaction_fence::",
    "postgres::transaction_tickets::",
    "mysql::fence::",
    "mysql::transaction_tickets::",
    "redis::data::commands::",
    "redis::fence::",
];

/// A module with an ignored test that needs the current PgBouncer.
const NEEDS_NEWEST: &str = "postgres::transaction_pooler::";

/// A module with an ignored test that builds the Rust client with its other cryptography library.
const OTHER_CRYPTOGRAPHY: &str = "aws_lc::";

/// The modules whose ignored tests need the programs of a release.
const UPGRADES: &str = "upgrading::";

/// The prefix of the ignored tests that need the output of `cargo xtask dist`.
const PACKAGED: &str = "packaged_";

/// The number of random programs with which `--long` tests each client's contracts.
const LONG_CONTRACT_PROGRAMS: &str = "1000";

/// The modules with floods of stale writers, which `--long` runs for longer.
const FLOODS: &[&str] = &["flood::", "row_rules::"];

/// The modules of the gateway's end-to-end tests that need a database.
const IN_FRONT_OF_DATABASES: &[&str] = &[
    "eager::",
    "edge_cases::",
    "monitoring::",
    "mysql::",
    "passwords::",
    "postgres::",
    "processes::",
    "redis::",
];

/// The packages that are tested in the variant that ships. Cargo unifies the features of all
/// packages of one command, so none of these may enable the feature `sim`.
const SHIPPED: &[&str] = &[
    "test",
    "--no-fail-fast",
    "--package=lockd",
    "--package=lockd-client",
    "--package=lockd-client-tests",
    "--package=lockd-commit",
    "--package=lockd-otlp",
    "--package=lockd-runtime",
    "--package=lockd-server",
    "--package=lockd-testkit",
    "--package=lockd-origin",
    "--package=gateway",
    "--package=demo",
    "--package=lockd-harness",
    "--package=loadtest",
    "--package=lockd-servers",
    "--package=instructions",
    "--package=xtask",
];

/// The packages with simulators and models, which are built with planted bugs. Optimising them
/// takes less time than it saves.
const SIMULATED: &[&str] = &[
    "test",
    "--no-fail-fast",
    "--config=profile.dev.package.lockd-core.opt-level=1",
    "--config=profile.dev.package.lockd-session.opt-level=1",
    "--config=profile.dev.package.lockd-sim.opt-level=1",
    "--package=paxos",
    "--package=planted",
    "--package=lockd-protocol",
    "--package=lockd-session",
    "--package=lockd-core",
    "--package=lockd-fence",
    "--package=lockd-models",
    "--package=lockd-sim",
];

const CLIPPY: &[&str] = &[
    "clippy",
    "--workspace",
    "--all-targets",
    "--all-features",
    "--",
    "--deny=warnings",
];

/// Selects the same packages and features as [`CLIPPY`], so that cargo reuses the dependencies that
/// clippy has checked.
const DOC: &[&str] = &[
    "doc",
    "--workspace",
    "--all-features",
    "--lib",
    "--no-deps",
    "--keep-going",
    "--config=build.rustdocflags=['--deny=warnings']",
];

type Variables = [(&'static str, OsString)];

pub(crate) fn run(arguments: &TestArgs) -> Result<(), Failure> {
    let root = workspace_root();
    let started = Instant::now();
    run_cargo(&root, &["fmt", "--all", "--check"], &[])?;
    let surroundings = Surroundings::new();
    let variables: Vec<_> = surroundings.variables().collect();
    for (name, value) in &variables {
        println!("xtask: export {name}={}", value.display());
    }
    // Tests start the programs of other packages too, so all are built before the first test runs.
    let build = || run_cargo(&root, &[SHIPPED, &["--no-run"]].concat(), &variables);
    side_by_side(build, || provide_programs(arguments))?;
    // End-to-end tests mostly wait for other processes, which leaves the CPUs free for the other
    // tests.
    let waiting = || test_shipped(&root, arguments, &variables);
    side_by_side(waiting, || {
        step::go_aside();
        test_others(&root, arguments, &variables)
    })?;
    if arguments.long {
        test_long(&root, &variables)?;
        if arguments.servers == Servers::Installed {
            println!("xtask: not run: {NEEDS_NEWEST}: its ignored test needs `--servers fences`");
        }
    }
    println!("xtask: all passed in {} s", started.elapsed().as_secs());
    Ok(())
}

/// Runs two steps at once, and reports the failures of both.
fn side_by_side(
    one: impl FnOnce() -> Result<(), Failure>,
    other: impl FnOnce() -> Result<(), Failure> + Send,
) -> Result<(), Failure> {
    let (one, other) = thread::scope(|scope| {
        let other = scope.spawn(other);
        (one(), other.join())
    });
    all([one, other.map_err(|_| Failure("a thread panicked".into()))?])
}

fn provide_programs(arguments: &TestArgs) -> Result<(), Failure> {
    let sets = in_front_of(arguments.servers);
    let mut more = Vec::new();
    if !sets.is_empty() {
        more.extend(packages::UNPACKING);
    }
    if arguments.long {
        more.extend(packages::FOR_IGNORED_TESTS);
    }
    packages::provide(&more)?;
    if !arguments.fast {
        go::check_version()?;
        node::check_version()?;
    }
    sets.iter().try_for_each(|(set, _)| servers::provide(*set))
}

fn test_shipped(root: &Path, arguments: &TestArgs, variables: &Variables) -> Result<(), Failure> {
    let mut results = vec![run_cargo(
        root,
        &with_targets(SHIPPED, arguments),
        variables,
    )];
    for (set, modules) in in_front_of(arguments.servers) {
        let variables = [variables, &set.variables()].concat();
        let step = [SHIPPED, &["--test=end_to_end", "--"], modules].concat();
        results.push(run_cargo(root, &step, &variables));
        if *set == Set::Newest {
            let step = ["--test=end_to_end", "--", "--ignored", NEEDS_NEWEST];
            results.push(run_cargo(root, &[SHIPPED, &step].concat(), &variables));
        }
    }
    all(results)
}

fn test_others(root: &Path, arguments: &TestArgs, variables: &Variables) -> Result<(), Failure> {
    let mut results = Vec::new();
    if !arguments.fast {
        results.push(run_cargo(root, CLIPPY, variables));
        results.push(run_cargo(root, DOC, variables));
        let step = ["--test=end_to_end", "--", "--ignored", OTHER_CRYPTOGRAPHY];
        results.push(run_cargo(root, &[SHIPPED, &step].concat(), variables));
        let long = arguments
            .long
            .then(|| ("CONTRACT_PROGRAMS", LONG_CONTRACT_PROGRAMS.into()));
        let variables = &[variables, long.as_slice()].concat();
        results.push(go::check(variables));
        results.push(python::check(variables));
        results.push(node::check(variables));
        results.push(java::check(variables));
    }
    results.push(run_cargo(
        root,
        &with_targets(SIMULATED, arguments),
        variables,
    ));
    all(results)
}

/// Adds `--tests` under `--fast`, because cargo also runs doctests by default.
fn with_targets(packages: &[&'static str], arguments: &TestArgs) -> Vec<&'static str> {
    let targets = arguments.fast.then_some("--tests");
    packages.iter().copied().chain(targets).collect()
}

fn test_long(root: &Path, variables: &Variables) -> Result<(), Failure> {
    let floods = [variables, &[("FLOODS", "20".into())]].concat();
    let step = [SHIPPED, &["--test=end_to_end", "--"], FLOODS].concat();
    let mut results = vec![run_cargo(root, &step, &floods), check_dependencies(root)];
    for (target, count) in [("--lib", "100000"), ("--test=end_to_end", "5000")] {
        let variables = [variables, &[("CONVERSATIONS", count.into())]].concat();
        let step = [SHIPPED, &[target, "--", "conversations::"]].concat();
        results.push(run_cargo(root, &step, &variables));
    }
    results.push(java::check_oldest(variables));
    results.push(crate::macos::check());
    results.push(test_packages(root, &DistArgs::default()));
    for commit in released::COMMITS {
        results.push(test_upgrades(root, commit, variables));
    }
    results.push(released::clients::ReleasedArgs::default().check(variables));
    for packages in [SHIPPED, SIMULATED] {
        let selection = [packages, &["--tests"]].concat();
        let elsewhere = [NEEDS_NEWEST, OTHER_CRYPTOGRAPHY, UPGRADES, PACKAGED];
        let not_run = ignored::run(root, &selection, &elsewhere, variables);
        for line in not_run.iter().flatten() {
            println!("xtask: not run: {line}");
        }
        results.push(not_run.map(drop));
    }
    all(results)
}

/// Builds the release packages, installs them outside the checkout, and runs the examples.
pub(crate) fn test_packages(root: &Path, arguments: &DistArgs) -> Result<(), Failure> {
    dist::run(arguments)?;
    packages::provide_only(&["postgresql"])?;
    let step = [SHIPPED, &["--test=packaged", "--", "--ignored"]].concat();
    run_cargo(root, &step, &[])
}

fn test_upgrades(root: &Path, commit: &str, variables: &Variables) -> Result<(), Failure> {
    let released = ("LOCKD_RELEASED", released::provide(root, commit)?.into());
    let step = [SHIPPED, &["--test=end_to_end", "--", "--ignored", UPGRADES]].concat();
    run_cargo(root, &step, &[variables, &[released]].concat())
}

/// Checks licences, sources and duplicates of all dependencies, as `deny.toml` says.
fn check_dependencies(root: &Path) -> Result<(), Failure> {
    let tools = root.join("target/tools");
    let mut install = step::cargo();
    install.args(["install", "cargo-deny", "--locked", "--root"]);
    step::run(install.arg(&tools))?;
    let mut check = Command::new(tools.join("bin/cargo-deny"));
    check.args(["check", "licenses", "bans", "sources"]);
    step::run(check.current_dir(root))
}

/// Returns the sets of current database versions to test against, each with its test modules.
fn in_front_of(servers: Servers) -> &'static [(Set, &'static [&'static str])] {
    match servers {
        Servers::Installed => &[],
        Servers::Fences => &[(Set::Newest, FENCES)],
        Servers::All => &[
            (Set::Newest, IN_FRONT_OF_DATABASES),
            (Set::Valkey, &["redis::"]),
            (Set::Postgres17, &["postgres::"]),
            (Set::Mysql, &["mysql::"]),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages(step: &[&'static str]) -> Vec<&'static str> {
        let named = step.iter().filter(|word| word.starts_with("--package="));
        named.copied().collect()
    }

    /// Returns a line for each package that cargo builds, with its features.
    fn tree(arguments: &[&str]) -> String {
        let tree = ["tree", "--prefix=none", "--format={p} [{f}]"];
        step::cargo_output(&workspace_root(), &[&tree, arguments].concat(), &[]).unwrap()
    }

    #[test]
    fn every_package_is_tested_once() {
        let members = tree(&["--workspace", "--depth=0"]);
        let names = members.lines().filter_map(|line| line.split_once(' '));
        let mut members: Vec<_> = names.map(|(name, _)| format!("--package={name}")).collect();
        let mut tested = [packages(SHIPPED), packages(SIMULATED)].concat();
        members.sort();
        tested.sort_unstable();
        assert_eq!(tested, members);
    }

    /// Returns whether the tree's rustls has the features `ring` and `aws_lc_rs`.
    fn providers(tree: &str) -> [bool; 2] {
        let rustls = tree.lines().find(|line| line.starts_with("rustls v"));
        let features = Vec::from_iter(rustls.unwrap().split(['[', ',', ']']));
        ["ring", "aws_lc_rs"].map(|provider| features.contains(&provider))
    }

    #[test]
    fn programs_and_native_modules_use_only_ring() {
        assert_eq!(providers(&tree(&packages(SHIPPED))), [true, false]);
        for selection in [
            "--package=lockd",
            "--package=gateway",
            "--package=lockd-client",
            "--manifest-path=lockd/client/python/Cargo.toml",
            "--manifest-path=lockd/client/node/Cargo.toml",
        ] {
            let tree = tree(&[selection, "--edges=normal", "--locked"]);
            assert_eq!(providers(&tree), [true, false], "{selection}");
            assert!(!tree.contains("sqlx"), "{selection}");
        }
    }

    #[test]
    fn the_test_kit_leaves_the_choice_of_cryptography_to_the_program() {
        let tree = tree(&["--package=lockd-testkit", "--edges=normal"]);
        assert_eq!(providers(&tree), [false, false]);
    }

    #[test]
    fn shipped_programs_have_no_planted_bugs() {
        let has_bugs = |tree: String| tree.lines().any(|line| line.starts_with("planted v"));
        assert!(!has_bugs(tree(&packages(SHIPPED))));
        assert!(has_bugs(tree(&["--package=paxos"])));
        let all = ["--workspace", "--exclude=planted", "--edges=normal"];
        assert!(!has_bugs(tree(&all)));
    }
}
