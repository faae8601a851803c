//! `lockd status`: shows the status that each node of the cell reports.

mod originals;
mod unreached;

use std::process::ExitCode;
use std::time::Duration;

use lockd_client::protocol::client::{REPORT_NO_LEADER, REPORT_PAUSE_MS, Status};
use lockd_client::{ClientConfig, ConnectError, NodeAccess};
use lockd_protocol::Millis;
use lockd_runtime::files;
use lockd_runtime::validity::Validity;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use self::originals::CellDirectory;
use self::unreached::Silences;
use super::config::ConfigArgs;
use super::exit::{self, Failure};
use super::output::{self, Table};
use super::reading::span_to_text;
use super::run_async;
use super::survey::{Node, ask_all, differences, different_builds, fingerprint, newest, survey};

/// Shows the status of every node of the cell
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    config: ConfigArgs,
    /// Succeed even if no node leads, as long as one node answers
    #[arg(long)]
    stale: bool,
    /// Ask this node only, as host:port
    #[arg(long, value_name = "ADDR", requires = "stale")]
    node: Option<String>,
    /// Show all columns, and do not truncate the table's lines
    #[arg(long, conflicts_with = "json")]
    wide: bool,
    /// Print the status as JSON
    #[arg(long)]
    json: bool,
    /// Delete the data in the cell's directory from which no node has ever started, for each node
    /// that runs from a copy. Needs the operator's file in that directory
    #[arg(long, conflicts_with_all = ["json", "node"])]
    delete_originals: bool,
}

/// Returns the warning about a node's certificate, if it expires soon.
fn expiry_warning(node: &Node) -> Option<String> {
    node.certificate?
        .warning(&format!("the certificate of {}", node.name()))
}

/// Returns for how much longer a restored cell grants nothing, as this node knows it.
fn pause(node: &Node) -> Option<Millis> {
    let left = node.fact(REPORT_PAUSE_MS)?.parse().ok();
    left.map(Millis).filter(|left| left.0 > 0)
}

fn pause_warning(nodes: &[Node]) -> Option<String> {
    // Take the minimum, because only the leader counts down the pause that follows a restore.
    let left = span_to_text(nodes.iter().filter_map(pause).min()?);
    Some(format!(
        "paused: the cell grants nothing for another {left} after a restore; `lockd end-pause` \
         ends the pause"
    ))
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let access = args.config.load()?;
    let file = args.config.file();
    let directory = file.and_then(|file| CellDirectory::around(&file, &access.config));
    if args.delete_originals && directory.is_none() {
        return Err(Failure::usage(
            "--delete-originals needs the operator's file inside the directory that `lockd init` \
             made: give --config cell/operator/client.toml",
        ));
    }
    let (nodes, silences, outdated) = run_async(async {
        Ok(match &args.node {
            Some(address) => {
                let nodes = ask_all(&access, std::slice::from_ref(address)).await;
                (nodes, Silences::default(), None)
            }
            None => {
                let (nodes, silences) = ask_cell(&access).await;
                let members = newest(&nodes).map_or(&[][..], |status| &status.members);
                let outdated = access.address_warning(members).await;
                (nodes, silences, outdated)
            }
        })
    })?;
    let mut warnings = Vec::from_iter(outdated);
    if let Some(directory) = directory.as_ref().filter(|_| !args.delete_originals) {
        warnings.extend(directory.warnings(&nodes));
    }
    match args.json {
        true => output::print_json(&Value::Array(all_to_json(&nodes, &silences, warnings)))?,
        false => {
            let mut text = to_text(&nodes, &silences, args.wide);
            text.extend(all_warnings(&nodes, &access.config));
            text.extend(warnings.iter().map(|it| format!("warning: {it}\n")));
            output::print(&text)?;
        }
    }
    let answered = nodes.iter().any(|node| node.status.is_ok());
    if let Some(directory) = directory.filter(|_| args.delete_originals && answered) {
        directory.delete_originals(&nodes)?;
    }
    match args.stale && answered {
        true => Ok(ExitCode::SUCCESS),
        false => verdict(nodes),
    }
}

