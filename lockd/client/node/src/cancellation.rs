//! Cancels a pending operation when its `AbortSignal` fires.

use tokio::sync::watch;

use crate::failure::Failure;

#[derive(Default)]
pub(crate) struct Cancellation(watch::Sender<bool>);

impl Cancellation {
    pub(crate) fn cancel(&self) {
        self.0.send_replace(true);
    }

    /// Runs `work`, and drops it on cancellation.
    pub(crate) async fn or<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut cancelled = self.0.subscribe();
        tokio::select! {
            outcome = work => outcome,
            _ = cancelled.wait_for(|cancelled| *cancelled) => Err(Failure::cancelled()),
        }
    }
}
