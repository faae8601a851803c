//! `lockd key`: rotates the key that signs a cell's tickets.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use lockd_runtime::machine::quoted;
use lockd_server::provision::cell_directory;
use lockd_server::provision::init::{InitError, TICKET_KEY_FILE};
use lockd_server::provision::ticket_keys::{
    Step, keys_of_gateways, line_for_gateways, rotate, signing_key,
};

use super::client::{cell, check_addresses, failure, warn};
use super::exit::Failure;
use super::survey::{Node, survey};
use super::{audit, output, run_async};

/// How long to wait for the nodes to load a ticket key that was just put in place.
const RELOAD_TIME: Duration = Duration::from_secs(4);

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

/// Replaces the key that signs tickets, in three steps and without downtime
///
/// Without a flag it makes a new key, which gateways have to learn first. With --sign the nodes get
/// it, with --finish gateways forget the old one. Each step prints instructions for the next.
#[derive(Debug, clap::Args)]
struct RotateArgs {
    /// The directory that `lockd init` made
    dir: PathBuf,
    /// The second step of the rotation: the nodes sign with the new key
    #[arg(long)]
    sign: bool,
    /// The third step of the rotation: tickets of the old key are refused
    #[arg(long, conflicts_with = "sign")]
    finish: bool,
    /// Finish the rotation even if a node signs with the old key, or does not answer
    #[arg(long, requires = "finish")]
    force: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let Command::Rotate(args) = &args.command;
    let (step, now) = match (args.sign, args.finish) {
        (true, _) => (
            Step::Sign,
            "put the new key beside `node.toml` of every node that `lockd member ls` shows; wait \
             until all locks granted before that are released; then continue with --finish",
        ),
        (_, true) => (
            Step::Finish,
            "put this line into the `client.toml` of each gateway",
        ),
        _ => (
            Step::Announce,
            "put this line into the `client.toml` of each gateway; then continue with --sign",
        ),
    };
    let cell = cell(&args.dir)?;
    let mut text = String::new();
    if step == Step::Finish
        && !args.force
        && let Some(key) = signing_key(&args.dir, cell).map_err(failure)?
    {
        text = check_signers(&args.dir, &key)?;
    }
    let known = keys_of_gateways(&args.dir).unwrap_or_default();
    let changed = rotate(&args.dir, cell, step).map_err(failure)?;
    if step == Step::Finish && known == keys_of_gateways(&args.dir).map_err(failure)? {
        warn(Some(format!(
            "no rotation was under way, so this command retired no key; `lockd key rotate {}` \
             begins one",
            quoted(&args.dir)
        )));
    }
    audit::note(&args.dir);
    for path in changed {
        text.push_str(&format!("written:       {}\n", path.display()));
    }
    text.push_str(&format!("now:           {now}\n"));
    if step != Step::Sign {
        text.push_str(&(line_for_gateways(&args.dir).map_err(failure)? + "\n"));
    }
    output::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// Refuses to finish a key rotation if a node may still sign with another key than `key`: when that
/// node leads, gateways would refuse every ticket. Returns a line for each thing that could not be
/// checked.
fn check_signers(dir: &Path, key: &str) -> Result<String, Failure> {
    let skipped = |reason: String| {
        format!(
            "not checked:   whether all nodes sign with the new key, because {reason}. The \
             rotation goes on: before you change the gateways, check that `lockd status` does not \
             warn of different ticket keys\n"
        )
    };
    let config = match cell_directory::inspector(dir) {
        Ok(config) => config,
        Err(error @ InitError::NoClient(_)) => return Ok(skipped(error.to_string())),
        Err(error) => return Err(failure(error)),
    };
    let nodes = run_async(async {
        let end = Instant::now() + RELOAD_TIME;
        loop {
            let nodes = survey(&config.clone().into()).await;
            let mut keys = nodes.iter().filter_map(Node::ticket_key);
            if keys.all(|used| used == key) || Instant::now() >= end {
                return Ok(nodes);
            }
            tokio::time::sleep(RELOAD_TIME / 8).await;
        }
    })?;
    // It is normal that no node answers, because the CA's key is often kept on a machine without
    // access to the cell.
    if nodes.iter().all(|node| node.status.is_err()) {
        let advice = check_addresses(dir);
        return Ok(skipped(format!("no node answers ({advice})")));
    }
    let mut problems = Vec::new();
    let file = dir.join(TICKET_KEY_FILE);
    for node in &nodes {
        let name = node.name();
        match node.ticket_key() {
            Some(used) if used == key => {}
            Some(_) => problems.push(format!(
                "{name} signs with the old key: put {} beside its `node.toml`",
                file.display()
            )),
            None => problems.push(format!(
                "{name} does not say which key it signs with: check that it runs and is reachable"
            )),
        }
    }
    match problems.is_empty() {
        true => Ok(String::new()),
        false => Err(Failure::usage(format!(
            "{}; then try again, or give --force",
            problems.join("; ")
        ))),
    }
}
