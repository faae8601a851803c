//! Queries about the state of a cell, and the pagination of their answers.

use lockd_protocol::LockName;
use lockd_protocol::SessionId;
use lockd_protocol::client::{
    Answer, Labels, LockDetail, LockSummary, Query, SessionSummary, Status,
};
use lockd_protocol::limits::PAGE_ITEMS_MAX;
use tokio::sync::oneshot;

use crate::error::QueryError;
use crate::handle::Session;
use crate::handle::command::Command;

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// The items of this page of the listing, in order.
    pub items: Vec<T>,
    /// Whether the listing has more items after this page.
    pub more: bool,
}

/// A target of queries: a client, one of its sessions, or a connection to one node.
pub(crate) trait Ask {
    fn ask(&self, query: Query) -> impl Future<Output = Result<Answer, QueryError>> + Send;
}

impl Ask for Session {
    async fn ask(&self, query: Query) -> Result<Answer, QueryError> {
        let (reply, answer) = oneshot::channel();
        let command = Command::Query { query, reply };
        self.send(command).map_err(|_| QueryError::Closed)?;
        let shared = &self.shared;
        let within = shared.request_timeout;
        match shared.clock.timeout(within, answer).await {
            Some(Ok(answer)) => Ok(answer),
            Some(Err(_)) => Err(QueryError::Closed),
            None => Err(shared.dial_history.unanswered(within)),
        }
    }
}

/// Queries the connected node's status; see [`crate::Client::status`].
pub(crate) async fn status(cell: &impl Ask) -> Result<Status, QueryError> {
    match cell.ask(Query::Status).await? {
        Answer::Status(status) => Ok(status),
        other => Err(unexpected(other)),
    }
}

/// Queries one page of the locks under a prefix; see [`crate::Client::locks_page`].
pub(crate) async fn locks_page(
    cell: &impl Ask,
    prefix: &str,
    after: Option<LockName>,
    limit: u32,
) -> Result<Page<LockSummary>, QueryError> {
    let query = Query::Locks {
        prefix: prefix.to_owned(),
        after,
        limit,
    };
    match cell.ask(query).await? {
        Answer::Locks { locks, more } => Ok(Page { items: locks, more }),
        other => Err(unexpected(other)),
    }
}

/// Queries all locks under a prefix, page by page; see [`crate::Client::locks`].
pub(crate) async fn locks(cell: &impl Ask, prefix: &str) -> Result<Vec<LockSummary>, QueryError> {
    let mut all: Vec<LockSummary> = Vec::new();
    loop {
        let after = all.last().map(|last| last.lock.clone());
        let page = locks_page(cell, prefix, after, PAGE_ITEMS_MAX).await?;
        let done = !page.more || page.items.is_empty();
        all.extend(page.items);
        if done {
            return Ok(all);
        }
    }
}

/// Queries one page of a lock's holders and waiters; see [`crate::Client::who_page`].
pub(crate) async fn who_page(
    cell: &impl Ask,
    lock: &LockName,
    (skip_holders, skip_waiters): (u32, u32),
    limit: u32,
) -> Result<Option<LockDetail>, QueryError> {
    let query = Query::Lock {
        lock: lock.clone(),
        skip_holders,
        skip_waiters,
        limit,
    };
    match cell.ask(query).await? {
        Answer::Lock(detail) => Ok(detail),
        other => Err(unexpected(other)),
    }
}

/// Queries all holders and waiters of a lock; see [`crate::Client::who`].
pub(crate) async fn who(
    cell: &impl Ask,
    lock: &LockName,
) -> Result<Option<LockDetail>, QueryError> {
    let Some(mut detail) = who_page(cell, lock, (0, 0), PAGE_ITEMS_MAX).await? else {
        return Ok(None);
    };
    while detail.more_holders || detail.more_waiters {
        let seen = |seen: usize| u32::try_from(seen).unwrap_or(u32::MAX);
        let skip = (seen(detail.holders.len()), seen(detail.waiters.len()));
        let Some(next) = who_page(cell, lock, skip, PAGE_ITEMS_MAX).await? else {
            break;
        };
        let before = detail.holders.len() + detail.waiters.len();
        detail.holders.extend(next.holders);
        detail.waiters.extend(next.waiters);
        detail.more_holders = next.more_holders;
        detail.more_waiters = next.more_waiters;
        if detail.holders.len() + detail.waiters.len() == before {
            break;
        }
    }
    Ok(Some(detail))
}

/// Queries one page of the cell's sessions; see [`crate::Client::sessions_page`].
pub(crate) async fn sessions_page(
    cell: &impl Ask,
    labels: &Labels,
    mut after: Option<SessionId>,
    limit: u32,
) -> Result<Page<SessionSummary>, QueryError> {
    loop {
        let query = Query::Sessions {
            after,
            labels: labels.clone(),
            limit,
        };
        match cell.ask(query).await? {
            // No session on this page has the requested labels, so continue with the next page.
            Answer::Sessions { sessions, next } if sessions.is_empty() && next > after => {
                after = next;
            }
            Answer::Sessions { sessions, next } => {
                let (items, more) = (sessions, next.is_some());
                return Ok(Page { items, more });
            }
            other => return Err(unexpected(other)),
        }
    }
}

/// Queries the cell's sessions, page by page; see [`crate::Client::sessions`].
pub(crate) async fn sessions(
    cell: &impl Ask,
    labels: &Labels,
) -> Result<Vec<SessionSummary>, QueryError> {
    let mut all: Vec<SessionSummary> = Vec::new();
    loop {
        let after = all.last().map(|last| last.session);
        let page = sessions_page(cell, labels, after, PAGE_ITEMS_MAX).await?;
        let done = !page.more || page.items.is_empty();
        all.extend(page.items);
        if done {
            return Ok(all);
        }
    }
}

pub(crate) fn unexpected(answer: Answer) -> QueryError {
    match answer {
        Answer::Refused(refusal) => QueryError::Refused(refusal),
        _ => QueryError::Unexpected,
    }
}
