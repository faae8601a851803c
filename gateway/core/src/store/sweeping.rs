//! Connects the store with the lock service: sweeps old marks, and confirms the tickets whose marks
//! may have been removed.

use std::sync::Arc;
use std::time::Duration;

use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

use super::engine::{Chore, Store, StoreError};
use crate::admission::sweep::Marks;
use crate::limits::SWEEP_PAGE_MARKS;
use crate::lock_service::Cell;
use crate::net::upstream::CallError;

/// Maximum attempts of a store operation whose tickets the lock service must confirm. More than two
/// are needed only if a sweep begins between them.
const ATTEMPTS_MAX: u32 = 8;

/// The lock service that the embedded store asks before it removes old marks or admits old tickets,
/// with the related settings.
#[derive(Clone)]
pub struct Sweeping {
    pub cell: Arc<dyn Cell>,
    /// Pause between two sweeps that remove old marks; `None` disables sweeping.
    pub interval: Option<Duration>,
    /// The `admission_timeout`, which limits a request's waits for the lock service and for memory.
    pub timeout: Duration,
}

impl Sweeping {
    /// Runs a store operation. If its tickets' marks may have been removed, asks the lock service
    /// to confirm the tickets and retries.
    pub(super) async fn confirming<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        store: &Store,
        operation: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        for _ in 0..ATTEMPTS_MAX {
            let (era, tickets) = match operation().await {
                Err(StoreError::Unconfirmed(era, tickets)) => (era, tickets),
                done => return done,
            };
            let late = |_| Refusal::Unavailable("the lock service did not answer in time".into());
            let confirmed = tokio::time::timeout(self.timeout, self.confirm(&tickets)).await;
            confirmed.map_err(late)??;
            store.chore(Chore::Seed(era, tickets)).await?;
        }
        let reason = "sweeps keep interrupting the admission: raise `sweep_interval`";
        Err(Refusal::Unavailable(reason.into()).into())
    }

    async fn confirm(&self, tickets: &[VerifiedTicket]) -> Result<(), Refusal> {
        for VerifiedTicket { lock, token } in tickets {
            let granted = self.cell.grants(lock, *token).await;
            if !granted.map_err(|error| Refusal::Unavailable(error.to_string()))? {
                return Err(Refusal::Stale {
                    lock: lock.clone(),
                    presented: *token,
                    needed: None,
                });
            }
        }
        Ok(())
    }
}

impl Marks for Store {
    /// The position of a paged scan of marks: the last lock name of the previous page.
    type Cursor = String;

    async fn page(
        &self,
        after: String,
    ) -> Result<(Vec<VerifiedTicket>, Option<String>), CallError> {
        let page = self.marks_after(&after, SWEEP_PAGE_MARKS).map_err(failed)?;
        let last = page.get(SWEEP_PAGE_MARKS - 1).map(|(lock, _)| lock.clone());
        let presented = |(lock, token): (String, Token)| {
            let lock = LockName::new(&lock).ok()?;
            Some(VerifiedTicket { lock, token })
        };
        Ok((page.into_iter().filter_map(presented).collect(), last))
    }

    async fn raise_horizon(&self, to: Token) -> Result<(), CallError> {
        let raised = self.chore(Chore::RaiseHorizon(to)).await;
        raised.map(drop).map_err(failed)
    }

    async fn remove(&self, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
        let removed = self.chore(Chore::Remove(ended.to_vec())).await;
        removed.map_err(failed)
    }
}

fn failed(error: StoreError) -> CallError {
    CallError::Failed(error.to_string())
}

#[cfg(test)]
mod tests;
