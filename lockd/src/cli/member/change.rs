//! `lockd member add`, `remove`, `replace` and `move`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use lockd_client::protocol::NodeId;
use lockd_client::protocol::client::{MemberChange, ReconfigureRefusal, Status};
use lockd_client::{Client, NodeAccess, QueryError, ReconfigureError, nodes_line};
use lockd_protocol::HostPort;
use lockd_runtime::{durations, logging};

use super::PATIENCE;
use crate::cli::config::ConfigArgs;
use crate::cli::exit::{self, Failure};
use crate::cli::status::ask_leader;
use crate::cli::{output, run_async};

/// The pause before a request to change the membership is retried.
const AGAIN: Duration = Duration::from_millis(200);

/// The timeout for the status of a slow cell doubles up to this.
const PATIENCE_MAX: Duration = Duration::from_secs(10);

/// Makes a prepared and running node a voting member, once it has caught up
#[derive(Debug, clap::Args)]
pub(super) struct AddArgs {
    /// The node's number, as `lockd member prepare` gave it
    id: u64,
    /// The address at which other nodes and clients reach the node
    #[arg(long, value_name = "HOST:PORT")]
    address: HostPort,
    #[command(flatten)]
    common: CommonArgs,
}

/// Removes a node from the cell for good
#[derive(Debug, clap::Args)]
pub(super) struct RemoveArgs {
    /// The number of the node to remove
    id: u64,
    #[command(flatten)]
    common: CommonArgs,
}

/// Replaces a member of the cell with a new node, in one step
#[derive(Debug, clap::Args)]
pub(super) struct ReplaceArgs {
    /// The number of the node that leaves
    old: u64,
    /// The number of the node that joins
    #[arg(long, value_name = "NEW")]
    with: u64,
    /// The address at which other nodes and clients reach the new node
    #[arg(long, value_name = "HOST:PORT")]
    address: HostPort,
    #[command(flatten)]
    common: CommonArgs,
}

/// Tells the cell that a node is at another address
///
/// Seldom needed: nodes find each other at their configured addresses, and tell each other their
/// current ones.
#[derive(Debug, clap::Args)]
pub(super) struct MoveArgs {
    /// The number of the node that has moved
    id: u64,
    /// The new address at which other nodes and clients reach the node
    #[arg(long, value_name = "HOST:PORT")]
    address: HostPort,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, clap::Args)]
struct CommonArgs {
    /// How long to wait for the change of membership to take effect
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = durations::parse)]
    timeout: Duration,
    /// How many nodes it will take to elect a leader, with --accept-quorum; majorities if not given
    #[arg(long, value_name = "N", requires = "accept_quorum")]
    prepare_quorum: Option<u8>,
    /// How many nodes must accept a log entry to commit it, with --prepare-quorum
    #[arg(long, value_name = "N", requires = "prepare_quorum")]
    accept_quorum: Option<u8>,
    /// Change the membership even if too few of the remaining members are reachable for a quorum,
    /// or the new node is not reachable at --address
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

pub(super) fn add(args: &AddArgs) -> Result<ExitCode, Failure> {
    let node = NodeId(args.id);
    let address = args.address.to_string();
    run(&args.common, &MemberChange::Add { node, address })
}

pub(super) fn remove(args: &RemoveArgs) -> Result<ExitCode, Failure> {
    let node = NodeId(args.id);
    run(&args.common, &MemberChange::Remove { node })
}

pub(super) fn replace(args: &ReplaceArgs) -> Result<ExitCode, Failure> {
    let (old, new) = (NodeId(args.old), NodeId(args.with));
    let address = args.address.to_string();
    run(&args.common, &MemberChange::Replace { old, new, address })
}

pub(super) fn relocate(args: &MoveArgs) -> Result<ExitCode, Failure> {
    let (old, new) = (NodeId(args.id), NodeId(args.id));
    let address = args.address.to_string();
    run(&args.common, &MemberChange::Replace { old, new, address })
}

fn run(args: &CommonArgs, change: &MemberChange) -> Result<ExitCode, Failure> {
    let access = args.config.load()?;
    run_async(async {
        let work = perform(args, &access, change);
        match tokio::time::timeout(args.timeout, work).await {
            Ok(result) => result,
            Err(_) => Err(Failure::new(
                exit::UNREACHABLE,
                "the membership change did not finish within --timeout, and may still happen; \
                 check `lockd member ls`",
            )),
        }
    })
    .map(|()| ExitCode::SUCCESS)
}

