//! `lockd init`: makes the files of a cell.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockd_protocol::limits::{TTL_MAX_MS, TTL_MIN_MS};
use lockd_protocol::{CellId, HostPort, Millis, Token};
use lockd_runtime::logging::say;
use lockd_runtime::machine::quoted;
use lockd_server::provision::init::{self, CellLayout, InitOptions, Predecessor};
use lockd_server::provision::machines;
use paxos::Quorums;

use super::exit::Failure;
use super::{audit, output};

/// Makes a cell: its certificates, its keys, and a directory for each node and client
///
/// Start each node within a day, or its data expires.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The directory for the cell's files; new or empty
    dir: PathBuf,
    /// How many nodes: 1, 3 or 5, on free ports of this machine
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        conflicts_with = "address"
    )]
    nodes: usize,
    /// Address of each node, in order of their numbers, instead of --nodes. A name is looked up
    /// whenever the node is dialled
    #[arg(long, value_name = "HOST:PORT")]
    address: Vec<HostPort>,
    /// Further client identities, besides `client` and `gateway`
    #[arg(long, value_name = "NAME")]
    client: Vec<String>,
    /// How many nodes it takes to elect a leader, with --accept-quorum; majorities if not given
    #[arg(long, value_name = "N", requires = "accept_quorum")]
    prepare_quorum: Option<u8>,
    /// How many nodes must accept a log entry; this and --prepare-quorum must add up to more than
    /// the number of nodes
    #[arg(long, value_name = "N", requires = "prepare_quorum")]
    accept_quorum: Option<u8>,
    /// A token of the cell that this one replaces. New tokens begin above the next multiple of
    /// 2^48, so they are higher than all of the old cell's. Without it, they begin at a random
    /// number below a million
    #[arg(long, value_name = "N")]
    tokens_above: Option<u64>,
    /// The cell replaces one that is lost without a backup. Needs --tokens-above, as `gateway
    /// fences --highest` prints it, and --longest-ttl
    #[arg(long, requires_all = ["tokens_above", "longest_ttl"])]
    after_loss: bool,
    /// The longest TTL, or `hold` time at an agent, that any client of the lost cell had; the new
    /// cell grants no locks for that long. The default TTL of `lockd once` is 2m
    #[arg(long, value_name = "TIME", value_parser = ttl, requires = "after_loss")]
    longest_ttl: Option<Millis>,
}

pub(super) fn ttl(text: &str) -> Result<Millis, String> {
    let time = lockd_runtime::durations::parse(text)?;
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    match (TTL_MIN_MS..=TTL_MAX_MS).contains(&millis) {
        true => Ok(Millis(millis)),
        false => Err("a TTL must be between 500ms and 24h".to_owned()),
    }
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let addresses = match args.address.is_empty() {
        true => vec![init::any_port(); args.nodes],
        false => args.address.clone(),
    };
    let mut clients = InitOptions::default().clients;
    clients.extend(args.client.iter().cloned());
    let quorums = args.prepare_quorum.zip(args.accept_quorum);
    let options = InitOptions {
        addresses,
        clients,
        quorums: quorums.map(|(prepare, accept)| Quorums { prepare, accept }),
        predecessor: args.tokens_above.map(|token| Predecessor {
            token: Token(token),
            longest_ttl: args.longest_ttl,
        }),
    };
    let layout = init::init_at_random_token(&args.dir, &options).map_err(failure)?;
    add_machine_identities(&args.dir, layout.cell, &layout.nodes);
    audit::note(&args.dir);
    if let Some((host, count)) = host_with_majority(&options.addresses) {
        say(format_args!(
            "warning: {count} of the {} nodes are on {host}, so the cell grants no locks while \
             that host is down: give each node a machine of its own",
            options.addresses.len()
        ));
    }
    output::print(&describe(&layout, args.longest_ttl))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the host that has a majority of several nodes, and its number of nodes. A cell that is
/// entirely on loopback is a trial, and has none. Names are compared without being resolved.
fn host_with_majority(addresses: &[HostPort]) -> Option<(String, usize)> {
    if addresses.len() < 2 || addresses.iter().all(HostPort::is_local) {
        return None;
    }
    let hosts: Vec<_> = addresses.iter().map(host).collect();
    hosts.iter().find_map(|host| {
        let count = hosts.iter().filter(|other| *other == host).count();
        (count > hosts.len() / 2).then(|| (host.clone(), count))
    })
}

/// Returns the host of an address, in one form for all of its spellings.
fn host(address: &HostPort) -> String {
    match address.ip() {
        _ if address.is_local() => "localhost".to_owned(),
        Some(socket) => socket.ip().to_canonical().to_string(),
        None => {
            let text = address.to_string();
            let name = text.split(':').next().unwrap_or_default();
            name.trim_end_matches('.').to_lowercase()
        }
    }
}

/// Adds the identities that `lockd setup` installs to new nodes' directories. A failure is only
/// reported, because the nodes exist by now, and work without these identities.
pub(super) fn add_machine_identities(dir: &Path, cell: CellId, nodes: &[PathBuf]) {
    match machines::add_identities(dir, cell, nodes) {
        Ok(messages) => messages.iter().for_each(say),
        Err(error) => say(format_args!(
            "warning: a node's directory lacks the identities for its machine's jobs and gateway: \
             {error}"
        )),
    }
}

/// Returns instructions for starting and using a new cell.
pub(super) fn describe(layout: &CellLayout, pause: Option<Millis>) -> String {
    let mut text = format!("cell {}\n", layout.cell);
    for node in &layout.nodes {
        text.push_str(&format!(
            "start a node:  lockd serve --config {}\n",
            quoted(node)
        ));
    }
    text.push_str(
        "or install it: copy its directory to its machine, and run there: lockd setup DIR \
         --job-user ACCOUNT\n",
    );
    for client in &layout.clients {
        text.push_str(&format!(
            "use it:        lockd status --config {}\n",
            quoted(client)
        ));
    }
    text.push_str(&format!(
        "operate it:    lockd member ls --config {}\n",
        quoted(&layout.operator)
    ));
    if let Some(pause) = pause {
        let pause = humantime::format_duration(pause.into());
        text.push_str(&format!(
            "the cell grants nothing for {pause} after its start: clients of the lost cell may \
             still be using their locks\n"
        ));
    }
    text
}

pub(super) fn failure(error: init::InitError) -> Failure {
    use init::InitError as E;
    match error {
        E::NotEmpty(_)
        | E::Size(_)
        | E::ClientName(_)
        | E::Address(_)
        | E::Tokens(_)
        | E::Membership(_) => Failure::usage(error),
        error => Failure::other(error),
    }
}
