//! Replaces a node with a new one as an operator would, with the `lockd` commands.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use lockd_demo::cell::{NODE_COMMAND, listen_at};
use lockd_protocol::NodeId;
use lockd_servers::process::{Process, ProcessError};
use tokio::time::sleep;

use super::network::Network;
use super::network::links::Host;

/// Name of a symbolic link that makes this program act as the `lockd` command.
const LOCKD: &str = "lockd";

/// Timeout for a command. The cell may have no leader for as long as faults continue.
const PATIENCE: Duration = Duration::from_secs(60);

/// Pause before a command is retried.
const AGAIN: Duration = Duration::from_millis(200);

/// Whether this program was started as the command `lockd`.
#[must_use]
pub fn is_lockd() -> bool {
    let name = std::env::args_os().next();
    name.is_some_and(|name| Path::new(&name).file_name() == Some(LOCKD.as_ref()))
}

/// A node that has joined.
pub(super) struct Joined {
    pub(super) old: NodeId,
    pub(super) new: NodeId,
    pub(super) config: PathBuf,
    pub(super) program: PathBuf,
    pub(super) process: Process,
}

pub(super) struct Joining {
    pub(super) network: Rc<Network>,
    pub(super) program: PathBuf,
    /// The cell's directory.
    pub(super) directory: PathBuf,
    pub(super) old: NodeId,
    pub(super) new: NodeId,
}

impl Joining {
    /// Creates and starts the new node, and swaps it for the old one.
    ///
    /// # Errors
    /// The error message of the step that failed.
    pub(super) async fn run(self) -> Result<Joined, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let number = u8::try_from(self.new.0).map_err(|error| text(&error))?;
        let (known, own) = self.network.node(number);
        let (old, new) = (self.old.to_string(), self.new.to_string());
        let (directory, address) = (self.directory.display().to_string(), known.to_string());
        let prepare = ["prepare", &directory, "--address", &address];
        let said = self.operate(&prepare).await?;
        if said != format!("node {new}") {
            return Err(format!("the new node should be node {new}: {said}"));
        }
        let config = self.directory.join(format!("node-{new}/node.toml"));
        listen_at(&config, own).map_err(|error| text(&error))?;
        let program = self.network.program(Host::Node(number), &[]);
        let program = program.map_err(|error| text(&error))?;
        let log = self.directory.join(format!("node-{new}.log"));
        let arguments = [
            NODE_COMMAND.as_ref(),
            "--config".as_ref(),
            config.as_os_str(),
        ];
        let process = Process::start(&format!("node {new}"), &program, &arguments, &log);
        let process = process.map_err(|error| text(&error))?;
        let replace = ["replace", &old, "--with", &new, "--address", &address];
        self.operate(&replace).await?;
        Ok(Joined {
            old: self.old,
            new: self.new,
            config,
            program,
            process,
        })
    }

    /// Retries a `lockd member` command until it succeeds, and returns the first line of its
    /// output.
    async fn operate(&self, arguments: &[&str]) -> Result<String, String> {
        let give_up = tokio::time::Instant::now() + PATIENCE;
        let replaced = format!("node {} is no member of the cell", self.old);
        loop {
            match self.command(arguments).await {
                Ok(said) => return Ok(said),
                // An earlier attempt succeeded, but its answer was lost.
                Err(error) if error.to_string().contains(&replaced) => return Ok(replaced),
                Err(error) if tokio::time::Instant::now() > give_up => {
                    return Err(format!("`lockd member {}`: {error}", arguments.join(" ")));
                }
                Err(_) => sleep(AGAIN).await,
            }
        }
    }

    async fn command(&self, arguments: &[&str]) -> Result<String, ProcessError> {
        let config = self.directory.join("operator/client.toml");
        let environment = [("LOCKD_CONFIG".to_owned(), config.display().to_string())];
        let arguments = [&["member"], arguments].concat();
        let log = self.directory.join("operator.log");
        let lockd = self.directory.join(LOCKD);
        if !lockd.exists() {
            let failed = |source| ProcessError::Start {
                name: LOCKD.to_owned(),
                source,
            };
            symlink(&self.program, &lockd).map_err(failed)?;
        }
        let command = Process::start_in(LOCKD, &lockd, &arguments, &environment, &log);
        command?.first_line(PATIENCE).await
    }
}
