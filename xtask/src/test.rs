//! `cargo xtask test`: the tests of the product on the installed databases.
//!
//! These are the unit tests, the simulators, the relays' models, and the end-to-end tests of the
//! cell and of the SQL fences. `parts.rs` has the rest of the check. None needs the rights of
//! `rights.rs`.

use crate::check::{self, Job};
use crate::long::{Long, LongArgs};
use crate::parts::Part;
use crate::versions::Servers;
use crate::{Failure, step, surroundings};

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct TestArgs {
    /// Has no effect: linters, API documentation and other languages have commands of their own.
    #[arg(long, conflicts_with = "long")]
    fast: bool,
    /// Databases that the gateway is tested with. The default is `installed`, or `all` with --long.
    #[arg(long, value_enum)]
    servers: Option<Servers>,
    /// Also run `cargo xtask rest`, and then every part of `cargo xtask long`. Takes many hours.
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
    let mut jobs = check::TEST.to_vec();
    surroundings::within(|variables| {
        if arguments.long {
            jobs.extend(Part::ALL.map(Job::Part));
            let mut long = LongArgs::all();
            if arguments.servers() != Servers::All {
                long.parts.retain(|part| *part != Long::Servers);
            }
            return step::all([check::run(&jobs, variables), long.run(variables)]);
        }
        jobs.extend(match arguments.servers() {
            Servers::Installed => None,
            Servers::Fences => Some(Job::Part(Part::Versions)),
            Servers::All => Some(Job::AllServers),
        });
        let result = check::run(&jobs, variables);
        println!(
            "xtask: `cargo xtask rest` runs the other tests, including all that need namespaces or \
             attach strace to a running node"
        );
        result
    })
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
