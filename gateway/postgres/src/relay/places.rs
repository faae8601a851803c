//! Limits the number of sessions. The limit applies after the start-up packet, because a cancel
//! request needs a connection of its own, and matters most when the gateway is full.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::CLIENTS_WAITING_MAX;

/// The places for sessions, and for the logins that wait for one.
pub(crate) struct Places {
    sessions: Arc<Semaphore>,
    waiting: Semaphore,
}

impl Places {
    pub(crate) fn new(sessions: usize) -> Places {
        Places {
            sessions: Arc::new(Semaphore::new(sessions)),
            waiting: Semaphore::new(CLIENTS_WAITING_MAX),
        }
    }

    /// Waits for a free place. Returns `None` after `patience`, or at once if too many logins wait,
    /// which would otherwise keep cancel requests in the listener's queue.
    pub(crate) async fn take(&self, patience: Duration) -> Option<OwnedSemaphorePermit> {
        let _waiting = self.waiting.try_acquire().ok()?;
        let taking = Arc::clone(&self.sessions).acquire_owned();
        tokio::time::timeout(patience, taking).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_login_is_refused_if_too_many_wait() {
        let places = Arc::new(Places::new(1));
        let first = places.take(Duration::MAX).await;
        let mut waiting = tokio::task::JoinSet::new();
        for _ in 0..CLIENTS_WAITING_MAX {
            let places = Arc::clone(&places);
            waiting.spawn(async move { places.take(Duration::MAX).await.is_some() });
        }
        while places.waiting.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(places.take(Duration::MAX).await.is_none());
        drop(first);
        assert!(waiting.join_all().await.into_iter().all(|it| it));
    }
}
