//! The `demo` command.

use std::process::ExitCode;

use clap::Parser;
use gateway_core::config::Kinds;
use gateway_core::store;
use lockd_demo::command::{self, Role};
use lockd_demo::stage::Embedded;
use lockd_features as _;
use lockd_harness::record::StoreKey;

static KINDS: Kinds = &[&store::KIND];

/// Shows the accident that a lock alone cannot prevent, and how the gateway prevents it.
#[derive(Parser)]
#[command(
    version,
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true,
    after_help = "To see it with a database: cargo run -p loadtest -- demo --upstream postgres"
)]
struct Arguments {
    /// Print one JSON document instead of the timeline.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    role: Option<Role>,
}

fn main() -> ExitCode {
    let Arguments { json, role } = Arguments::parse();
    let result = match role {
        // The demo does not read the exit codes of its nodes.
        Some(role) => role.play::<StoreKey>(KINDS, |_| 1),
        None => command::show_demo::<Embedded>(&(), json),
    };
    result.unwrap_or_else(|error| lockd_harness::program::fail("demo", &error))
}
