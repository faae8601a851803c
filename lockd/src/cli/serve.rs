//! `lockd serve`: runs a node.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockd_core::node::Fatal;
use lockd_runtime::files::{self, Kind};
use lockd_runtime::logging::{self, LogFormat, Traced};
use lockd_server::node::config::NodeConfig;
use lockd_server::node::{self, ServeError};
use paxos::store::StoreError;

use super::console;
use super::exit::{self, Failure};

/// Runs a node of a cell, until SIGTERM or SIGINT
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The node's configuration, as made by `lockd init`
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let failed = |error| Failure::new(exit_code(&error), error);
    let config = NodeConfig::load(&args.config)
        .map_err(|error| of_another(&args.config).unwrap_or_else(|| failed(error.into())))?;
    let console = console::of_node(&args.config, &config)?;
    let traced = Traced {
        service: "lockd-node",
        cell: config.cell(),
    };
    logging::start(config.log_format, "info", Some(traced));
    let ready = |address| match config.log_format {
        LogFormat::Text => logging::say(format_args!("listening on {address}")),
        // With JSON logging, print no extra line: the log already contains the listening address.
        LogFormat::Json => {}
    };
    node::serve_config(&config, console, ready).map_err(failed)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns an error if the file configures something other than a node, and names the file's kind.
fn of_another(config: &Path) -> Option<Failure> {
    let kind = Kind::of(&files::read(config).ok()?)?;
    (kind != Kind::Node).then(|| {
        let config = config.display();
        Failure::usage(format!(
            "{config} is {kind}: give the `node.toml` that `lockd init` made for this node"
        ))
    })
}

/// The exit code by which `lockd serve` tells why a node has ended.
#[must_use]
pub fn exit_code(error: &ServeError) -> u8 {
    match error {
        ServeError::Config(_) => exit::USAGE,
        ServeError::Disk(StoreError::Full { .. }) | ServeError::Store(StoreError::Full { .. }) => {
            exit::DISK_FULL
        }
        ServeError::Disk(_) => exit::DISK_FAILED,
        ServeError::Verdict(verdict) if verdict.disk_failed => exit::DISK_FAILED,
        ServeError::Verdict(_)
        | ServeError::Expired(_)
        | ServeError::OtherDisk { .. }
        | ServeError::OtherCell { .. }
        | ServeError::Revoked { .. } => exit::NOT_ITSELF,
        ServeError::Store(
            StoreError::Missing { .. }
            | StoreError::Vanished { .. }
            | StoreError::Copied { .. }
            | StoreError::Incomplete { .. }
            | StoreError::WrongCell { .. }
            | StoreError::WrongNode { .. },
        ) => exit::NOT_ITSELF,
        ServeError::Store(StoreError::Damaged { .. }) | ServeError::OnlyCopyDamaged { .. } => {
            exit::DISK_FAILED
        }
        ServeError::Fatal(Fatal::Diverged { .. }) => exit::DISK_FAILED,
        ServeError::Fatal(Fatal::Removed { .. }) => exit::REMOVED,
        _ => exit::OTHER,
    }
}
