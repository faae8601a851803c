//! Reloads the configuration: checks the fence against the changed file, and only then hands new
//! clients to a gateway that is built from it. A change of only the timeouts needs no check, so it
//! also takes effect while the server stalls.

use std::fmt::Display;

use tokio::time::Instant;

use super::checking::{check_within, insist};
use super::following::{Following, pinned};
use super::pending::Pending;
use super::server_certificates::require_verified;
use super::{ServeError, Server};
use crate::config::{Config, Upstream};
use crate::limits::RECHECK_TIMEOUT;
use crate::net::phase::Phase;
use crate::net::topology::Choice;
use crate::net::upstream::CallError;
use crate::telemetry::advice;
use crate::telemetry::findings::Finding;

const RELOADED: &str = "read the configuration again: new sessions follow it";

/// The state of reloads.
#[derive(Default)]
pub(super) struct Reloads {
    pub(super) running: Pending<Result<Box<Checked>, ServeError>>,
    request: Option<Request>,
}

/// A changed configuration that has passed its check.
pub(super) struct Checked {
    config: Config,
    following: Option<Following>,
    found: Vec<Finding>,
}

/// The progress of a reload on SIGHUP, which the status sockets have not reported yet.
#[derive(Clone, Copy)]
enum Request {
    Running,
    /// The reload has not checked the fence. The report waits for fresh findings until this
    /// deadline, because `gateway setup` judges the gateway by them.
    Rechecking(Instant),
}

impl Reloads {
    /// Whether a reload on SIGHUP is running. A further signal waits for its end.
    pub(super) fn is_requested(&self) -> bool {
        matches!(self.request, Some(Request::Running))
    }
}

impl Server {
    /// Handles SIGHUP.
    pub(super) fn request_reload(&mut self) {
        self.reloads.request = Some(Request::Running);
        self.reloads.running.cancel();
        self.start_reload();
    }

    /// Starts a reload in flight again, because its choice of a primary may be out of date.
    pub(super) fn restart_reload(&mut self) {
        if self.reloads.running.cancel() {
            self.start_reload();
        }
    }

    /// Reads the configuration, and starts its check if it has changed.
    pub(super) fn start_reload(&mut self) {
        let Some(config) = self.changed_config() else {
            return self.keep_config();
        };
        if differs_only_in_timeouts(&self.config, &config) {
            return self.change_timeouts(config);
        }
        match self.gateway.primary().and_then(|it| it.absence()) {
            Some(reason) => tracing::warn!("the reload waits for the server, because {reason}"),
            None => tracing::info!("the reload takes effect once the server has passed its check"),
        }
        let following = Following::probe(&config, Some(self));
        let address = self.address.clone();
        self.reloads.running.start(async move {
            config.require_stated_tls(&address, config.upstream.tls_mode())?;
            require_verified(&config).await?;
            let mut following = following.await;
            let mut found = check_and_refresh(&config, following.as_mut()).await?;
            // A stall can end between the first probe and the check. Without its identity, the
            // server would count as another one, and all sessions would end.
            if following.as_mut().is_some_and(Following::use_late_primary) {
                found = check_and_refresh(&config, following.as_mut()).await?;
            }
            Ok(Box::new(Checked {
                config,
                following,
                found,
            }))
        });
    }

    pub(super) fn finish_reload(&mut self, checked: Result<Box<Checked>, ServeError>) {
        match checked.and_then(|checked| self.adopt(*checked)) {
            Ok(true) => return self.report_reload(),
            Ok(false) => tracing::warn!(
                "the reloaded configuration names another kind of database: restart the gateway \
                 to use it"
            ),
            Err(ServeError::Upstream(CallError::Timeout)) => tracing::error!(
                "cannot reload, because the server does not answer: the configuration stays as it \
                 was; reload again when the server is back"
            ),
            Err(error) => log_failure(&error),
        }
        self.keep_config();
    }

    /// Returns the time at which to report a reload that has left the configuration in place.
    pub(super) fn next_report(&self) -> Option<Instant> {
        let Some(Request::Rechecking(deadline)) = self.reloads.request else {
            return None;
        };
        let is_idle = self.switch.is_idle() && self.reloads.running.is_idle();
        match is_idle && self.rechecks.is_settled() {
            true => Some(Instant::now()),
            false => Some(deadline),
        }
    }

    /// Publishes the outcome of a reload on the status sockets, if SIGHUP has asked for one.
    pub(super) fn report_reload(&mut self) {
        if self.reloads.request.take().is_some() {
            self.settings.record_reload(&self.config, &self.locks);
        }
    }