/// Returns the status of all nodes as JSON.
pub(super) async fn all(access: &NodeAccess) -> Vec<Value> {
    let (nodes, silences) = ask_cell(access).await;
    all_to_json(&nodes, &silences, Vec::new())
}

async fn ask_cell(access: &NodeAccess) -> (Vec<Node>, Silences) {
    let nodes = survey(access).await;
    let silences = Silences::ask(access, &nodes).await;
    (nodes, silences)
}

fn all_to_json(nodes: &[Node], silences: &Silences, warnings: Vec<String>) -> Vec<Value> {
    let mut of_cell = differences(nodes);
    of_cell.extend(pause_warning(nodes));
    of_cell.extend(warnings);
    nodes
        .iter()
        .map(|node| to_json(node, silences, &of_cell))
        .collect()
}

/// Returns lines about expiring certificates, credentials and builds that differ, and nodes without
/// a leader.
fn all_warnings(nodes: &[Node], config: &ClientConfig) -> Vec<String> {
    let of = |pem: &[u8], whose: &str| {
        let chain = files::certificates(pem).unwrap_or_default();
        let validities = chain.iter().filter_map(|each| Validity::of(each));
        let warnings = validities.filter_map(|each| each.warning(whose));
        warnings.collect::<Vec<_>>()
    };
    let own = of(&config.certificate, "the certificate of this client");
    let renewable = nodes.iter().filter_map(expiry_warning).chain(own);
    let renewable =
        renewable.map(|warning| format!("{warning}: renew it with `lockd cert renew`\n"));
    let authority = of(&config.ca, "the certificate of the cell's authority");
    let reasons = nodes.iter().filter_map(|node| node.fact(REPORT_NO_LEADER));
    let others = authority
        .into_iter()
        .chain(differences(nodes))
        .chain(different_builds(nodes))
        .chain(pause_warning(nodes))
        .chain(reasons.map(str::to_owned));
    let others = others.map(|warning| format!("{warning}\n"));
    renewable.chain(others).collect()
}

/// Returns the leader's status as soon as it answers. Without a leader, asks all nodes and returns
/// the status with the newest membership.
pub(super) async fn ask_leader(access: &NodeAccess, patience: Duration) -> Result<Status, Failure> {
    let mut asked: Vec<String> = Vec::new();
    let mut next = access.config.nodes.clone();
    let (mut best, mut failures): (Option<Status>, _) = (None, Vec::new());
    // `follower` is the address of a node that can relay the query if the leader's own address is
    // unreachable from this machine.
    let (mut follower, mut is_first_round) = (None, true);
    while !next.is_empty() || follower.is_some() {
        let mut asking = JoinSet::new();
        let direct = next.iter().map(|address| (address.clone(), false));
        for (address, relayed) in direct.chain(follower.take().map(|address| (address, true))) {
            asking.spawn(probe(access.clone(), address, relayed, patience));
        }
        asked.append(&mut next);
        while let Some(Ok(answer)) = asking.join_next().await {
            match answer {
                Ok((_, status)) if status.leading => return Ok(status),
                Ok((address, status)) => {
                    if is_first_round && status.leader.is_some() {
                        follower = Some(address);
                    }
                    if best.as_ref().is_none_or(|best| best.epoch < status.epoch) {
                        best = Some(status);
                    }
                }
                Err(error) => failures.push(Failure::from(error)),
            }
        }
        is_first_round = false;
        let members = best.iter().flat_map(|best| &best.members);
        let unasked = members.filter(|(_, address)| !asked.contains(address));
        next = unasked.map(|(_, address)| address.clone()).collect();
    }
    let known = best.filter(|best| !best.members.is_empty());
    known.ok_or_else(|| {
        let nobody = "no node knows the members of the cell: check that `nodes` in client.toml \
                      names a running member";
        most_telling(failures).unwrap_or_else(|| Failure::new(exit::UNREACHABLE, nobody))
    })
}

