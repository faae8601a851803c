//! Finding the client's configuration, and connecting with it.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_client::{Cells, Client, ClientBuilder, ConfigSource, NodeAccess};
use lockd_runtime::logging;
use lockd_runtime::machine::{JOB_CLIENT_CONFIG, Machine};
use lockd_runtime::reload::Reloads;

use super::exit::Failure;

/// Interval at which a long-running command checks for a renewed certificate.
const READ_AGAIN: Duration = Duration::from_secs(60 * 60);

/// The `--config` flag, shared by every subcommand that talks to a cell.
#[derive(Debug, Clone, clap::Args, serde::Serialize, serde::Deserialize)]
pub(super) struct ConfigArgs {
    /// The client's configuration; else $LOCKD_IDENTITY or $LOCKD_CONFIG, else ./client.toml, else
    /// the one that `lockd setup` installed
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// The locks that a query concerns, which determine the cell to ask.
#[derive(Clone, Copy)]
pub(super) enum About<'a> {
    /// The query concerns no particular locks, so it goes to the configuration's own cell.
    OwnCell,
    Lock(&'a str),
    Prefix(&'a str),
}

impl ConfigArgs {
    pub(super) fn of(path: PathBuf) -> ConfigArgs {
        ConfigArgs { config: Some(path) }
    }

    /// Reads the configuration of the cell that `client.toml` itself describes, ignoring any other
    /// cells that it names.
    pub(super) fn load(&self) -> Result<NodeAccess, Failure> {
        self.source()?.load_access().map_err(Failure::usage)
    }

    /// Reads the configurations of all cells.
    pub(super) fn load_cells(&self) -> Result<Cells, Failure> {
        self.source()?.load().map_err(Failure::usage)
    }

    /// Reads the configuration of the cell that owns all of `locks`, for a query to one node.
    pub(super) fn load_for(&self, locks: About<'_>) -> Result<NodeAccess, Failure> {
        let cells = self.load_cells()?;
        let map = cells.map();
        let wanted = match locks {
            About::OwnCell => vec![cells.own().cell],
            About::Lock(name) => vec![map.cell_of(name)],
            About::Prefix(prefix) => map.cells_under(prefix),
        };
        let mut configs = cells.configs().iter();
        match wanted.as_slice() {
            [cell] => Ok(NodeAccess {
                config: configs
                    .find(|it| it.cell == *cell)
                    .unwrap_or(cells.own())
                    .clone(),
                transport: cells.transport(),
            }),
            _ => Err(Failure::usage(
                "these locks belong to several cells, and --stale asks one node: give --config \
                 with the file of one cell, or leave out --stale",
            )),
        }
    }

    /// Returns the path of the configuration, if it comes from a file.
    pub(super) fn file(&self) -> Option<PathBuf> {
        match self.source() {
            Ok(ConfigSource::File(path)) => Some(path),
            _ => None,
        }
    }

    /// Returns the variables that lead a job's clients to this configuration from any directory,
    /// and with `None` the variable to remove. A job inherits `LOCKD_IDENTITY` if that is in use.
    pub(super) fn variables(&self) -> Result<Vec<(&'static str, Option<OsString>)>, Failure> {
        let Some(file) = self.file() else {
            return Ok(Vec::new());
        };
        let file = absolute(&file).map_err(|error| {
            Failure::usage(format!(
                "cannot find the directory of the client's configuration: {error}"
            ))
        })?;
        Ok(vec![
            ("LOCKD_CONFIG", Some(file.into())),
            ("LOCKD_IDENTITY", None),
        ])
    }

    /// Reports a `--config` that takes a job away from the cell that its environment names.
    pub(super) fn warn_of_other_cell(&self, cells: &Cells) {
        let is_set = |name: &&str| std::env::var_os(name).is_some_and(|it| !it.is_empty());
        if self.config.is_some()
            && let Some(name) = ["LOCKD_CONFIG", "LOCKD_IDENTITY"].into_iter().find(is_set)
            && let Ok(named) = ConfigSource::from_env().and_then(|source| source.load_own())
            && named.cell != cells.own().cell
        {
            logging::say(format_args!(
                "the command gets the identity of --config, although {name} names another cell; \
                 to use that cell inside the command, set LOCKD_CONFIG there"
            ));
        }
    }

    fn source(&self) -> Result<ConfigSource, Failure> {
        if let Some(path) = &self.config {
            return Ok(ConfigSource::File(path.clone()));
        }
        match ConfigSource::from_env().map_err(Failure::usage)? {
            ConfigSource::File(path) if path.as_os_str() == "client.toml" && !path.exists() => {
                let machine = Machine::from_env(false).map_err(Failure::usage)?;
                let installed = machine.path(JOB_CLIENT_CONFIG);
                // A file that the user has named may be of another cell, so it has no substitute.
                let is_named = std::env::var_os("LOCKD_CONFIG").is_some_and(|it| !it.is_empty());
                if !is_named && installed.exists() {
                    return Ok(ConfigSource::File(installed));
                }
                Err(Failure::usage(
                    "no client configuration: give --config FILE, set LOCKD_CONFIG or \
                     LOCKD_IDENTITY, or run where there is a client.toml (`lockd init` and \
                     `lockd dev` write one)",
                ))
            }
            source => Ok(source),
        }
    }

    /// Returns a client builder for the configured cells.
    pub(super) fn client(&self) -> Result<ClientBuilder, Failure> {
        Ok(Client::builder()
            .leave_lost_sessions()
            .cells(self.load_cells()?))
    }

    /// Periodically reloads the client's configuration, to pick up a renewed certificate.
    pub(super) async fn keep_reading(&self, client: &Client) -> Infallible {
        loop {
            tokio::time::sleep(READ_AGAIN).await;
            // Ignore errors in reloading the configuration: a file may be only partly written.
            if let Ok(cells) = self.load_cells() {
                let _ = client.reload_cells(cells);
            }
        }
    }

    /// Starts to watch the files of the configuration, and to handle SIGHUP. Needs a runtime.
    pub(super) fn reloads(&self) -> Result<Reloads, Failure> {
        Ok(match self.source()? {
            ConfigSource::File(path) => Reloads::of_client(path),
            _ => Reloads::of_files(Vec::new()),
        })
    }

    /// Connects a client without a session, for queries only.
    pub(super) async fn observer(&self) -> Result<Client, Failure> {
        let client = self.client()?.without_session();
        Ok(client.connect().await?)
    }
}

/// Returns an absolute path without `..`, which some clients resolve without regard to symbolic
/// links. Keeps the links behind the last `..`, because a renewal may replace them.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let Some(directory) = path.ancestors().find(|it| it.ends_with("..")) else {
        return Ok(path);
    };
    let rest = path.strip_prefix(directory).map_err(io::Error::other)?;
    Ok(directory.canonicalize()?.join(rest))
}