    /// Returns the file's configuration, if it has changed and a reload can apply it.
    fn changed_config(&self) -> Option<Config> {
        let loaded = Config::load(self.config.file.as_ref()?, self.config.kinds);
        let config = loaded.inspect_err(|error| log_failure(error)).ok()?;
        if self.config.is_equivalent(&config) {
            return None;
        }
        if let Some(setting) = self.config.blocking_change(&config) {
            tracing::warn!(
                "{setting} has changed, so the configuration was not reloaded: restart the gateway \
                 to use it"
            );
            return None;
        }
        for setting in self.config.lasting_changes(&config) {
            tracing::warn!("{setting} has changed: restart the gateway to use it");
        }
        advice::log_implied_timeout(&config);
        Some(config)
    }

    /// Serves new clients with other timeouts. The primary and the findings stay as they are, so
    /// such a reload cannot end the refusals of a broken fence.
    fn change_timeouts(&mut self, config: Config) {
        self.take_deferred_findings();
        let at_primary = pinned(&config, self.following.as_ref());
        match self.gateway.successor(&at_primary) {
            Some(Ok(next)) => {
                let previous = self.phase_after(&config, self.following.as_ref());
                self.config = config;
                self.replace(next, previous);
                tracing::info!("{RELOADED}");
            }
            Some(Err(error)) => log_failure(&error),
            None => {}
        }
        self.keep_config();
    }

    /// Ends a reload that has not checked the fence.
    fn keep_config(&mut self) {
        self.take_deferred_findings();
        if self.reloads.is_requested() {
            self.rechecks.request();
            self.reloads.request = Some(Request::Rechecking(Instant::now() + RECHECK_TIMEOUT));
        }
    }

    /// Serves new clients with a configuration. Returns `false` for another kind of server.
    fn adopt(&mut self, checked: Checked) -> Result<bool, ServeError> {
        let Checked {
            config,
            following,
            found,
        } = checked;
        let at_primary = pinned(&config, following.as_ref());
        let Some(next) = self.gateway.successor(&at_primary).transpose()? else {
            return Ok(false);
        };
        let previous = self.phase_after(&config, following.as_ref());
        (self.config, self.following) = (config, following);
        self.replace(next, previous);
        self.take_findings(found);
        tracing::info!("{RELOADED}");
        self.follow();
        Ok(true)
    }

    /// Returns the current gateway's life cycle state once another configuration has replaced it.
    fn phase_after(&self, config: &Config, following: Option<&Following>) -> Phase {
        // Only SQL sessions continue. A Redis session's permissions derive from the guard rules
        // that it began with, and an HTTP client's next request must reach the new gateway. The
        // fence of a previous server is not checked any more.
        match config.upstream.kind().is_sql && self.has_fence_of(&config.upstream, following) {
            true => Phase::Replaced,
            false => self.stopping(),
        }
    }

    /// Returns whether another configuration leads to the database that is served now.
    fn has_fence_of(&self, other: &Upstream, following: Option<&Following>) -> bool {
        let (own, other) = (self.config.upstream.place(), other.place());
        match (&self.following, following) {
            (Some(current), Some(next)) => {
                let [own, other] = [own, other].map(|it| it.map(|(_, _, database)| database));
                current.incarnation() == next.incarnation() && own == other
            }
            _ => own == other,
        }
    }
}

fn differs_only_in_timeouts(old: &Config, new: &Config) -> bool {
    old.is_equivalent(&Config {
        handshake_timeout: old.handshake_timeout,
        admission_timeout: old.admission_timeout,
        stall_timeout: old.stall_timeout,
        stall_timeout_off_by: old.stall_timeout_off_by,
        drain_timeout: old.drain_timeout,
        ..new.clone()
    })
}

/// Checks a configuration's fence, and then probes its SQL servers again.
async fn check_and_refresh(
    config: &Config,
    following: Option<&mut Following>,
) -> Result<Vec<Finding>, ServeError> {
    let primary = pinned(config, following.as_deref()).upstream;
    let found = insist(check_within(&primary, RECHECK_TIMEOUT).await?)?;
    if let Some(following) = following.filter(|_| primary.kind().is_sql) {
        following.refresh().await;
        if matches!(following.choice(), Choice::Unreachable(_)) {
            return Err(CallError::Timeout.into());
        }
    }
    Ok(found)
}

fn log_failure(error: &dyn Display) {
    tracing::error!(
        %error,
        "cannot reload: the configuration stays as it was; correct the error, and reload again"
    );
}
