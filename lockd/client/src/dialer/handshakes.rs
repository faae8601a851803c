//! Delays a client's further connection attempts while a node answers one of its QUIC handshakes.
//!
//! Parallel attempts are a remedy for a silent node. When hundreds of clients start at once, the
//! nodes are only slow, and each further handshake would make them slower.

use std::sync::atomic::{AtomicUsize, Ordering};

use lockd_runtime::reach::STAGGER;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

/// Counts the QUIC handshakes of one client that are in progress.
#[derive(Default)]
pub(super) struct Handshakes {
    pub(super) started: Count,
    pub(super) answered: Count,
}

impl Handshakes {
    /// Waits until no answered handshake is in progress, or until `latest`.
    pub(super) async fn give_way(&self, latest: Instant) {
        while !self.started.is_zero() && Instant::now() < latest {
            // On a busy machine, the answer may still be unread. Let quinn's two tasks, those of
            // the endpoint and of the connection, read it.
            yield_now().await;
            yield_now().await;
            if self.answered.is_zero() {
                return;
            }
            // A notification would start this attempt just before the other's success cancels it.
            sleep_until(latest.min(Instant::now() + STAGGER)).await;
        }
    }
}

/// The number of living [`Counted`] values.
#[derive(Default)]
pub(super) struct Count(AtomicUsize);

impl Count {
    pub(super) fn enter(&self) -> Counted<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Counted(&self.0)
    }

    fn is_zero(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

#[must_use]
pub(super) struct Counted<'a>(&'a AtomicUsize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn only_an_answered_handshake_delays_others_and_only_while_it_lasts() {
        let never = Instant::now() + Duration::from_secs(1_000_000);
        let handshakes = Handshakes::default();
        let _silent = handshakes.started.enter();
        handshakes.give_way(never).await;

        let answered = handshakes.answered.enter();
        let mut waiting = std::pin::pin!(handshakes.give_way(never));
        let waited = tokio::time::timeout(STAGGER * 2, &mut waiting).await;
        assert!(waited.is_err());
        drop(answered);
        waiting.await;
    }
}
