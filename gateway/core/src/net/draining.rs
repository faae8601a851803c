//! Takes a gateway out of service for `gateway drain`: first its health check fails, so that load
//! balancers send no more clients, then it refuses new ones. Open sessions run to their end.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::limits::DRAIN_NOTICE;

/// How far the gateway has got in being taken out of service by `gateway drain`.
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
pub struct Progress {
    /// Whether `gateway drain` has been requested.
    pub draining: bool,
    /// Whether the draining gateway already refuses new clients.
    pub closed: bool,
    /// The number of clients that are still connected.
    pub connections: i64,
}

impl Draining {
    pub(crate) fn begin(&self) {
        self.0.send_if_modified(|stage| {
            let is_news = *stage == Stage::Serving;
            if is_news {
                tracing::info!(
                    target: lockd_runtime::logging::AUDIT,
                    "draining: an operator has asked the gateway to accept no new clients"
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

    /// Waits until a drain has been requested and its notice period is over, so that new clients
    /// must be refused.
    pub(crate) async fn due(&self) {
        let mut stages = self.0.subscribe();
        let since = loop {
            if let Stage::Announced(since) = *stages.borrow_and_update() {
                break since;
            }
            // Waiting for a change cannot fail, because `self` owns the watch channel's sender.
            let _ = stages.changed().await;
        };
        sleep_until(since + DRAIN_NOTICE).await;
    }
}