/// Returns `address` with the status of the node there, or of the leader if `relayed`.
async fn probe(
    access: NodeAccess,
    address: String,
    relayed: bool,
    patience: Duration,
) -> Result<(String, Status), ConnectError> {
    let (status, reader) = match relayed {
        true => Box::pin(access.probe_leader(&address, patience)).await?,
        false => Box::pin(access.probe(&address, patience)).await?,
    };
    reader.close().await;
    Ok((address, status))
}

/// Chooses the exit code: success if a node leads.
fn verdict(nodes: Vec<Node>) -> Result<ExitCode, Failure> {
    let well = |node: &Node| node.status.as_ref().is_ok_and(|status| status.leading);
    if nodes.iter().any(well) {
        return Ok(ExitCode::SUCCESS);
    }
    let answers = || nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let has_answer = answers().next().is_some();
    let has_leader = answers().any(|status| status.leader.is_some());
    let explanation = explain_absent_leader(&nodes);
    let failure = most_telling(nodes.into_iter().filter_map(|node| node.status.err()));
    Err(match failure {
        // The leader may refuse a certificate that a follower does not know to be revoked yet.
        Some(failure) if has_leader && failure.code == exit::REFUSED => failure,
        _ if has_answer => Failure::new(exit::UNREACHABLE, explanation),
        Some(failure) => failure,
        None => {
            Failure::usage("the configuration names no nodes: list their addresses under `nodes`")
        }
    })
}

/// Says why no leader has answered, although other nodes have.
fn explain_absent_leader(nodes: &[Node]) -> String {
    let answers = || nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let is_silent = |leader: &_| answers().all(|status| status.node != *leader);
    if let Some(leader) = answers().filter_map(|status| status.leader).find(is_silent) {
        return format!(
            "node {leader} leads according to its followers, but did not answer this command in \
             time: try again, and check that node"
        );
    }
    let among = match answers().count() == nodes.len() {
        true => "",
        false => " among those that answered",
    };
    let why = nodes.iter().find_map(|node| node.fact(REPORT_NO_LEADER));
    let why = why.unwrap_or("try again, and check the nodes' logs");
    format!("no node leads{among}; {why}")
}

/// Returns the most informative failure. A node's refusal, for example of a revoked certificate,
/// explains more than an unreachable node does.
fn most_telling(failures: impl IntoIterator<Item = Failure>) -> Option<Failure> {
    let failures = failures.into_iter();
    failures.min_by_key(|failure| failure.code == exit::UNREACHABLE)
}

fn to_text(nodes: &[Node], silences: &Silences, wide: bool) -> String {
    let table = match wide {
        true => to_wide_table(nodes, silences),
        false => to_table(nodes, silences),
    };
    let mut text = table.render_for(wide);
    for node in nodes {
        if let Err(failure) = &node.status {
            let plain = || format!("{}: {}", node.address, failure.message);
            text.push_str(&silences.explain(node).unwrap_or_else(plain));
            text.push('\n');
        }
    }
    text
}

fn to_table(nodes: &[Node], silences: &Silences) -> Table {
    let mut table = Table::new([
        "NODE", "ADDRESS", "ROLE", "DECIDED", "APPLIED", "SESSIONS", "LOCKS", "UPTIME",
    ]);
    for node in nodes {
        match &node.status {
            Ok(status) => table.row([
                status.node.to_string(),
                node.address.clone(),
                role(status).to_owned(),
                status.decided.to_string(),
                status.applied.to_string(),
                status.sessions.to_string(),
                status.locks.to_string(),
                span_to_text(status.uptime),
            ]),
            Err(failure) => table.row(silent(node, failure, nodes, silences)),
        }
    }
    table
}

