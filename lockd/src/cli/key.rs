//! `lockd key`: another key for the tickets of a cell.

use std::path::PathBuf;
use std::process::ExitCode;

use super::client::{cell, failure};
use super::exit::Failure;
use super::{audit, output};
use crate::ticket_keys::{Step, rotate};

/// Replaces the key that signs tickets
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Rotate(RotateArgs),
}

/// Replaces the key that signs tickets, in three steps and without a stop
///
/// Without a flag it makes a new key, which gateways have to learn first. With --sign the nodes get
/// it, with --finish gateways forget the old one. After each step it says what is to be done.
#[derive(Debug, clap::Args)]
struct RotateArgs {
    /// The directory that `lockd init` made
    dir: PathBuf,
    /// The second step: the nodes sign with the new key
    #[arg(long)]
    sign: bool,
    /// The third step: tickets of the old key are refused
    #[arg(long, conflicts_with = "sign")]
    finish: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let Command::Rotate(args) = &args.command;
    let (step, now) = match (args.sign, args.finish) {
        (true, _) => (
            Step::Sign,
            "put the key beside `node.toml` of every node that `lockd member ls` shows, and send \
             each a SIGHUP; then go on with --finish",
        ),
        (_, true) => (
            Step::Finish,
            "put the line `ticket_keys` into the `client.toml` of each gateway, and send it a \
             SIGHUP",
        ),
        _ => (
            Step::Announce,
            "put the line `ticket_keys` into the `client.toml` of each gateway, and send it a \
             SIGHUP; then go on with --sign",
        ),
    };
    let changed = rotate(&args.dir, cell(&args.dir)?, step).map_err(failure)?;
    audit::note(&args.dir);
    let written = changed.iter();
    let written = written.map(|path| format!("written:       {}\n", path.display()));
    output::print(&format!(
        "{}now:           {now}\n",
        written.collect::<String>()
    ))?;
    Ok(ExitCode::SUCCESS)
}
