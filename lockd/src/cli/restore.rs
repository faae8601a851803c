//! `lockd restore`: makes a new cell from a backup.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use lockd_client::ClientConfig;
use lockd_protocol::{HostPort, Millis, NodeId};

use super::backup::failure;
use super::exit::{self, Failure};
use super::init::{describe, ttl};
use super::status::ask_leader;
use super::{audit, output, run_async};
use crate::restore::{RestoreOptions, Restored, restore};

/// How long a node of the lost cell gets to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Makes a new cell of a backup, in the place of a cell that is lost for good
///
/// Clients and gateways go on with the files that they have. First stop what is left of the lost
/// cell: as long as that has a leader, there is no restore.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The directory that `lockd backup` made
    backup: PathBuf,
    /// Where to; a new or empty directory
    dir: PathBuf,
    /// Address of each node, in order of their numbers; those of the lost cell if not given
    #[arg(long, value_name = "HOST:PORT")]
    address: Vec<HostPort>,
    /// The directory that `lockd init` made, if it is at hand: the keys and the revoked
    /// certificates are then those of today, not those of the backup
    #[arg(long, value_name = "DIR")]
    cell: Option<PathBuf>,
    /// No client of the lost cell is left that could believe in a lock: begin without locks, and
    /// grant at once
    #[arg(long)]
    without_locks: bool,
    /// The longest TTL or `hold` that any client had, for which nothing is granted
    #[arg(long, value_name = "TIME", value_parser = ttl, conflicts_with = "without_locks")]
    longest_ttl: Option<Millis>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let options = RestoreOptions {
        addresses: args.address.clone(),
        cell: args.cell.clone(),
        without_locks: args.without_locks,
        longest_ttl: args.longest_ttl,
    };
    let restored = restore(&args.backup, &args.dir, &options).map_err(failure)?;
    if let Some(leader) = leader_of_lost(&restored)? {
        std::fs::remove_dir_all(&args.dir).map_err(Failure::other)?;
        return Err(Failure::new(
            exit::REFUSED,
            format!(
                "the cell is not lost: node {leader} leads it. Replace its dead nodes with `lockd \
                 member replace`, or stop all of them"
            ),
        ));
    }
    audit::note(&args.dir);
    let mut text = describe(&restored.layout, restored.pause);
    text.push_str(&format!("{}\n", restored.loss));
    if args.cell.is_none() {
        text.push_str(
            "the ticket key and the revoked certificates are those of the backup: repeat each \
             `lockd client revoke` and `lockd key rotate` that came later\n",
        );
    }
    output::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// The leader of the cell that is said to be lost: two cells with the same id would both grant.
fn leader_of_lost(restored: &Restored) -> Result<Option<NodeId>, Failure> {
    let mut config = ClientConfig::load(&restored.layout.operator).map_err(Failure::other)?;
    config.nodes = restored.lost.iter().map(HostPort::to_string).collect();
    let status = run_async(ask_leader(&config, PATIENCE)).ok();
    let leader = status.filter(|status| status.leading);
    Ok(leader.map(|status| status.node))
}
