//! The console's views of locks: their holders, with each holder's address and fencing.

use lockd_client::Client;
use lockd_client::protocol::client::{Labels, LockDetail, SessionSummary};
use lockd_protocol::client::runs::Job;
use lockd_protocol::{LockName, SessionId};
use lockd_runtime::listen::Address;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::fencing::{self, Asked};
use super::{gateways, together};
use crate::cli::exit::Failure;
use crate::cli::reading::Reader;
use crate::cli::{ls, who};
use crate::limits::{CONSOLE_HOLDERS_MAX, CONSOLE_ITEMS_MAX, CONSOLE_RECORD_TIME_MAX};

/// A lock, and the sessions of its first holders where the console may read them.
struct Lock {
    detail: LockDetail,
    sessions: Vec<Option<SessionSummary>>,
    /// The record of the job with this name. Read only for a holder that could be highlighted.
    job: Option<Job>,
}

/// Lists locks, each with its first holders as `held_by`.
pub(super) async fn list(
    client: Client,
    gateways: &[Address],
    prefix: &str,
) -> Result<Value, Failure> {
    let reader = Reader::Cell(client.clone());
    let page = reader.locks(prefix, None, Some(CONSOLE_ITEMS_MAX)).await?;
    let read = |name: LockName| {
        let client = client.clone();
        async move {
            let first = Some((0, CONSOLE_HOLDERS_MAX));
            match Reader::Cell(client.clone())
                .who(name.as_str(), first)
                .await?
            {
                Some(detail) => Ok(Some(Lock::read(&client, detail).await)),
                None => Ok(None),
            }
        }
    };
    let names = page.items.into_iter().map(|summary| summary.lock);
    let locks = together(names.map(read).collect()).await?;
    let locks = locks.into_iter().filter_map(Result::transpose);
    let locks: Vec<Lock> = locks.collect::<Result<_, Failure>>()?;
    let names: Vec<_> = locks.iter().flat_map(Lock::names_in_tickets).collect();
    let asked = gateways::marks(gateways, &names).await?;
    let row = |lock: &Lock| {
        let mut row = ls::to_json(&lock.detail.summary);
        row["held_by"] = lock.to_json(&asked)["holders"].take();
        row
    };
    let locks: Vec<Value> = locks.iter().map(row).collect();
    Ok(json!({ "locks": locks, "more": page.more }))
}

/// Describes a lock with all its holders and the head of its queue.
pub(super) async fn describe(
    client: Client,
    gateways: &[Address],
    name: &str,
) -> Result<Value, Failure> {
    let reader = Reader::Cell(client.clone());
    let Some(mut detail) = reader.who(name, Some((0, CONSOLE_ITEMS_MAX))).await? else {
        return Ok(Value::Null);
    };
    while detail.more_holders {
        let seen = u32::try_from(detail.holders.len()).unwrap_or(u32::MAX);
        let next = reader.who(name, Some((seen, CONSOLE_ITEMS_MAX))).await?;
        detail.more_holders = next.as_ref().is_some_and(|next| next.more_holders);
        detail
            .holders
            .extend(next.into_iter().flat_map(|next| next.holders));
    }
    let lock = Lock::read(&client, detail).await;
    let names: Vec<_> = lock.names_in_tickets().collect();
    Ok(lock.to_json(&gateways::marks(gateways, &names).await?))
}

impl Lock {
    /// Looks up the holders' sessions, because only the listing of sessions has addresses.
    async fn read(client: &Client, detail: LockDetail) -> Lock {
        let mut sessions = Vec::new();
        let cell = client.cell_map().cell_of(detail.summary.lock.as_str());
        if let Some(cell) = client.in_cell(cell) {
            for holder in detail.holders.iter().take(CONSOLE_ITEMS_MAX as usize) {
                sessions.push(session(&cell, holder.session).await);
            }
        }
        let mut job = None;
        if detail.holders.iter().any(fencing::is_old_enough_for_hint) {
            // Without the record, the holder is highlighted.
            let record = timeout(CONSOLE_RECORD_TIME_MAX, client.job(&detail.summary.lock));
            job = record.await.ok().and_then(Result::ok).flatten();
        }
        Lock {
            detail,
            sessions,
            job,
        }
    }

    fn names_in_tickets(&self) -> impl Iterator<Item = LockName> {
        let (summary, holders) = (&self.detail.summary, self.detail.holders.iter());
        holders.filter_map(|holder| fencing::name_in_ticket(&summary.lock, summary.mode, holder))
    }

    /// Extends the JSON of `lockd who` by each holder's `address`, `connected` and `fencing`.
    fn to_json(&self, asked: &[Asked]) -> Value {
        let summary = &self.detail.summary;
        let mut lock = who::to_json(&self.detail);
        for (at, holder) in self.detail.holders.iter().enumerate() {
            let session = self.sessions.get(at).and_then(Option::as_ref);
            let name = fencing::name_in_ticket(&summary.lock, summary.mode, holder);
            let row = &mut lock["holders"][at];
            row["address"] = json!(session.and_then(|session| session.address.as_ref()));
            row["connected"] = json!(session.map(|session| session.address.is_some()));
            let verdict = fencing::judge(name.as_ref(), holder, self.job.as_ref(), asked);
            row["fencing"] = json!(verdict);
        }
        lock
    }
}

/// Returns `None` if the session has ended, or the console's identity may not list sessions.
async fn session(cell: &Client, id: SessionId) -> Option<SessionSummary> {
    let before = id.0.checked_sub(1).map(SessionId);
    let page = cell.sessions_page(&Labels::new(), before, 1).await.ok()?;
    page.items.into_iter().find(|found| found.session == id)
}
