//! The console's view of scheduled jobs.
//!
//! Reading thousands of jobs over a slow link can outlast a request. So a listing runs as a task,
//! and the page's next request continues to wait for it.

use std::time::SystemTime;

use lockd_client::QueryError;
use lockd_protocol::client::Refusal;
use lockd_protocol::client::runs::Timestamp;
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use crate::cli::config::ConfigArgs;
use crate::cli::exit::Failure;
use crate::cli::runs;
use crate::cli::runs::health::{self, Health};
use crate::limits::{CONSOLE_ITEMS_MAX, CONSOLE_LISTING_KEPT, CONSOLE_LISTINGS_MAX};

/// The listings that no request has received yet, the newest first.
#[derive(Default)]
pub(super) struct Listings(Mutex<Vec<Listing>>);

struct Listing {
    prefix: String,
    /// Closed once the result is too old to be shown.
    result: watch::Receiver<Option<Result<Value, String>>>,
    /// Cancels the reading when the listing is dropped.
    _task: JoinSet<()>,
}

impl Listings {
    /// Waits for the listing of this prefix, and starts one if there is none.
    pub(super) async fn get(&self, config: &ConfigArgs, prefix: &str) -> Result<Value, Failure> {
        let mut listings = self.0.lock().await;
        listings.retain(|it| it.result.has_changed().is_ok());
        let known = listings.iter().position(|it| it.prefix == prefix);
        if known.is_none() {
            listings.insert(0, Listing::start(config.clone(), prefix));
            listings.truncate(CONSOLE_LISTINGS_MAX);
        }
        let mut result = listings[known.unwrap_or(0)].result.clone();
        drop(listings);

        let cancelled = |_| Failure::other("too many lists of jobs are being read at once");
        result.changed().await.map_err(cancelled)?;
        let mut listings = self.0.lock().await;
        listings.retain(|it| !it.result.same_channel(&result));
        let listed = result.borrow().clone().transpose();
        Ok(listed.map_err(Failure::other)?.unwrap_or_default())
    }
}

impl Listing {
    fn start(config: ConfigArgs, prefix: &str) -> Listing {
        let (sender, result) = watch::channel(None);
        let (mut task, wanted) = (JoinSet::new(), prefix.to_owned());
        task.spawn(async move {
            let listed = Box::pin(list(&config, &wanted)).await;
            sender.send_replace(Some(listed.map_err(|failure| failure.message)));
            tokio::time::sleep(CONSOLE_LISTING_KEPT).await;
        });
        Listing {
            prefix: prefix.to_owned(),
            result,
            _task: task,
        }
    }
}

/// Lists the first jobs. All are read and judged, so that no healthy job displaces a troubled one.
async fn list(config: &ConfigArgs, prefix: &str) -> Result<Value, Failure> {
    let client = config.observer().await?;
    // Taken first, so that a run which ends during a slow reading does not look overlong.
    let now = Timestamp::from(SystemTime::now());
    let jobs = match client.jobs(prefix).await {
        Err(QueryError::Refused(Refusal::Unsupported { node })) => {
            return Ok(json!({ "old_release": node }));
        }
        jobs => jobs?,
    };
    let mut jobs = health::troubled_first(jobs, now);
    let (total, troubled) = (jobs.len(), jobs.partition_point(Health::is_in_trouble));
    jobs.truncate(CONSOLE_ITEMS_MAX as usize);
    Ok(json!({
        "jobs": jobs.iter().map(runs::json::job).collect::<Value>(),
        "total": total,
        "troubled": troubled,
        "legend": health::legend_of_runs(&jobs),
        "now": now.0,
    }))
}
