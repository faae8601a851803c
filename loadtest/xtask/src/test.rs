//! `cargo xtask test`: set-up, then every check and test of the workspace, in the order in which
//! they fail fastest.
//!
//! It says what it runs, so that anyone can run the same by hand.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use crate::servers::{self, Set};
use crate::step::run_cargo;
use crate::surroundings::Surroundings;
use crate::{Failure, node, packages, python, released, step, workspace_root};

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct TestArgs {
    /// Leave out clippy, the tests in documentation and the packages for Python and Node.js.
    #[arg(long, conflicts_with = "long")]
    fast: bool,
    /// Databases that the gateway is tested with.
    #[arg(long, value_enum, default_value = "fences")]
    servers: Servers,
    /// Check large models too, and an upgrade from the first release: takes much time and memory.
    #[arg(long)]
    long: bool,
}

/// See `servers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Servers {
    /// Only those that are installed.
    Installed,
    /// The fences in front of current versions as well.
    Fences,
    /// Everything in front of current versions as well.
    All,
}

/// How the names begin of the gateway's end-to-end tests that show each fence.
const FENCES: &[&str] = &[
    "row_fence::",
    "transaction_fence::",
    "mysql_fence::",
    "redis_fence::",
];

/// The same of all that need a database.
const IN_FRONT_OF_DATABASES: &[&str] = &[
    "administration::",
    "eager::",
    "edges::",
    "escapes::",
    "failover::",
    "flood::",
    "installing::",
    "logins::",
    "mysql_",
    "passwords::",
    "processes::",
    "redis_",
    "relay::",
    "row_",
    "seen::",
    "tickets::",
    "transaction_",
];

/// A step that `--long` adds.
const LARGE: &[&str] = &[
    "test",
    "--workspace",
    "--test",
    "*_model",
    "--test",
    "model",
    "--test",
    "replicas",
    "--test",
    "end_to_end",
    "--",
    "--ignored",
    "large",
];

/// Another, with `FLOODS`: writers of old tokens for longer.
const FLOODS: &[&str] = &[
    "test",
    "--package",
    "gateway",
    "--test",
    "end_to_end",
    "nothing_below_a_token_takes_effect",
];

/// Another: the released programs beside today's.
const UPGRADE: &[&str] = &[
    "test",
    "--workspace",
    "--test",
    "end_to_end",
    "--",
    "--ignored",
    "upgrading::",
];

/// All programs are built before the first test runs: tests start those of other packages too.
const TESTS: &[&str] = &[
    "test",
    "--workspace",
    "--all-targets",
    // So that one run tells all that fails.
    "--no-fail-fast",
];

/// The part of them that mostly waits for other processes.
const WAITING: &[&str] = &[
    "test",
    "--workspace",
    "--no-fail-fast",
    "--test",
    "end_to_end",
];

/// The others, simulators and models among them, which need the processors.
const COMPUTING: &[&str] = &[
    "test",
    "--workspace",
    "--no-fail-fast",
    "--lib",
    "--bins",
    "--examples",
    "--benches",
    "--test",
    "[!e]*",
];

/// With these variables clippy is the compiler of the workspace's own packages, as `cargo clippy`
/// has it, but for tests that run: one compilation does both. Its warnings are errors.
const LINTS: [(&str, &str); 2] = [
    ("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"),
    (
        "CLIPPY_ARGS",
        "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__",
    ),
];

pub(crate) fn run(arguments: &TestArgs) -> Result<(), Failure> {
    let root = workspace_root();
    let started = Instant::now();
    run_cargo(&root, &["fmt", "--all", "--check"], &[])?;
    // Servers are fetched while the tests are built.
    let sets = in_front_of(arguments.servers);
    let checks_packages = !arguments.fast;
    let fetching = thread::spawn(move || {
        packages::provide()?;
        if checks_packages {
            // Half an hour later it would be the last thing to fail.
            node::check_version()?;
        }
        sets.iter().try_for_each(|(set, _)| servers::provide(*set))
    });
    let surroundings = Surroundings::new();
    let lints = if arguments.fast { &[][..] } else { &LINTS };
    let lints = lints.iter().map(|(name, value)| (*name, value.into()));
    let variables: Vec<_> = surroundings.variables().chain(lints).collect();
    for (name, value) in &variables {
        println!("xtask: export {name}={}", value.display());
    }
    let built = run_cargo(&root, &[TESTS, &["--no-run"]].concat(), &variables);
    let fetched = fetching.join();
    fetched.map_err(|_| Failure("fetching the servers panicked".to_owned()))??;
    built?;
    // Each of the two leaves processors to the other while it waits.
    let computing = || {
        step::go_aside();
        if !arguments.fast {
            python::check(&variables)?;
            node::check(&variables)?;
        }
        // Last, because these use all processors as soon as they are free.
        run_cargo(&root, COMPUTING, &variables)
    };
    let waiting = || {
        run_cargo(&root, WAITING, &variables)?;
        if !arguments.fast {
            run_cargo(&root, &["test", "--workspace", "--doc"], &variables)?;
        }
        sets.iter().try_for_each(|(set, tests)| {
            // Nothing is compiled again so. Other packages have no tests of these names.
            let step = [TESTS, &["--"], *tests].concat();
            run_cargo(&root, &step, &[&variables[..], &set.variables()].concat())
        })
    };
    let (waited, computed) = thread::scope(|scope| {
        let computing = scope.spawn(computing);
        (waiting(), computing.join())
    });
    let computed = computed.map_err(|_| Failure("a thread panicked".to_owned()))?;
    match (waited, computed) {
        (Err(Failure(one)), Err(Failure(other))) => return Err(Failure(format!("{one}\n{other}"))),
        (waited, computed) => waited.and(computed)?,
    }
    if arguments.long {
        run_cargo(&root, LARGE, &variables)?;
        let floods = ("FLOODS", OsString::from("20"));
        run_cargo(&root, FLOODS, &[&variables[..], &[floods]].concat())?;
        check_dependencies(&root)?;
        let released = released::provide(&root)?;
        let released = ("LOCKD_RELEASED", released.into_os_string());
        run_cargo(&root, UPGRADE, &[&variables[..], &[released]].concat())?;
    }
    println!("xtask: all passed in {} s", started.elapsed().as_secs());
    Ok(())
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

/// Checks a package of the client without the other tests.
pub(crate) fn package(
    check: impl FnOnce(&[(&'static str, OsString)]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    packages::provide()?;
    let surroundings = Surroundings::new();
    let variables: Vec<_> = surroundings.variables().collect();
    let programs = &["build", "--package=lockd", "--package=gateway"];
    run_cargo(&workspace_root(), programs, &variables)?;
    let lints = LINTS.map(|(name, value)| (name, value.into()));
    check(&[&variables[..], &lints].concat())
}

/// Current servers, and the tests that are run with them.
fn in_front_of(servers: Servers) -> &'static [(Set, &'static [&'static str])] {
    match servers {
        Servers::Installed => &[],
        Servers::Fences => &[(Set::Newest, FENCES)],
        Servers::All => &[
            (Set::Newest, IN_FRONT_OF_DATABASES),
            (Set::Valkey, &["redis_"]),
            (Set::Postgres17, &["row_", "escapes::", "transaction_"]),
            (Set::Mysql, &["mysql_"]),
        ],
    }
}
