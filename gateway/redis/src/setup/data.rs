//! `install`, `check` and `uninstall` for the fence that lives in Redis's data. Its only state is
//! in keys, which Redis replicates, so all three need only the primary.

use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::telemetry::findings::Finding;

use super::administrator::connect_by_url;
use super::replay::Replay;
use super::report::Report;
use super::{preflight, support};
use crate::config::RedisConfig;
use crate::fence::data::table::Table;
use crate::fence::data::{OTHER_FENCE, OTHER_FENCE_REMEDY, SEAL, WATCH_PREFIX};
use crate::fence::primary;
use crate::fence::profile::Profile;
use crate::fence::state::{OTHER_RULES, OTHER_RULES_REMEDY};
use crate::rules::FENCE_KEY;
use crate::wire::commands;
use crate::wire::link::{Batch, Link, field, refused};
use crate::wire::resp::{Malformed, Value};

/// Records the guard rules in the server. Returns notes for the operator.
pub(crate) async fn install(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let primary = primary::locate(config).await?;
    let mut own = Link::own(&primary).await?;
    preflight::require(obstacle(&mut own, config).await?.map(|it| it.finding))?;
    let mut link = connect_by_url(&primary, admin).await?;
    link.ask(&installation(config)).await?;
    Ok(notes(&mut own).await?)
}

/// Returns the command that installs the fence.
pub(crate) fn installation(config: &RedisConfig) -> [&str; 6] {
    ["HSET", FENCE_KEY, "seal", SEAL, "rules", &config.rules]
}

/// Deletes the fence's hash and the watch keys.
pub(crate) async fn uninstall(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let mut link = connect_by_url(&primary::locate(config).await?, admin).await?;
    preflight::require(other_fence(&mut link).await?)?;
    link.ask(&["UNLINK", FENCE_KEY]).await?;
    let (pattern, mut cursor) = (format!("{WATCH_PREFIX}*"), "0".to_owned());
    loop {
        let scan = ["SCAN", &cursor, "MATCH", &pattern, "COUNT", "1000"];
        let page = link.ask(&scan).await?;
        let [next, keys] = page.items() else {
            return Err(CallError::from(Malformed).into());
        };
        let mut batch = Batch::default();
        for key in keys.items().iter().filter_map(Value::text) {
            batch.add(&["UNLINK", key]);
        }
        link.send(&batch).await?.iter().try_for_each(refused)?;
        next.text().unwrap_or("0").clone_into(&mut cursor);
        if cursor == "0" {
            let what = "gateways that are still running continue to require tickets";
            let remedy = "connect applications to the server, and stop the gateways";
            return Ok(vec![Finding::note(what, Some(remedy.into()))]);
        }
    }
}

/// Checks the fence on the server that a connection has reached, and reads its list of commands.
pub(crate) async fn check(link: &mut Link, config: &RedisConfig) -> Result<Report, CallError> {
    let mut report = Report {
        run_id: link.run_id.clone(),
        ..Report::default()
    };
    if let Some(obstacle) = obstacle(link, config).await? {
        report.is_inconclusive = obstacle.is_refused_command;
        report.findings.push(obstacle.finding);
        return Ok(report);
    }
    let rules = link.ask(&["HMGET", FENCE_KEY, "rules"]).await?;
    let rules = rules.items().first().and_then(Value::text);
    if rules.is_some_and(|rules| rules != config.rules) {
        // Different guard rules let no stale write through, because each admission compares the
        // rules itself and refuses the ticket.
        let problem = Finding::problem(OTHER_RULES, OTHER_RULES_REMEDY);
        report.findings.push(problem.harmless());
    }
    report.findings.extend(notes(link).await?);
    let described = commands::parse(&link.try_ask(&["COMMAND"]).await?);
    if described.is_empty() {
        let what = "the server blocks COMMAND, so the gateway refuses the commands of modules";
        report.findings.push(Finding::note(what, None));
    }
    let replay = Replay::read(link).await?;
    report.findings.extend(replay.note_on_own_rights());
    let profile = Profile::of_data_fence(Table::of(&described), replay.loses_transactions());
    report.profile = Some(profile);
    Ok(report)
}

