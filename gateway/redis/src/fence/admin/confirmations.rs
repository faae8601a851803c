//! The calls that confirm that no failover has happened, so that holders may continue to write.

use std::time::Instant;

use gateway_core::net::upstream::CallError;
use lockd_client::{Time, now};
use lockd_fence::admission::Era;

use super::Admin;
use crate::fence::history;

impl Admin {
    /// Returns the time until which holders' bytes may be forwarded to this server process.
    /// Concurrent sessions share one request.
    pub(crate) async fn confirm(&self, run_id: &str) -> Result<Time, CallError> {
        let mut last = self.confirmed.lock().await;
        let asked = now();
        if let Some((confirmed, expiry)) = last.as_ref()
            && confirmed == run_id
            && asked < *expiry
        {
            return Ok(*expiry);
        }
        self.confirm_history(Some(run_id)).await?;
        let expiry = history::expiry(asked);
        *last = Some((run_id.to_owned(), expiry));
        Ok(expiry)
    }

    /// Returns the time until which holders of this era may write, or `None` if the era is over.
    /// Concurrent sessions share one request.
    pub(crate) async fn confirm_era(&self, era: Era) -> Result<Option<Time>, CallError> {
        let mut last = self.confirmed.lock().await;
        let (asked, name) = (now(), era.0.to_string());
        if let Some((confirmed, expiry)) = last.as_ref()
            && *confirmed == name
            && asked < *expiry
        {
            return Ok(Some(*expiry));
        }
        let state = self.call(&self.confirming, None, async |c| c.look(&[]).await);
        let state = state.await?;
        let expiry = history::expiry(asked);
        *last = state.era.map(|(now, _)| (now.0.to_string(), expiry));
        Ok(state.era.filter(|(now, _)| *now == era).map(|_| expiry))
    }

    /// Revokes the write rights of all lock holders if the server has changed its role or its
    /// replication history.
    pub(crate) async fn watch_history(&self) -> Result<(), CallError> {
        match self.config.is_in_data() {
            true => Ok(()),
            false => self.confirm_history(None).await,
        }
    }

    async fn confirm_history(&self, run_id: Option<&str>) -> Result<(), CallError> {
        self.call(&self.confirming, run_id, async move |c| {
            let asked = Instant::now();
            let has_revoked = history::confirm(c).await?;
            self.lateness.record(asked);
            if has_revoked {
                tracing::warn!(
                    "the server was promoted, or its data or users were restored: connections \
                     with tickets were closed, and their clients have to connect and present them \
                     again"
                );
            }
            Ok(())
        })
        .await
    }
}
