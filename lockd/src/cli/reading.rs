//! Where a listing comes from: the cell, or one node of it, which may be behind.

use std::time::Duration;

use lockd_client::protocol::client::{Age, Labels, LockDetail, LockSummary, SessionSummary, Stale};
use lockd_client::protocol::limits::PAGE_ITEMS_MAX;
use lockd_client::protocol::{LockName, Millis, SessionId};
use lockd_client::{Client, NodeReader, Page, QueryError};
use lockd_runtime::machine::quoted;
use serde_json::{Value, json};

use super::config::{About, ConfigArgs};
use super::exit::Failure;
use super::output;

/// The timeout for connecting to a single node, and for its answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// The flags shared by all commands that list locks or sessions.
#[derive(Debug, clap::Args)]
pub(super) struct ReadingArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Read from one node's local state: needs no leader, but the answer may be out of date
    #[arg(long)]
    stale: bool,
    /// The node that is to answer with --stale, as host:port; else the first that is reached
    #[arg(long, value_name = "ADDR", requires = "stale")]
    node: Option<String>,
    /// Print the listing as JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// The source of a listing: the cell, or one node.
pub(super) enum Reader {
    Cell(Client),
    Node(Box<NodeReader>),
}

impl ReadingArgs {
    /// Connects to the cell or the node that answers queries on `about`.
    pub(super) async fn reader(&self, about: About<'_>) -> Result<Reader, Failure> {
        if !self.stale {
            return Ok(Reader::Cell(self.config.observer().await?));
        }
        let access = self.config.load_for(about)?;
        let reader = match &self.node {
            Some(address) => access.connect(address, PATIENCE).await?,
            None => access.connect_any(PATIENCE).await?,
        };
        Ok(Reader::Node(Box::new(reader)))
    }
}

impl Reader {
    /// For a stale read from a single node, returns that node and the last log slot that it has
    /// applied.
    pub(super) async fn as_of(&self) -> Option<Stale> {
        match self {
            Reader::Cell(_) => None,
            Reader::Node(node) => node.as_of().await,
        }
    }

    /// Lists the locks whose names begin with `prefix`, starting after `after`.
    pub(super) async fn locks(
        &self,
        prefix: &str,
        after: Option<LockName>,
        limit: Option<u32>,
    ) -> Result<Page<LockSummary>, Failure> {
        let page = |after, limit| async move {
            match self {
                Reader::Cell(cell) => cell.locks_page(prefix, after, limit).await,
                Reader::Node(node) => node.locks_page(prefix, after, limit).await,
            }
        };
        let name = |lock: &LockSummary| lock.lock.clone();
        let locks = collect(after, limit, name, page).await;
        locks.map_err(|error| self.explain(error))
    }

    /// Lists the sessions that have these labels, starting after `after`.
    pub(super) async fn sessions(
        &self,
        labels: &Labels,
        after: Option<SessionId>,
        limit: Option<u32>,
    ) -> Result<Page<SessionSummary>, Failure> {
        let page = |after, limit| async move {
            match self {
                Reader::Cell(cell) => cell.sessions_page(labels, after, limit).await,
                Reader::Node(node) => node.sessions_page(labels, after, limit).await,
            }
        };
        let id = |session: &SessionSummary| session.session;
        let sessions = collect(after, limit, id, page).await;
        sessions.map_err(|error| self.explain(error))
    }

    /// Describes one lock. `page` is a `(skip, limit)` for both its holders and its waiters.
    pub(super) async fn who(
        &self,
        name: &str,
        page: Option<(u32, u32)>,
    ) -> Result<Option<LockDetail>, Failure> {
        let detail = match (self, page) {
            (Reader::Cell(cell), None) => cell.who(name).await,
            (Reader::Cell(cell), Some((skip, limit))) => {
                cell.who_page(name, skip, skip, limit).await
            }
            (Reader::Node(node), None) => node.who(name).await,
            (Reader::Node(node), Some((skip, limit))) => {
                node.who_page(name, skip, skip, limit).await
            }
        };
        detail.map_err(|error| self.explain(error))
    }

