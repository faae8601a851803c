//! Development tasks of the workspace, such as testing and packaging; `cargo xtask help` lists
//! them.
//!
//! Nothing of the product lives here, and nothing of the product depends on this crate.

mod apt;
mod boot;
mod check;
mod dist;
mod fences;
mod go;
mod holders;
mod ignored;
mod java;
mod lint;
mod long;
mod macos;
mod node;
mod only;
mod packages;
mod parts;
mod passed;
mod presubmit;
mod python;
mod released;
mod rights;
mod servers;
mod site;
mod step;
mod suites;
mod surroundings;
mod targets;
mod test;
mod tidy;
mod times;
mod versions;
mod watchdog;
mod workshop;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use lockd_features as _;

use crate::parts::Part;
use crate::surroundings::within;

/// Development tasks of the workspace, such as testing and packaging.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Installs PostgreSQL, MariaDB and PgBouncer, and runs the unit tests, the simulators and the
    /// main end-to-end tests. A plain `cargo test` installs nothing.
    Test(test::TestArgs),
    /// Runs the check before a submission: `test`, `backends`, `lint` and the parts that you name.
    Presubmit(presubmit::PresubmitArgs),
    /// Runs some tests of one package, without compiling its dependencies again.
    Only(only::OnlyArgs),
    /// Runs `loadtest chaos --holders` with holders in Rust, Go and Java.
    Holders(holders::HoldersArgs),
    /// Runs the rest of the check: `floods`, and then the other parts three at a time.
    Rest {
        /// Skip the parts whose latest run has passed, even if the sources have changed since.
        #[arg(long)]
        failed: bool,
    },
    #[command(flatten)]
    Part(Part),
    /// Runs some of the long parts, which CI leaves out and a release needs.
    Long(long::LongArgs),
    /// Unpacks other versions of the databases beside the installed ones, for tests.
    Servers {
        /// The sets of databases to unpack.
        #[arg(default_values = ["newest", "valkey", "postgres17", "mysql"])]
        sets: Vec<servers::Set>,
    },
    /// Prints or adds the install scripts of the releases, which the tests upgrade.
    #[command(subcommand)]
    Fences(fences::Fences),
    /// Compiles the programs and the client packages for macOS, without running them.
    Macos,
    /// Checks the rules that neither compiler nor formatter enforces: dependencies, sizes, headers,
    /// links.
    Tidy,
    /// Builds the packages of the programs and of the Python, Node.js and Java clients.
    Dist(dist::DistArgs),
    /// Runs seeds of the consensus simulator, or replays one seed and prints its events.
    #[command(disable_help_flag = true)]
    Seeds {
        /// Arguments for the simulator; see `cargo xtask seeds --help`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Test(arguments) => test::run(&arguments),
        Command::Presubmit(arguments) => arguments.run(),
        Command::Only(arguments) => arguments.run(),
        Command::Rest { failed: true } => parts::check_failed(),
        Command::Rest { failed: false } => {
            within(|variables| check::run_parts(&Part::ALL, variables))
        }
        Command::Part(part) => within(|variables| check::run_parts(&[part], variables)),
        Command::Long(arguments) => within(|variables| arguments.run(variables)),
        Command::Servers { sets } => sets.into_iter().try_for_each(servers::provide),
        Command::Holders(arguments) => within(|variables| arguments.check(variables)),
        Command::Fences(command) => command.run(),
        Command::Macos => macos::check(),
        Command::Tidy => tidy::run(&workspace_root()),
        Command::Dist(arguments) if arguments.test => {
            within(|variables| long::steps::test_packages(&arguments, variables))
        }
        Command::Dist(arguments) => dist::run(&arguments),
        Command::Seeds { arguments } => run_seeds(&arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("xtask: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the simulator through cargo, because its crate is slow to build and no other xtask command
/// needs it.
fn run_seeds(arguments: &[OsString]) -> Result<(), Failure> {
    let mut cargo = step::cargo();
    cargo.args(["run", "--package", "paxos", "--features", "model"]);
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    cargo.args(["--example", "seeds", "--"]).args(arguments);
    step::run(cargo.current_dir(workspace_root()))
}

/// The reason why an xtask command failed, as a message for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Failure(String);

/// The directory of the root manifest.
fn workspace_root() -> PathBuf {
    // Prefer the run-time variable to the build-time one: the target directory may have come from
    // another checkout.
    let built_in = env!("CARGO_MANIFEST_DIR");
    let xtask = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| built_in.into());
    let xtask = Path::new(&xtask);
    xtask.parent().unwrap_or(xtask).to_path_buf()
}
