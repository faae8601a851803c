//! Shared state that says whether the gateway has a primary now.

use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::limits::LOGIN_HOLD_OUTAGE_MAX;

/// Shared by all generations of a gateway. It begins with a primary present.
#[derive(Debug, Default)]
pub(crate) struct Primary {
    absence: watch::Sender<Option<Absence>>,
    suspicion: Notify,
}

#[derive(Clone, Debug)]
struct Absence {
    reason: String,
    since: Instant,
}

impl Primary {
    /// Returns why there is no primary, if there is none.
    pub(crate) fn absence(&self) -> Option<String> {
        let absence = self.absence.borrow();
        absence.as_ref().map(|absence| absence.reason.clone())
    }

    /// Waits for a primary, and fails with the reason if none appears in time. A long outage fails
    /// at once, so that clients with several gateways are not delayed at this one.
    pub(crate) async fn present(&self, patience: Duration) -> Result<(), String> {
        let mut absence = self.absence.subscribe();
        let since = absence.borrow().as_ref().map(|absence| absence.since);
        if let Some(since) = since {
            let deadline = (Instant::now() + patience).min(since + LOGIN_HOLD_OUTAGE_MAX);
            // The state after the wait decides, however the wait ended.
            drop(timeout_at(deadline, absence.wait_for(Option::is_none)).await);
        }
        self.absence().map_or(Ok(()), Err)
    }

    /// Returns a future that completes at the first change after this call.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut absence = self.absence.subscribe();
        async move {
            if absence.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Records that there is no primary. Returns whether the reason is new.
    pub(crate) fn lose(&self, reason: &str) -> bool {
        self.absence.send_if_modified(|absence| {
            let is_new = absence.as_ref().is_none_or(|last| last.reason != reason);
            let since = absence.as_ref().map_or_else(Instant::now, |it| it.since);
            let reason = reason.to_owned();
            *absence = Some(Absence { reason, since });
            is_new
        })
    }

    /// Records that there is a primary. Returns whether there was none before.
    pub(crate) fn regain(&self) -> bool {
        self.absence.send_if_modified(|it| it.take().is_some())
    }

    /// Asks for a round of probes on fresh connections, because a call to the primary has failed.
    pub(crate) fn suspect(&self) {
        self.suspicion.notify_one();
    }

    pub(super) async fn suspected(&self) {
        self.suspicion.notified().await;
    }
}
