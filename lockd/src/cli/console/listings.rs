//! Listings that can outlast a request, such as thousands of jobs or sessions over a slow link.
//!
//! A listing runs as a task, and the page's next request continues to wait for it.

use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use crate::cli::exit::Failure;
use crate::limits::{CONSOLE_LISTING_KEPT, CONSOLE_LISTINGS_MAX};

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
    /// Waits for the listing of this prefix, and starts `read` if there is none.
    pub(super) async fn get(
        &self,
        prefix: &str,
        read: impl Future<Output = Result<Value, Failure>> + Send + 'static,
    ) -> Result<Value, Failure> {
        let mut listings = self.0.lock().await;
        listings.retain(|it| it.result.has_changed().is_ok());
        let known = listings.iter().position(|it| it.prefix == prefix);
        if known.is_none() {
            listings.insert(0, Listing::start(prefix, read));
            listings.truncate(CONSOLE_LISTINGS_MAX);
        }
        let mut result = listings[known.unwrap_or(0)].result.clone();
        drop(listings);

        let cancelled = |_| Failure::other("too many lists are being read at once");
        result.changed().await.map_err(cancelled)?;
        let mut listings = self.0.lock().await;
        listings.retain(|it| !it.result.same_channel(&result));
        let listed = result.borrow().clone().transpose();
        Ok(listed.map_err(Failure::other)?.unwrap_or_default())
    }
}

impl Listing {
    fn start(
        prefix: &str,
        read: impl Future<Output = Result<Value, Failure>> + Send + 'static,
    ) -> Listing {
        let (sender, result) = watch::channel(None);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let listed = read.await;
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
