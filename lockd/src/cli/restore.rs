//! `lockd restore`: makes a new cell from a backup.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use lockd_client::{Cells, ClientConfig, ConnectError, probe};
use lockd_protocol::{HostPort, Millis, NodeId};
use lockd_runtime::logging::say;
use lockd_runtime::machine::quoted;
use lockd_server::provision::restore::{Restore, RestoreOptions, Restored};
use tokio::task::JoinSet;

use super::backup::failure;
use super::exit::{self, Failure};
use super::init::{describe, ttl};
use super::{audit, output, run_async};

/// The timeout for an answer from a node of the lost cell.
const PATIENCE: Duration = Duration::from_secs(2);

/// Makes a new cell from a backup, to replace a cell that is lost for good
///
/// Clients and gateways keep working with their existing files. First stop the surviving nodes of
/// the lost cell: the restore is refused as long as they have a leader.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The directory that `lockd backup` made
    backup: PathBuf,
    /// The directory for the restored cell; new or empty
    dir: PathBuf,
    /// Address of each node, in order of their numbers; those of the lost cell if not given
    #[arg(long, value_name = "HOST:PORT")]
    address: Vec<HostPort>,
    /// The directory that `lockd init` or the last restore made, if it is available. Its
    /// revocations are merged with those of the backup, and the newer ticket key is used
    #[arg(long, value_name = "DIR")]
    cell: Option<PathBuf>,
    /// The file with the current ticket key, if the backup and --cell have different keys and the
    /// command cannot tell which is newer
    #[arg(long, value_name = "FILE")]
    ticket_key: Option<PathBuf>,
    /// The `client.toml` with which to ask whether the cell still has a leader; needed only with
    /// your own certificate authority
    #[arg(long, value_name = "FILE")]
    ask_as: Option<PathBuf>,
    /// Begin without locks, and grant at once. Only safe if no client of the lost cell is left that
    /// could believe it holds a lock
    #[arg(long)]
    without_locks: bool,
    /// The longest TTL, or `hold` time at an agent, that any client had; the restored cell grants
    /// nothing for this long. At least the longest one in the backup. The default TTL of `lockd
    /// once` is 2m
    #[arg(long, value_name = "TIME", value_parser = ttl, conflicts_with = "without_locks")]
    longest_ttl: Option<Millis>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let options = RestoreOptions {
        addresses: args.address.clone(),
        cell: args.cell.clone(),
        ticket_key: args.ticket_key.clone(),
        without_locks: args.without_locks,
        longest_ttl: args.longest_ttl,
    };
    let restore = Restore::check(&args.backup, &options).map_err(failure)?;
    let identity = args.ask_as.as_ref().map(Cells::load_own).transpose();
    let client = restore.client(identity.map_err(Failure::usage)?);
    let client = client.map_err(Failure::other)?;
    let newest = run_async(look_for_survivors(client, restore.has_own_authority()))?;
    let outdated = restore.address_warning();
    let restored = restore.finish(&args.dir, newest).map_err(failure)?;
    audit::note(&args.dir);
    output::print(&report(args, &restored))?;
    restored.prefix_messages.iter().for_each(say);
    super::client::warn(outdated);
    Ok(ExitCode::SUCCESS)
}

/// Fails if the cell that is said to be lost may have a leader, because two cells with the same id
/// would both grant. Returns the highest node number that a surviving node knows.
async fn look_for_survivors(client: ClientConfig, own_authority: bool) -> Result<NodeId, Failure> {
    let (mut asked, mut asking) = (BTreeSet::new(), JoinSet::new());
    let (mut next, mut newest) = (client.nodes.clone(), NodeId(0));
    loop {
        for address in next.drain(..).filter(|it| asked.insert(it.clone())) {
            let client = client.clone();
            asking.spawn(async move { (probe(&client, &address, PATIENCE).await, address) });
        }
        let Some(answer) = asking.join_next().await else {
            return Ok(newest);
        };
        let refusal = match answer.map_err(Failure::other)? {
            (Ok(status), _) if status.leading => format!(
                "the cell is not lost: node {} leads it. Replace its dead nodes with `lockd \
                 member replace`, or stop all of them",
                status.node
            ),
            (Ok(status), _) => {
                newest = newest.max(status.newest).max(status.node);
                next.extend(status.members.into_iter().map(|(_, address)| address));
                continue;
            }
            (Err(ConnectError::Unreachable { .. }), _) => continue,
            // Skip a node that rejects this client: the lost cell would have accepted it, so that
            // node belongs to another cell.
            (Err(_), _) if !own_authority => continue,
            (Err(error), address) => format!(
                "the cell may not be lost: a node at {address} cannot be asked ({error}). Stop \
                 it, or give a client that it accepts with --ask-as"
            ),
        };
        return Err(Failure::new(exit::REFUSED, refusal));
    }
}

fn report(args: &Args, restored: &Restored) -> String {
    let mut text = describe(&restored.layout, restored.pause);
    for member in &restored.members {
        let (id, address) = (member.id, &member.address);
        text.push_str(&format!("address:       node {id} at {address}\n"));
    }
    text.push_str(&format!("{}\n", restored.loss));
    if let Some(missing) = &restored.missing {
        text.push_str(&format!(
            "an earlier restore of this backup made the cell directory {}, which is no longer \
             there. If you moved that directory and passed it as --cell, nothing is missing. \
             Otherwise the new cell lacks the revocations and key rotations made after that \
             restore: repeat `lockd client revoke` and `lockd key rotate` for them\n",
            missing.display()
        ));
    }
    if let Some(united) = &restored.united {
        text.push_str(&format!(
            "an earlier restore of this backup made {}, whose revocations and ticket key were \
             also used: if that was only a test, delete {} and the `restored-into` files of the \
             backup and of --cell, and restore again\n",
            united.display(),
            args.dir.display()
        ));
    }
    for dir in &restored.unmarked {
        text.push_str(&format!(
            "{} could not be marked as replaced, so commands will not refuse that outdated \
             directory: use only {} from now on\n",
            dir.display(),
            args.dir.display()
        ));
    }
    if args.cell.is_none() {
        text.push_str(
            "the ticket key and the revoked certificates are those of the backup and of its known \
             restores: repeat each `lockd client revoke` and `lockd key rotate` that they lack, \
             and do not use the lost cell's directory again\n",
        );
    }
    if args.cell.is_none() && restored.prefix_messages.is_empty() {
        text.push_str(
            "the backup records no `[[prefix]]` tables: if your clients have any, add them to the \
             new client-template.toml and operator/client.toml\n",
        );
    }
    if restored.was_rotating {
        text.push_str(&format!(
            "a replacement of the ticket key had begun, but the restored nodes sign with the old \
             key: begin again with `lockd key rotate {}`\n",
            quoted(&args.dir)
        ));
    }
    if restored.was_retiring {
        text.push_str(&format!(
            "the ticket key was replaced, but gateways may still accept the old one: copy \
             `ticket_keys` from {} to the client.toml of each gateway\n",
            restored.layout.operator.display()
        ));
    }
    if !restored.numbers_noted {
        text.push_str(
            "the new node numbers could not be noted in the backup: give --cell with the new \
             directory if you restore it again, so that no number is reused\n",
        );
    }
    if !restored.requests.is_empty() {
        text.push_str(
            "the cell uses your own authority: before you start the nodes, have it sign each of \
             these requests, and save the certificate as cert.pem beside the request\n",
        );
    }
    for (path, names) in &restored.requests {
        text.push_str(&format!("  {}  for {}\n", path.display(), names.join(", ")));
    }
    text
}
