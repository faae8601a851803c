//! `lockd who`: the holders of one lock, and its queue.

use std::collections::HashMap;
use std::process::ExitCode;

use lockd_client::Mode;
use lockd_client::protocol::SessionId;
use lockd_client::protocol::client::{HolderSummary, Labels, LockDetail};
use serde_json::{Value, json};

use super::config::About;
use super::exit::{self, Failure};
use super::output::{self, Table};
use super::reading::{self, Reader, ReadingArgs, age_to_text};
use super::watch::metadata_to_json;
use super::{labels, ls, run_async};

/// Shows who holds a lock and who waits for it, in order
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the lock to show
    name: String,
    /// Show at most this many holders and this many waiters; by default all, fetched page by page
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Skip this many holders and waiters: the number already shown
    #[arg(long, value_name = "N", default_value_t = 0, requires = "limit")]
    skip: u32,
    /// Do not truncate the table's lines
    #[arg(long, conflicts_with = "json")]
    wide: bool,
    #[command(flatten)]
    reading: ReadingArgs,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let (detail, addresses, as_of) = run_async(async {
        let reader = args.reading.reader(About::Lock(&args.name)).await?;
        let page = args.limit.map(|limit| (args.skip, limit));
        let detail = reader.who(&args.name, page).await?;
        let addresses = match detail.as_ref().filter(|_| args.wide) {
            Some(detail) => addresses(&reader, &detail.holders).await,
            None => HashMap::new(),
        };
        Ok((detail, addresses, reader.as_of().await))
    })?;
    let Some(detail) = detail else {
        let so_far = as_of.map_or_else(String::new, |stale| {
            format!(
                ", as far as node {} knows (slot {})",
                stale.node, stale.applied
            )
        });
        let message = format!("nobody holds or waits for {:?}{so_far}", args.name);
        return Err(Failure::new(exit::NOT_HELD, message));
    };
    if args.reading.json {
        let mut value = to_json(&detail);
        if let (Value::Object(object), Some(stale)) = (&mut value, as_of) {
            object.insert("stale".into(), reading::stale_to_json(stale));
        }
        output::print_json(&value)?;
    } else {
        output::print(&(to_text(&detail, &addresses, args) + &reading::note(as_of)))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the holders' addresses, because a program's own description may not name its machine.
/// Returns none if this identity may not list sessions.
async fn addresses(reader: &Reader, holders: &[HolderSummary]) -> HashMap<SessionId, String> {
    let Some(first) = holders.iter().map(|holder| holder.session).min() else {
        return HashMap::new();
    };
    let after = first.0.checked_sub(1).map(SessionId);
    let limit = (holders.len() == 1).then_some(1);
    let page = reader.sessions(&Labels::new(), after, limit).await;
    let sessions = page.into_iter().flat_map(|page| page.items);
    sessions
        .filter_map(|it| Some((it.session, it.address?)))
        .collect()
}

fn to_text(detail: &LockDetail, addresses: &HashMap<SessionId, String>, args: &Args) -> String {
    let (skipped, wide) = (args.skip, args.wide);
    let table = match wide {
        true => to_wide_table(detail, addresses, skipped),
        false => to_table(detail, skipped),
    };
    let table = table.render_for(wide);
    let mut text = table.clone();
    // A description ends with the holder's machine, which a truncated line lacks.
    for (line, holder) in table.lines().skip(1).zip(&detail.holders) {
        let (session, description) = (holder.session, &holder.about.description);
        if !line.contains(description.trim_end()) {
            text.push_str(&format!("session {session}: {description}\n"));
        }
    }
    for holder in detail.holders.iter().filter(|_| !wide) {
        if let Some(metadata) = &holder.metadata {
            let (session, metadata) = (holder.session, metadata.value.to_text());
            text.push_str(&format!("metadata of session {session}: {metadata}\n"));
        }
    }
    if detail.more_holders || detail.more_waiters {
        let (holders, waiters) = (detail.summary.holders, detail.summary.waiters);
        let shown = detail.holders.len().max(detail.waiters.len());
        let skip = skipped as usize + shown;
        text.push_str(&format!(
            "{holders} holders and {waiters} waiters in all: continue with --skip {skip}\n"
        ));
    }
    for holder in &detail.holders {
        if let Some(reason) = &holder.breaking {
            let session = holder.session;
            text.push_str(&format!("being broken for session {session}: {reason}\n"));
        }
    }
    if let Some(span) = detail.closed {
        let span = humantime::format_duration(span.into());
        text.push_str(&format!(
            "closed for {span}: the session of its last holder expired, and that holder had asked \
             for this delay before the next grant\n"
        ));
    }
    text
}

fn to_table(detail: &LockDetail, skipped: u32) -> Table {
    let heads = [
        "",
        "SESSION",
        "IDENTITY",
        "FOR",
        "MODE",
        "TOKEN",
        "DESCRIPTION",
    ];
    let mut table = Table::new(heads);
    for holder in &detail.holders {
        table.row([
            "holder".to_owned(),
            holder.session.to_string(),
            holder.identity.clone(),
            age_to_text(holder.age),
            mode_of(holder, detail),
            holder.token.to_string(),
            holder.about.description.clone(),
        ]);
    }
    for (at, waiter) in (skipped + 1..).zip(&detail.waiters) {
        table.row([
            format!("waiter {at}"),
            waiter.session.to_string(),
            waiter.identity.clone(),
            age_to_text(waiter.age),
            waiter.mode.to_string(),
            String::new(),
            waiter.about.description.clone(),
        ]);
    }
    table
}

fn to_wide_table(
    detail: &LockDetail,
    addresses: &HashMap<SessionId, String>,
    skipped: u32,
) -> Table {
    let mut table = Table::new([
        "",
        "SESSION",
        "IDENTITY",
        "ADDRESS",
        "DESCRIPTION",
        "LABELS",
        "OWNER",
        "FOR",
        "MODE",
        "TOKEN",
        "METADATA",
    ]);
    for holder in &detail.holders {
        let metadata = holder.metadata.as_ref();
        table.row([
            "holder".to_owned(),
            holder.session.to_string(),
            holder.identity.clone(),
            addresses.get(&holder.session).cloned().unwrap_or_default(),
            holder.about.description.clone(),
            labels::to_text(&holder.about.labels),
            ls::text(holder.owner.as_ref()),
            age_to_text(holder.age),
            mode_of(holder, detail),
            holder.token.to_string(),
            metadata.map_or_else(String::new, |metadata| metadata.value.to_text()),
        ]);
    }
    for (at, waiter) in (skipped + 1..).zip(&detail.waiters) {
        table.row([
            format!("waiter {at}"),
            waiter.session.to_string(),
            waiter.identity.clone(),
            String::new(),
            waiter.about.description.clone(),
            labels::to_text(&waiter.about.labels),
            ls::text(waiter.owner.as_ref()),
            age_to_text(waiter.age),
            waiter.mode.to_string(),
        ]);
    }
    table
}

fn mode_of(holder: &HolderSummary, detail: &LockDetail) -> String {
    match detail.summary.mode {
        Some(Mode::Permit { of }) => format!("permit {} of {of}", holder.slot),
        Some(mode) => mode.to_string(),
        None => String::new(),
    }
}

pub(super) fn to_json(detail: &LockDetail) -> Value {
    let mut value = ls::to_json(&detail.summary);
    let holders: Vec<Value> = detail.holders.iter().map(holder_to_json).collect();
    let waiters: Vec<Value> = detail
        .waiters
        .iter()
        .map(|waiter| {
            json!({
                "session": waiter.session.to_string(),
                "identity": waiter.identity,
                "description": waiter.about.description,
                "labels": waiter.about.labels,
                "owner": waiter.owner,
                "waited": reading::age_to_json(waiter.age),
                "mode": waiter.mode.to_string(),
                "locks": waiter.locks,
            })
        })
        .collect();
    if let Value::Object(object) = &mut value {
        object.insert("closed_ms".into(), json!(detail.closed.map(|span| span.0)));
        object.insert("holders".into(), Value::Array(holders));
        object.insert("waiters".into(), Value::Array(waiters));
    }
    value
}

fn holder_to_json(holder: &HolderSummary) -> Value {
    json!({
        "session": holder.session.to_string(),
        "identity": holder.identity,
        "description": holder.about.description,
        "labels": holder.about.labels,
        "owner": holder.owner,
        "held": reading::age_to_json(holder.age),
        "token": holder.token.to_string(),
        "slot": holder.slot,
        "times": holder.times,
        "breaking": holder.breaking,
        "metadata": holder.metadata.as_ref().map(metadata_to_json),
    })
}
