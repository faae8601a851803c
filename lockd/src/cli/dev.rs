//! `lockd dev`: a whole cell in this process.

use std::path::PathBuf;
use std::process::ExitCode;

use lockd_runtime::logging::{self, LogFormat};
use lockd_runtime::machine::quoted;
use lockd_server::dev::DevCell;
use tokio::signal::unix::{SignalKind, signal};

use super::exit::Failure;
use super::{output, run_async};

/// Runs a cell of three nodes in this process, for development; Ctrl-C ends it
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Keep the cell in this directory, so that its configuration survives a restart
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn run(args: Args) -> Result<ExitCode, Failure> {
    logging::start(LogFormat::Text, "warn", None);
    // Catch signals first, so that a temporary cell is removed even after an early signal.
    run_async(async {
        let catch = |kind| signal(kind).map_err(Failure::other);
        let mut interrupt = catch(SignalKind::interrupt())?;
        let mut terminate = catch(SignalKind::terminate())?;
        let cell = DevCell::start(args.dir).map_err(Failure::other)?;
        let config = cell.client_config();
        let absolute = quoted(&std::path::absolute(&config).map_err(Failure::other)?);
        let (word, config) = (quoted(&config), config.display());
        output::print(&format!(
            "client configuration: {config}\n\
             try:                  lockd lock --config {word} my-lock -- env\n\
             export LOCKD_CONFIG={absolute}\n\
             ready\n"
        ))?;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        drop(cell);
        Ok(ExitCode::SUCCESS)
    })
}
