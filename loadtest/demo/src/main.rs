//! The `demo` command.

use std::process::ExitCode;

use clap::Parser;
use lockd_demo::command::{self, Role};
use lockd_demo::story::DemoArgs;
use lockd_features as _;

/// Shows the accident that a lock alone cannot prevent, and how the gateway prevents it.
#[derive(Parser)]
#[command(
    version,
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true
)]
struct Arguments {
    #[command(flatten)]
    demo: DemoArgs,
    #[command(subcommand)]
    role: Option<Role>,
}

fn main() -> ExitCode {
    let Arguments { demo, role } = Arguments::parse();
    let result = match role {
        // The demo does not read the exit codes of its nodes.
        Some(role) => role.play(|_| 1),
        None => command::show_demo(&demo),
    };
    result.unwrap_or_else(|error| lockd_harness::program::fail("demo", &error))
}
