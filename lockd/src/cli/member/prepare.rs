//! `lockd member prepare` creates the directory of a joining node; `adopt-data` validates a node's
//! data after a move.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockd_client::protocol::NodeId;
use lockd_client::protocol::client::Status;
use lockd_protocol::HostPort;
use lockd_protocol::roles::Role;
use lockd_runtime::machine::quoted;
use lockd_server::node::config::{MemberConfig, NodeConfig};
use lockd_server::provision::cell_directory;
use lockd_server::provision::init::{
    InitError, PrepareOptions, any_port, newest_prepared, prepare,
};
use lockd_server::provision::requests::REQUEST_FILE;
use lockd_server::provision::storage::take_turn;
use paxos::store::FileStore;

use super::PATIENCE;
use crate::cli::client::{cell, check_addresses, warn};
use crate::cli::exit::{self, Failure};
use crate::cli::init::add_machine_identities;
use crate::cli::status::ask_leader;
use crate::cli::{output, run_async};

/// Makes the directory of a node that is to join the cell
///
/// The cell must be reachable, because it knows the members and their numbers. Start the node
/// within a day, or its data expires.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The directory that `lockd init` made. It needs the certificate authority's key, unless you
    /// use your own authority
    dir: PathBuf,
    /// The new node's address; a free port of this machine if not given
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<HostPort>,
}

/// Makes a node's data valid where it is now, after its directory was moved as a whole
///
/// An incomplete copy is refused. Start the node only once the original directory is gone for good:
/// with two nodes on the same data, or with data from a backup, the cell could grant a lock twice.
#[derive(Debug, clap::Args)]
pub(super) struct AdoptArgs {
    /// The node's configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let cell = cell(&args.dir)?;
    let config = cell_directory::inspector(&args.dir).map_err(Failure::usage)?;
    let address = args.address.clone().unwrap_or_else(any_port);
    // Ask the leader, because only the running cell knows its members' node numbers and addresses.
    let status = run_async(ask_leader(&config.into(), PATIENCE)).map_err(|mut failure| {
        if failure.code == exit::UNREACHABLE {
            let advice = check_addresses(&args.dir);
            failure.message += &format!("; the members come from the running cell: {advice}");
        }
        failure
    })?;
    let _turn = take_turn(&args.dir).map_err(Failure::usage)?;
    let node = next_number(&status, &args.dir).map_err(Failure::usage)?;
    let options = PrepareOptions {
        cell,
        node,
        address,
        members: members(&status),
    };
    let (path, address) = prepare(&args.dir, &options).map_err(Failure::usage)?;
    add_machine_identities(&args.dir, cell, std::slice::from_ref(&path));
    crate::cli::audit::note(&args.dir);
    let address = match address.is_reachable() {
        true => address.to_string(),
        false => "HOST:PORT".to_owned(),
    };
    let change = match status.members.iter().find(|(_, known)| *known == address) {
        Some((old, _)) => format!("replace {old} --with {node}"),
        None => format!("add {node}"),
    };
    // The operator's identity may have been moved out of the cell's directory.
    let operator = args.dir.join("operator/client.toml");
    let config = match operator.exists() {
        true => format!(" --config {}", quoted(&operator)),
        false => String::new(),
    };
    output::print(&format!(
        "node {node}\n{}start it:      lockd serve --config {}\n\
         or install it: lockd setup node-{node} --job-user ACCOUNT\n\
         let it vote:   lockd member {change} --address {}{config}\n",
        describe_request(&path, node),
        quoted(&path),
        quoted(&address)
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns instructions for getting a new node's certificate signed by the user's own CA, or an
/// empty string if the node has no certificate signing request.
fn describe_request(config: &Path, node: NodeId) -> String {
    let request = config.with_file_name(REQUEST_FILE);
    if !request.exists() {
        return String::new();
    }
    let mut text = format!(
        "certify it:    have your own authority sign {} for {}, and save the certificate as \
         cert.pem beside it\n",
        request.display(),
        Role::Node(node).dns_names().join(", ")
    );
    if !config.with_file_name("crl.pem").exists() {
        text.push_str(
            "revocations:   your authority's revocation list was not found; if the other nodes \
             have one, copy their crl.pem and the line `crl` of their node.toml\n",
        );
    }
    text
}

/// Returns a node number that no member ever had, and that no node prepared in `dir` was given.
fn next_number(status: &Status, dir: &Path) -> Result<NodeId, InitError> {
    let mut next = status.newest.max(newest_prepared(dir)?).0 + 1;
    // The first release of lockd did not record the node numbers that it assigned, so check for
    // their directories.
    while dir.join(format!("node-{next}")).exists() {
        next += 1;
    }
    Ok(NodeId(next))
}

fn members(status: &Status) -> Vec<MemberConfig> {
    let members = status.members.iter();
    let parsed = members.filter_map(|(id, address)| {
        let address = address.parse().ok()?;
        Some(MemberConfig { id: id.0, address })
    });
    parsed.collect()
}

pub(super) fn adopt(args: &AdoptArgs) -> Result<ExitCode, Failure> {
    let config = NodeConfig::load(&args.config).map_err(Failure::usage)?;
    FileStore::adopt(&config.data).map_err(Failure::other)?;
    let obstacle = lockd_server::node::check_data(&config).err();
    warn(obstacle.map(|error| {
        format!("the data is adopted at its new location, but the node will not start: {error}")
    }));
    Ok(ExitCode::SUCCESS)
}