    /// Converts a query's error to a command's failure, and adds the connection errors if the cell
    /// did not answer.
    fn explain(&self, error: QueryError) -> Failure {
        let trouble = match self {
            Reader::Cell(cell) => cell.trouble(),
            Reader::Node(_) => None,
        };
        Failure::from(error).having_seen(trouble)
    }
}

/// Fetches pages until `limit` items are collected or none are left.
async fn collect<T, K, F: Future<Output = Result<Page<T>, QueryError>>>(
    mut after: Option<K>,
    limit: Option<u32>,
    key: impl Fn(&T) -> K,
    page: impl Fn(Option<K>, u32) -> F,
) -> Result<Page<T>, QueryError> {
    let limit = limit.unwrap_or(u32::MAX);
    let (mut items, mut more) = (Vec::new(), true);
    while more && items.len() < limit as usize {
        let left = limit - items.len() as u32;
        let next = page(after, left.min(PAGE_ITEMS_MAX)).await?;
        more = next.more && !next.items.is_empty();
        items.extend(next.items);
        after = items.last().map(&key);
    }
    Ok(Page { items, more })
}

/// Returns the footer for a table that was read from a single node, and so may be stale.
pub(super) fn note(as_of: Option<Stale>) -> String {
    as_of.map_or_else(String::new, |Stale { node, applied }| {
        format!(
            "stale: this is the state of node {node} at log slot {applied}; the cell may have \
             newer changes\n"
        )
    })
}

/// Returns the footer for a truncated table.
pub(super) fn rest(more: bool, last: Option<impl std::fmt::Display>) -> String {
    match last.filter(|_| more) {
        Some(last) => {
            let last = quoted(&last.to_string());
            format!("the list is incomplete: continue with --after {last}\n")
        }
        None => String::new(),
    }
}

/// Prints a listing as a JSON array. With `--stale`, an object wraps the array and names the node.
pub(super) fn print_list(
    name: &str,
    items: Vec<Value>,
    as_of: Option<Stale>,
) -> Result<(), Failure> {
    let items = Value::Array(items);
    output::print_json(&match as_of {
        None => items,
        Some(stale) => json!({ "stale": stale_to_json(stale), name: items }),
    })
}

pub(super) fn stale_to_json(stale: Stale) -> Value {
    json!({ "node": stale.node.0, "applied": stale.applied })
}

/// Formats a duration for people, with less precision the longer it is.
pub(super) fn span_to_text(span: Millis) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    const MONTH: u64 = 30 * DAY;
    let exact = Duration::from(span);
    let whole = |seconds: u64, unit: u64| Duration::from_secs(seconds - seconds % unit);
    let span = match exact.as_secs() {
        0..10 => exact,
        seconds @ 10..HOUR => whole(seconds, 1),
        seconds @ HOUR..DAY => whole(seconds, MINUTE),
        seconds @ DAY..MONTH => whole(seconds, HOUR),
        // humantime's months have 30.44 days, which would leave odd remainders.
        seconds => return format!("{}days", (seconds + DAY / 2) / DAY),
    };
    humantime::format_duration(span).to_string()
}

/// Formats an age, with `>=` for a lower bound, or a dash if there is none.
pub(super) fn age_to_text(age: Option<Age>) -> String {
    let Some(Age { span, at_least }) = age else {
        return "-".to_owned();
    };
    let sign = if at_least { ">=" } else { "" };
    format!("{sign}{}", span_to_text(span))
}

pub(super) fn age_to_json(age: Option<Age>) -> Value {
    let at_least = |age: Age| json!({ "ms": age.span.0, "at_least": age.at_least });
    age.map_or(Value::Null, at_least)
}
