//! `lockd backup`: backs a cell up, from the data of one node.

use std::path::PathBuf;
use std::process::ExitCode;

use lockd_server::node::config::NodeConfig;
use lockd_server::provision::backup::{Backup, BackupError};
use lockd_server::provision::succession;

use super::exit::Failure;
use super::{audit, output};

/// Writes a backup of the cell from one node's data. The node may be running
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The node's configuration
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The directory to write the backup to; it must not exist yet
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// The directory that `lockd init` made, if it is available: the backup then also contains the
    /// key of the cell's certificate authority, which a restore needs
    #[arg(long, value_name = "DIR")]
    cell: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let config = NodeConfig::load(&args.config).map_err(Failure::usage)?;
    let backup = Backup::take(&config, args.cell.as_deref(), &args.to).map_err(failure)?;
    if let Some(dir) = &args.cell {
        super::client::warn(succession::check(dir, backup.cell).map_err(Failure::other)?);
    }
    audit::note(args.cell.as_deref().unwrap_or(&args.to));
    let state = &backup.state;
    let mut text = format!(
        "cell {}: {} sessions, {} locks, tokens up to {}\n",
        backup.cell,
        state.session_count(),
        state.lock_count(),
        state.last_token(),
    );
    if args.cell.is_none() {
        text.push_str(
            "the authority's key is not in it (the CA key, ca-key.pem): to restore this backup, \
             you also need the directory that `lockd init` made, unless you use your own \
             authority\n",
        );
    }
    output::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn failure(error: BackupError) -> Failure {
    match error {
        BackupError::Exists(_) => Failure::usage(error),
        BackupError::Part(error) => super::init::failure(error),
        error => Failure::other(error),
    }
}
