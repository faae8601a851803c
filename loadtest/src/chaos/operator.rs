//! Runs `lockd` commands as a cell's operator. This program contains the command line, and acts as
//! `lockd` when it is started under that name.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_testbed::process::{Process, ProcessError};

/// Name of a symbolic link that makes this program act as the `lockd` command.
const LOCKD: &str = "lockd";

/// Timeout for a command. The cell may have no leader for as long as faults continue.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Whether this program was started as the command `lockd`.
#[must_use]
pub fn is_lockd() -> bool {
    let name = std::env::args_os().next();
    name.is_some_and(|name| Path::new(&name).file_name() == Some(LOCKD.as_ref()))
}

/// Returns a link in `directory` under which `program`, this executable, acts as `lockd`.
pub(crate) fn link_as_lockd(program: &Path, directory: &Path) -> Result<PathBuf, ProcessError> {
    let lockd = directory.join(LOCKD);
    if !lockd.exists() {
        let failed = |source| ProcessError::Start {
            name: LOCKD.to_owned(),
            source,
        };
        symlink(program, &lockd).map_err(failed)?;
    }
    Ok(lockd)
}

pub(super) struct Operator {
    /// The path of this executable.
    pub(super) program: PathBuf,
    /// The directory that `lockd init` or `lockd restore` made.
    pub(super) directory: PathBuf,
}

impl Operator {
    /// Runs a command, and returns the first line of its output.
    pub(super) async fn run(&self, arguments: &[&str]) -> Result<String, ProcessError> {
        let config = self.directory.join("operator/client.toml");
        let environment = [("LOCKD_CONFIG".to_owned(), config.display().to_string())];
        let log = self.directory.join("operator.log");
        let lockd = link_as_lockd(&self.program, &self.directory)?;
        let command = Process::start_in(LOCKD, &lockd, arguments, &environment, &log);
        command?.first_line(PATIENCE).await
    }
}