/// Repeats the request to change the membership until the change has taken effect.
async fn perform(
    args: &CommonArgs,
    access: &NodeAccess,
    change: &MemberChange,
) -> Result<(), Failure> {
    let client = args.config.observer().await?;
    let mut progress = Progress::default();
    let mut asked = false;
    let mut too_few_since = None;
    let mut access = access.clone();
    if let MemberChange::Add { address, .. } | MemberChange::Replace { address, .. } = change {
        // Add the node's address to the client's list: the change may remove the only node that the
        // configuration names.
        access.config.nodes.push(address.clone());
    }
    let mut patience = PATIENCE;
    loop {
        let Ok(status) = ask_leader(&access, patience).await else {
            patience = PATIENCE_MAX.min(2 * patience);
            progress.say("no node answers; asking again");
            tokio::time::sleep(AGAIN).await;
            continue;
        };
        let is_repeated =
            || async { was_done(&status, change) || has_joined_at(&access, change).await };
        if is_done(&status, change) && (asked || is_repeated().await) {
            return output::print(&report(&status));
        }
        if !asked && !args.force {
            check_leaving(&status, change)?;
        }
        let since = too_few_since.take().unwrap_or_else(Instant::now);
        match ask(&client, args, status.epoch, change).await {
            Ok(()) => {
                asked = true;
                progress.say("the membership is being changed; waiting until that is done");
            }
            Err(ReconfigureError::Refused(refusal)) => match refusal {
                // The new epoch may come from our earlier request; the next status shows that.
                ReconfigureRefusal::OtherEpoch { .. } if asked => {}
                ReconfigureRefusal::NotCaughtUp { .. }
                | ReconfigureRefusal::NotSeen { .. }
                | ReconfigureRefusal::OtherEpoch { .. }
                | ReconfigureRefusal::InProgress => progress.say(&refusal.to_string()),
                // Retry for a while, because a node that pauses for half a second already counts as
                // unreachable.
                ReconfigureRefusal::WouldStandStill { .. } if since.elapsed() < PATIENCE => {
                    too_few_since = Some(since);
                }
                // The refusal may be due to our earlier request having succeeded.
                _ if asked && is_done(&ask_leader(&access, patience).await?, change) => {}
                refusal => return Err(Failure::new(exit::REFUSED, refusal)),
            },
            Err(ReconfigureError::Query(QueryError::Unavailable { .. })) => asked = true,
            Err(error) => return Err(Failure::other(error)),
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Refuses to replace one member by a node that has taken the address of another, as on a rebuilt
/// machine. The healthy member would leave for good, and the dead one would stay.
fn check_leaving(status: &Status, change: &MemberChange) -> Result<(), Failure> {
    let MemberChange::Replace { old, new, address } = change else {
        return Ok(());
    };
    let mut staying = status
        .members
        .iter()
        .filter(|it| ![*old, *new].contains(&it.0));
    match staying.find(|(_, known)| known == address && old != new) {
        None => Ok(()),
        Some((other, _)) => Err(Failure::new(
            exit::REFUSED,
            format!(
                "{address} is the address of node {other}, which would stay a member: replace node \
                 {other} instead of node {old}, or insist with --force"
            ),
        )),
    }
}

fn report(status: &Status) -> String {
    format!(
        "done: the cell is in epoch {}\n\
         now take a new backup, and put this line into client-template.toml and into the \
         client.toml of every client, operator and gateway that lists the nodes:\n{}\n",
        status.epoch,
        nodes_line(&status.members)
    )
}

async fn ask(
    client: &Client,
    args: &CommonArgs,
    epoch: u32,
    change: &MemberChange,
) -> Result<(), ReconfigureError> {
    let quorums = args.prepare_quorum.zip(args.accept_quorum);
    client
        .reconfigure(epoch, change.clone(), quorums, args.force)
        .await
}

/// Whether an earlier command, whose response was lost, already made this change. Node numbers are
/// never reused, so nothing else can have added this node. Also true if a move is complete.
fn was_done(status: &Status, change: &MemberChange) -> bool {
    match change {
        MemberChange::Add { node: new, address } | MemberChange::Replace { new, address, .. } => {
            let mut members = status.members.iter();
            members.any(|(id, known)| id == new && known == address)
        }
        _ => false,
    }
}

/// Whether the joining node answers at the address in `change`. This detects a repeated command
/// even if the cell has recorded an alias of that address.
async fn has_joined_at(access: &NodeAccess, change: &MemberChange) -> bool {
    let (MemberChange::Add { node: new, address } | MemberChange::Replace { new, address, .. }) =
        change
    else {
        return false;
    };
    let Ok((status, reader)) = Box::pin(access.probe(address, PATIENCE)).await else {
        return false;
    };
    reader.close().await;
    status.node == *new
}

fn is_done(status: &Status, change: &MemberChange) -> bool {
    let member = |node: &NodeId| status.members.iter().any(|(id, _)| id == node);
    match change {
        MemberChange::Add { node, .. } => member(node),
        MemberChange::Remove { node } => !member(node),
        MemberChange::Replace { old, new, .. } if old == new => was_done(status, change),
        MemberChange::Replace { old, new, .. } => member(new) && !member(old),
        _ => false,
    }
}

/// Progress messages for the waiting user: no repeats, and at most one a second.
#[derive(Default)]
struct Progress {
    last: Option<(Instant, String)>,
}

impl Progress {
    fn say(&mut self, text: &str) {
        let now = Instant::now();
        let recent = Duration::from_secs(1);
        let said = |(at, said): &(Instant, String)| said == text || now - *at < recent;
        if !self.last.as_ref().is_some_and(said) {
            logging::say(text);
            self.last = Some((now, text.to_owned()));
        }
    }
}
