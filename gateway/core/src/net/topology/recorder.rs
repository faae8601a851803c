//! Records in the primary's fence that the server has had a replica, for gateways that start later.
//!
//! Each attempt has a connection and a task of its own, because a commit can wait for a backup or a
//! synchronous replica, and must not delay the probes.

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::Topology;
use crate::config::Endpoint;
use crate::limits::SURVEY_TIMEOUT;
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;

#[derive(Default)]
pub(super) struct Recorder {
    /// The last attempt, which returns whether it has failed.
    attempt: JoinSet<bool>,
    started: Option<Instant>,
    /// Whether the last attempt has failed, so that only the first failure is logged.
    is_failing: bool,
}

impl Recorder {
    /// Starts an attempt at this server, unless the last one has begun within its timeout.
    pub(super) fn start(&mut self, topology: &Arc<dyn Topology>, primary: &Endpoint) {
        if self.started.is_some_and(|it| it.elapsed() < SURVEY_TIMEOUT) {
            return;
        }
        while let Some(Ok(has_failed)) = self.attempt.try_join_next() {
            self.is_failing = has_failed;
        }
        self.started = Some(Instant::now());
        let (topology, primary, is_retry) =
            (Arc::clone(topology), primary.clone(), self.is_failing);
        self.attempt.spawn_boxed(async move {
            let recorded = timeout(SURVEY_TIMEOUT, topology.record_replica(&primary)).await;
            let Err(error) = recorded.unwrap_or(Err(CallError::Timeout)) else {
                return false;
            };
            if !is_retry {
                tracing::warn!(
                    %error,
                    "cannot record in the fence at {primary} that the server has had a replica, so \
                     a gateway that starts later may leave `failover` off; retrying. If the error \
                     stays, set failover = true"
                );
            }
            true
        });
    }
}