fn to_wide_table(nodes: &[Node], silences: &Silences) -> Table {
    let mut table = Table::new([
        "NODE",
        "ADDRESS",
        "ROLE",
        "EPOCH",
        "ROUND",
        "DECIDED",
        "APPLIED",
        "SNAPSHOT",
        "LOG",
        "DAMAGED",
        "REPAIRED",
        "SESSIONS",
        "LOCKS",
        "UPTIME",
        "VERSION",
        "COMMIT",
        "TICKET-KEY",
        "REVOKED",
    ]);
    for node in nodes {
        match &node.status {
            Ok(status) => table.row([
                status.node.to_string(),
                node.address.clone(),
                role(status).to_owned(),
                status.epoch.to_string(),
                status.round.to_string(),
                status.decided.to_string(),
                status.applied.to_string(),
                status.snapshot.to_string(),
                format!("{}..{}", status.log_first, status.log_end),
                status.damaged.to_string(),
                status.repaired.to_string(),
                status.sessions.to_string(),
                status.locks.to_string(),
                span_to_text(status.uptime),
                status.program.clone(),
                node.commit().unwrap_or("?").to_owned(),
                node.ticket_key()
                    .map_or_else(|| "?".to_owned(), fingerprint),
                node.revocations().unwrap_or_else(|| "?".to_owned()),
            ]),
            Err(failure) => table.row(silent(node, failure, nodes, silences)),
        }
    }
    table
}

/// Builds the row of a node that did not answer, with its number from the other nodes' membership.
fn silent(node: &Node, failure: &Failure, nodes: &[Node], silences: &Silences) -> [String; 3] {
    let members = newest(nodes).into_iter().flat_map(|status| &status.members);
    let mut known = members.filter(|(_, address)| *address == node.address);
    let id = known.next().map(|(id, _)| id.to_string());
    let how = match (failure.code, silences.is_heard(node)) {
        (exit::UNREACHABLE, Some(true)) => "unreachable",
        (exit::UNREACHABLE, Some(false)) => "down",
        (exit::UNREACHABLE, None) => "no answer",
        _ => "refuses",
    };
    let id = id.unwrap_or_else(|| "?".to_owned());
    [id, node.address.clone(), how.to_owned()]
}

fn to_json(node: &Node, silences: &Silences, of_cell: &[String]) -> Value {
    let mut warnings = Vec::from_iter(expiry_warning(node));
    warnings.extend(node.fact(REPORT_NO_LEADER).map(str::to_owned));
    warnings.extend_from_slice(of_cell);
    match &node.status {
        Ok(status) => json!({
            "address": node.address,
            "node": status.node.0,
            "cell": status.cell.to_string(),
            "role": role(status),
            "leader": status.leader.map(|leader| leader.0),
            "votes": status.votes,
            "epoch": status.epoch,
            "round": status.round,
            "decided": status.decided,
            "applied": status.applied,
            "snapshot": status.snapshot,
            "log_first": status.log_first,
            "log_end": status.log_end,
            "damaged": status.damaged,
            "repaired": status.repaired,
            "sessions": status.sessions,
            "locks": status.locks,
            "last_token": status.last_token.to_string(),
            "uptime_ms": status.uptime.0,
            "version": status.program,
            "commit": node.commit(),
            "certificate_expires": node.certificate.map(Validity::to_rfc3339),
            "ticket_key": node.ticket_key(),
            "revoked": node.fact("revoked").and_then(|count| count.parse::<u64>().ok()),
            "revocation_list": node.fact("revocation_list"),
            "pause_ms": pause(node).map(|left| left.0),
            "warnings": warnings,
        }),
        Err(failure) => json!({
            "address": node.address,
            "error": silences.explain(node).unwrap_or_else(|| failure.message.clone()),
            "heard_by_leader": silences.is_heard(node),
        }),
    }
}

fn role(status: &Status) -> &'static str {
    match (status.leading, status.leader) {
        (true, _) => "leader",
        (false, _) if !status.votes => "learner",
        (false, Some(_)) => "follower",
        (false, None) => "no leader",
    }
}
