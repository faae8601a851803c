//! Takes a gateway out of service for `gateway drain`: first its health check fails, so that load
//! balancers send no more clients, then it refuses new ones. Open sessions run to their end.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::limits::DRAIN_NOTICE;

/// The progress of a drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Serving,
    /// A drain was requested at this time. New clients are still accepted.
    Announced(Instant),
    Closed,
}

/// The drain state, shared by the process and its monitoring endpoint.
#[derive(Debug, Default)]
pub(crate) struct Draining(watch::Sender<Stage>);

/// The response of `/drain`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// A drain was requested.
    pub(crate) draining: bool,
    /// New clients are refused.
    pub(crate) closed: bool,
    /// Clients that are still connected.
    pub(crate) connections: i64,
}

impl Draining {
    pub(crate) fn begin(&self) {
        self.0.send_if_modified(|stage| {
            let is_news = *stage == Stage::Serving;
            if is_news {
                tracing::info!(
                    target: lockd_runtime::logging::AUDIT,
                    "draining: an operator asks to take no more clients"
                );
                *stage = Stage::Announced(Instant::now());
            }
            is_news
        });
    }

    pub(crate) fn is_serving(&self) -> bool {
        *self.0.borrow() == Stage::Serving
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.0.borrow() == Stage::Closed
    }

    /// Records that new clients are refused.
    pub(crate) fn close(&self) {
        self.0.send_replace(Stage::Closed);
    }

    /// Waits until new clients are to be refused.
    pub(crate) async fn due(&self) {
        let mut stages = self.0.subscribe();
        let since = loop {
            if let Stage::Announced(since) = *stages.borrow_and_update() {
                break since;
            }
            // `self` owns the sender, so the wait cannot fail.
            let _ = stages.changed().await;
        };
        sleep_until(since + DRAIN_NOTICE).await;
    }
}
