//! `lockd man`: generates the man pages from the definition of the flags.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::CommandFactory as _;
use lockd_runtime::manual;

use super::exit::Failure;
use super::{Cli, output};

/// Prints the man page, or writes the pages of all subcommands to a directory
///
/// For instance: `lockd man /usr/local/share/man/man1`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Write every page to this directory, as lockd.1, lockd-lock.1 and so on
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    match &args.dir {
        Some(dir) => manual::write_pages(Cli::command(), dir)
            .map_err(|error| Failure::other(format!("cannot write to {}: {error}", dir.display()))),
        None => output::print(&manual::page(Cli::command()).map_err(Failure::other)?),
    }?;
    Ok(ExitCode::SUCCESS)
}
