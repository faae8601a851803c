//! `cargo xtask test`: the tests of the product that need only Rust and a C compiler.
//!
//! These are the unit tests, the simulators, the relays' models, and the end-to-end tests of the
//! cell and of the SQL fences on the installed databases. `parts.rs` has the rest of the check.
//! None needs the rights of `rights.rs`. Each command is printed, so that anyone can repeat it
//! by hand.

use crate::parts::{self, Part};
use crate::step::{self, Variables};
use crate::suites::{Suite, WITHOUT_LOADTEST};
use crate::versions::{self, Servers};
use crate::{Failure, long, packages, surroundings, times};

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct TestArgs {
    /// Has no effect: linters, API documentation and other languages have commands of their own.
    #[arg(long, conflicts_with = "long")]
    fast: bool,
    /// Databases that the gateway is tested with. The default is `installed`, or `all` with --long.
    #[arg(long, value_enum)]
    servers: Option<Servers>,
    /// Also run `cargo xtask rest`, longer floods, more random programs, new seeds, the trial of
    /// S3, a plain `cargo test`, and every ignored test: large models, drivers, upgrades, release
    /// packages. Takes hours.
    #[arg(long)]
    long: bool,
}

impl TestArgs {
    fn servers(&self) -> Servers {
        self.servers.unwrap_or(match self.long {
            true => Servers::All,
            false => Servers::Installed,
        })
    }
}

pub(crate) fn run(arguments: &TestArgs) -> Result<(), Failure> {
    let mut servers = packages::SERVERS.to_vec();
    if arguments.servers() != Servers::Installed {
        servers.extend(packages::MORE_SERVERS);
    }
    if arguments.long {
        parts::prepare(&Part::ALL)?;
    }
    let missing = packages::Plan::new(&servers).map_err(with_alternative)?;
    surroundings::within(|variables| {
        // Tests start the programs of other packages too, so all are built before any test runs.
        let (shipped, installed) = step::side_by_side(
            || parts::build_shipped(WITHOUT_LOADTEST, variables),
            || times::step("install packages", || missing.install()),
        );
        installed.map_err(with_alternative)?;
        let shipped = shipped?;
        // End-to-end tests mostly wait for other processes, which leaves CPU time for simulators.
        let (tested, simulated) = step::side_by_side(
            || shipped.run_all_but(&parts::tests(), "tests", variables),
            || simulate(variables),
        );
        let mut results = vec![tested, simulated, compare_with_libpq(&shipped, variables)];
        results.push(versions::check(arguments.servers(), &shipped, variables));
        if arguments.long {
            let rest = Vec::from_iter(Part::ALL.into_iter().filter(|it| *it != Part::Versions));
            results.push(parts::check(&rest, &long::with_more_programs(variables)));
            results.push(long::check(&shipped, variables));
            if arguments.servers() == Servers::Installed {
                let module = versions::NEEDS_NEWEST.filters.concat();
                println!("xtask: not run: {module}: its ignored test needs `--servers fences`");
            }
        } else {
            println!(
                "xtask: `cargo xtask rest` runs the other tests, including all that need \
                 namespaces or attach strace to a running node"
            );
        }
        step::all(results)
    })
}

/// Adds advice to a failure to install packages, whose last line may be a command to copy.
fn with_alternative(Failure(reason): Failure) -> Failure {
    Failure(format!(
        "`cargo test` runs the tests that need no packages. For the others:\n{reason}"
    ))
}

/// Runs the gateway's unit test that is ignored because a plain `cargo test` must not need libpq.
fn compare_with_libpq(shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
    let library = shipped.only(|it| it.package == "gateway" && it.selector == "--lib");
    library.run_matching(&["--ignored", "parameters::libpq::"], variables)
}

fn simulate(variables: &Variables) -> Result<(), Failure> {
    let suite = parts::build_simulated(parts::SHORT_SEARCHES, variables)?;
    let row = "simulators, models and their tests";
    suite.run_all_but(&parts::tests(), row, variables)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Arguments, Command};

    #[test]
    fn long_implies_all_servers_unless_others_are_named() {
        for (flags, servers) in [
            ("", Servers::Installed),
            ("--fast", Servers::Installed),
            ("--servers fences", Servers::Fences),
            ("--long", Servers::All),
            ("--long --servers installed", Servers::Installed),
        ] {
            let words = ["xtask", "test"]
                .into_iter()
                .chain(flags.split_whitespace());
            let Command::Test(arguments) = Arguments::parse_from(words).command else {
                panic!("{flags}");
            };
            assert_eq!(arguments.servers(), servers, "{flags}");
        }
    }
}
