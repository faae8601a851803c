//! Optional work and deadlines for the process's event loop.

use tokio::time::Instant;

use crate::net::tasks::Boxed;

/// A slot for one future, which keeps its progress while the loop handles other events.
pub(super) struct Pending<T>(Option<Boxed<'static, T>>);

impl<T> Default for Pending<T> {
    fn default() -> Pending<T> {
        Pending(None)
    }
}

impl<T> Pending<T> {
    /// Stores `work`, and cancels any earlier work.
    pub(super) fn start(&mut self, work: impl Future<Output = T> + Send + 'static) {
        self.0 = Some(Box::pin(work));
    }

    /// Drops the work, and returns whether there was any.
    pub(super) fn cancel(&mut self) -> bool {
        self.0.take().is_some()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    /// Drives the work to its end, or waits forever if there is none. This is cancel safe.
    pub(super) async fn finished(&mut self) -> T {
        let Some(work) = &mut self.0 else {
            return std::future::pending().await;
        };
        let output = work.await;
        self.0 = None;
        output
    }
}

/// Waits until the deadline, or forever if there is none.
pub(super) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
