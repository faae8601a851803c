//! Schedules the periodic check of the fence, and acts on its findings.
//!
//! Only another server or configuration cancels a check. Otherwise a recurring event, such as
//! SIGHUP, could keep a slow check from ever noticing an open fence.

use tokio::time::Instant;

use super::checking::recheck;
use super::following::pinned;
use super::pending::Pending;
use super::{ServeError, Server};
use crate::config::Policy;
use crate::limits::RECHECK_PAUSE;
use crate::net::upstream::CallError;
use crate::telemetry::findings::Finding;

/// The state of the periodic check.
pub(super) struct Rechecks {
    pub(super) running: Pending<Outcome>,
    last_ended: Instant,
    /// Whether the next check starts without a pause.
    is_due: bool,
    /// Findings of an open fence, which take effect unless the reload in flight succeeds.
    deferred: Option<Vec<Finding>>,
}

/// The result of one periodic check.
pub(super) struct Outcome {
    found: Result<Vec<Finding>, ServeError>,
    pooler_error: Option<CallError>,
}

impl Rechecks {
    pub(super) fn new() -> Rechecks {
        Rechecks {
            running: Pending::default(),
            last_ended: Instant::now(),
            is_due: false,
            deferred: None,
        }
    }

    /// Asks for a new check as soon as none is running.
    pub(super) fn request(&mut self) {
        self.is_due = true;
    }

    /// Replaces a check that has not taken effect yet by a new one.
    pub(super) fn discard(&mut self) {
        self.is_due |= self.running.cancel();
        self.is_due |= self.deferred.take().is_some();
    }

    /// Whether no check is running or requested.
    pub(super) fn is_settled(&self) -> bool {
        self.running.is_idle() && !self.is_due
    }
}

impl Server {
    /// Returns the start of the next check, or `None` until the last one has taken effect.
    pub(super) fn next_recheck(&self) -> Option<Instant> {
        let (rechecks, health) = (&self.rechecks, self.gateway.health());
        let pause = health.map_or(RECHECK_PAUSE, |it| it.recheck_pause());
        let start = match rechecks.is_due {
            true => rechecks.last_ended,
            false => rechecks.last_ended + pause,
        };
        (rechecks.running.is_idle() && rechecks.deferred.is_none()).then_some(start)
    }

    /// Starts a check, for backends whose fence can be changed from outside.
    pub(super) fn start_recheck(&mut self) {
        self.rechecks.is_due = false;
        if self.gateway.health().is_none() || self.lacks_primary() {
            self.rechecks.last_ended = Instant::now();
            return;
        }
        let upstream = pinned(&self.config, self.following.as_ref()).upstream;
        self.rechecks.running.start(async move {
            let found = recheck(&upstream).await;
            let pooler_error = match &found {
                Err(ServeError::Upstream(_)) => None,
                _ => upstream.check_route().await.err(),
            };
            Outcome {
                found,
                pooler_error,
            }
        });
    }

    pub(super) fn finish_recheck(&mut self, outcome: Outcome) {
        self.rechecks.last_ended = Instant::now();
        let Some(health) = self.gateway.health().filter(|_| !self.lacks_primary()) else {
            return;
        };
        health.note_connection(match &outcome.found {
            Err(ServeError::Upstream(error)) => Some(error),
            _ => outcome.pooler_error.as_ref(),
        });
        let failure = outcome.found.as_ref().err().map(ToString::to_string);
        health.note_check(failure, self.gateway.telemetry());
        // Keep the last findings: a refused login or a full server says nothing about the fence.
        let Ok(found) = outcome.found else { return };
        if self.config.policy != Policy::Require || !found.iter().any(|it| it.opens) {
            return self.take_findings(found);
        }
        // The fence seems not to hold, so reload the configuration first: an operator may have
        // changed the guard rules and the fence together.
        self.rechecks.deferred = Some(found);
        if self.reloads.running.is_idle() {
            self.start_reload();
        }
    }

    /// Applies the findings that have waited for a reload.
    pub(super) fn take_deferred_findings(&mut self) {
        if let Some(found) = self.rechecks.deferred.take() {
            self.rechecks.last_ended = Instant::now();
            self.take_findings(found);
        }
    }

    pub(super) fn take_findings(&self, mut found: Vec<Finding>) {
        if self.config.policy == Policy::Observe {
            // The guard rules promise nothing, but tickets still need the fence.
            for finding in &mut found {
                finding.opens &= !finding.is_only_for_rules;
                finding.is_only_for_tickets = true;
            }
        }
        if let Some(health) = self.gateway.health() {
            health.update(found, self.gateway.telemetry());
        }
    }

    fn lacks_primary(&self) -> bool {
        let primary = self.gateway.primary();
        primary.is_some_and(|it| it.absence().is_some())
    }
}
