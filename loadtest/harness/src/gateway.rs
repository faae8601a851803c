//! A gateway as a child process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_testbed::process::{Process, ProcessError};

/// The hidden subcommand that runs a gateway.
pub const GATEWAY_COMMAND: &str = "__gateway";

/// Timeout for the gateway to start serving.
const START_GRACE: Duration = Duration::from_secs(20);

/// A gateway that has not started to serve.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The gateway's process failed to start or exited.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// The gateway did not announce its listening address.
    #[error("the gateway printed {0:?} instead of its address: check that it is lockd's gateway")]
    Announcement(String),
}

/// Returns the path of the configuration of the gateway that runs in `directory`.
#[must_use]
pub fn config_file(directory: &Path) -> PathBuf {
    directory.join("gateway.toml")
}

/// Runs `program` with the subcommand that serves, and does not wait until it does.
///
/// # Errors
/// [`ProcessError`].
pub fn spawn(program: &Path, command: &str, directory: &Path) -> Result<Process, ProcessError> {
    let config = config_file(directory);
    let arguments = [command.as_ref(), "--config".as_ref(), config.as_os_str()];
    let log = directory.join("gateway.log");
    Process::start("the gateway", program, &arguments, &log)
}

/// Like [`spawn`], but waits until the gateway serves, and also returns its address.
///
/// # Errors
/// [`StartError`].
pub async fn start(
    program: &Path,
    command: &str,
    directory: &Path,
) -> Result<(Process, SocketAddr), StartError> {
    let mut gateway = spawn(program, command, directory)?;
    let line = gateway.first_line(START_GRACE).await?;
    let address = line.rsplit(' ').next().and_then(|word| word.parse().ok());
    match address {
        Some(address) => Ok((gateway, address)),
        None => Err(StartError::Announcement(line)),
    }
}
