//! Taking a gateway out of service, as `gateway drain` asks: first its health check fails, so that
//! load balancers send no more clients, then it refuses new ones. Open sessions go on to their end.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::limits::DRAIN_NOTICE;

/// How far that is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Serving,
    /// Since then. New clients are still taken.
    Announced(Instant),
    Closed,
}

/// Shared by the server, which takes clients, and the address that is asked.
#[derive(Debug, Default)]
pub(crate) struct Draining(watch::Sender<Stage>);

/// What is answered to the command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// It was asked to drain.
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

    /// New clients are refused from now on.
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
            // The sender is here, so this ends only with another stage.
            let _ = stages.changed().await;
        };
        sleep_until(since + DRAIN_NOTICE).await;
    }
}