pub(crate) const RIGHTS: &str = "in the provider's console, allow the gateway's \
    user INFO, @transaction, @read and @write on the keys `lockd:fence` and `{lockd:fence}:*`";

/// A reason why a server cannot have the fence.
struct Obstacle {
    finding: Finding,
    /// Whether the server refuses a command to the gateway's user.
    is_refused_command: bool,
}

impl From<Finding> for Obstacle {
    fn from(finding: Finding) -> Obstacle {
        Obstacle {
            finding,
            is_refused_command: false,
        }
    }
}

/// Returns the first reason why this server cannot have the fence.
async fn obstacle(link: &mut Link, config: &RedisConfig) -> Result<Option<Obstacle>, CallError> {
    if let Some(finding) = support::kind_of_server(link, config).await? {
        return Ok(Some(finding.into()));
    }
    if let Some(finding) = support::role(link).await? {
        return Ok(Some(finding.into()));
    }
    // Probe commands in a transaction that is never executed: the server checks that they exist and
    // are allowed when it queues them.
    let key = format!("{WATCH_PREFIX}probe");
    let mut probe = Batch::default();
    probe.add(&["WATCH", FENCE_KEY]);
    probe.add(&["MULTI"]);
    if let Some(refusal) = first_refusal(link, &probe).await? {
        return Ok(Some(refusal));
    }
    let mut probe = Batch::default();
    probe.add(&["HSET", FENCE_KEY, "f", "v"]);
    probe.add(&["HMGET", FENCE_KEY, "f"]);
    probe.add(&["HSCAN", FENCE_KEY, "0"]);
    probe.add(&["HDEL", FENCE_KEY, "f"]);
    probe.add(&["SET", &key, "v"]);
    probe.add(&["DEL", &key]);
    probe.add(&["DISCARD"]);
    match first_refusal(link, &probe).await? {
        None => Ok(other_fence(link).await?.map(Obstacle::from)),
        refusal => Ok(refusal),
    }
}

/// Reports a command that the server lacks or forbids. Errors such as `OOM` are temporary.
async fn first_refusal(link: &mut Link, probe: &Batch) -> Result<Option<Obstacle>, CallError> {
    let replies = link.send(probe).await?;
    Ok(replies.iter().find_map(|reply| match reply {
        Value::Error(text) if text.starts_with("NOPERM") || text.starts_with("ERR") => {
            let what = format!("the server refuses a command that the fence needs ({text})");
            Some(Obstacle {
                finding: Finding::problem(what, RIGHTS),
                is_refused_command: true,
            })
        }
        _ => None,
    }))
}

async fn other_fence(link: &mut Link) -> Result<Option<Finding>, CallError> {
    let seal = link.ask(&["HMGET", FENCE_KEY, "seal"]).await?;
    let seal = seal.items().first().and_then(Value::text);
    let is_other = seal.is_some_and(|seal| seal != SEAL);
    Ok(is_other.then(|| Finding::problem(OTHER_FENCE, OTHER_FENCE_REMEDY)))
}

async fn notes(link: &mut Link) -> Result<Vec<Finding>, CallError> {
    let note = |what: &str, remedy: &str| Finding::note(what, Some(remedy.to_owned()));
    let mut notes = vec![note(
        "the data fence (fence = \"data\") does not stop clients that bypass the gateway, or \
         scripts that write undeclared keys on a connection without tickets",
        "let only gateways reach the server",
    )];
    let memory = link.ask(&["INFO", "memory"]).await?;
    let policy = field(memory.text().unwrap_or_default(), "maxmemory_policy");
    if policy.is_some_and(|policy| policy.starts_with("allkeys")) {
        notes.push(note(
            "the server may evict the fence's key when memory is full: the gateway then has to \
             confirm each holder's ticket with the lock service, which is slower",
            "choose the eviction policy noeviction, or a volatile one",
        ));
    }
    let replication = link.ask(&["INFO", "replication"]).await?;
    if field(replication.text().unwrap_or_default(), "master_replid").is_none() {
        let what = "the server reports no replication ID, so the gateway cannot see a failover, \
                    and asks the lock service at each admission of a ticket; that is safe, but \
                    slower";
        notes.push(Finding::note(what, None));
    }
    Ok(notes)
}
