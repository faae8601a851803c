//! Moves the process to a new primary: a new generation of the gateway takes the clients, and the
//! sessions on the previous server end.
//!
//! A server can restart between two probes. Clients then reach its new process before the gateway
//! knows of it. Their sessions continue, and their logins wait for the check of that process.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::checking::check_within;
use super::{ServeError, Server};
use crate::config::{Config, Endpoint};
use crate::limits::{FENCE_LOOK_TIMEOUT, SURVEY_PAUSE, SURVEY_PAUSE_MIN, SURVEY_TIMEOUT};
use crate::net::phase::Phase;
use crate::net::tasks::SpawnBoxed as _;
use crate::net::topology::{Choice, Found, Listed, Primary, Survey, Topology};
use crate::telemetry::findings::Finding;

/// Tracks which of a configuration's servers is the primary, and which one the gateway uses.
pub(super) struct Following {
    topology: Arc<dyn Topology>,
    choices: watch::Receiver<Choice>,
    listed: Listed,
    /// The server that the newest gateway instance was built for.
    used: Option<Found>,
    /// Whether sessions on a restarted server are open, although its check has not succeeded yet.
    has_spared_sessions: bool,
    /// The state for probing the servers, until its task is started.
    survey: Option<(Survey, watch::Sender<Choice>)>,
    task: JoinSet<()>,
}

/// A new primary, and the result of its check.
pub(super) struct Switch {
    found: Found,
    findings: Result<Vec<Finding>, ServeError>,
}

impl Following {
    /// Probes the servers once. Returns `None` for a kind of server whose failovers the gateway
    /// does not follow. At a reload, `earlier` is the running process.
    pub(super) fn probe(
        config: &Config,
        earlier: Option<&Server>,
    ) -> impl Future<Output = Option<Following>> + use<> {
        let prepared = Following::prepare(config, earlier);
        async move {
            let (topology, survey) = prepared?;
            Some(Following::new(topology, survey).await)
        }
    }

    fn prepare(config: &Config, earlier: Option<&Server>) -> Option<(Arc<dyn Topology>, Survey)> {
        let topology = config.upstream.topology()?;
        let mut survey = Survey::new(Arc::clone(&topology));
        // Redis needs no terms, because each promotion changes its replication ID.
        if config.upstream.kind().is_sql {
            survey = survey.with_failover(config.failover);
        }
        if let Some(earlier) =
            earlier.filter(|it| it.config.upstream.shares_epochs(&config.upstream))
            && let Some(following) = &earlier.following
        {
            survey = survey.after(&following.listed);
        }
        Some((topology, survey))
    }

    async fn new(topology: Arc<dyn Topology>, mut survey: Survey) -> Following {
        let choice = survey.first().await;
        let used = match &choice {
            Choice::Primary(found) => Some(found.clone()),
            _ => None,
        };
        let (sender, choices) = watch::channel(choice);
        Following {
            topology,
            choices,
            listed: survey.listed(),
            used,
            has_spared_sessions: false,
            survey: Some((survey, sender)),
            task: JoinSet::new(),
        }
    }

    /// Probes the servers again before the task is started, because the first choice may have
    /// become outdated during a long check.
    pub(super) async fn refresh(&mut self) {
        if let Some((survey, sender)) = &mut self.survey {
            // A round does not wait for a server that has been silent, so it takes several.
            let deadline = Instant::now() + SURVEY_TIMEOUT;
            let mut choice = survey.first().await;
            while matches!(choice, Choice::Unreachable(_)) && Instant::now() < deadline {
                tokio::time::sleep(SURVEY_PAUSE_MIN).await;
                choice = survey.first().await;
            }
            sender.send_replace(choice);
        }
    }

    /// Uses a primary that [`Following::refresh`] was the first to find. Returns whether it did.
    pub(super) fn use_late_primary(&mut self) -> bool {
        let (None, Choice::Primary(found)) = (&self.used, self.choice()) else {
            return false;
        };
        self.used = Some(found);
        true
    }

    pub(super) fn choice(&self) -> Choice {
        self.choices.borrow().clone()
    }

    /// Returns the ID of the server process in use, which changes when the server restarts.
    pub(super) fn incarnation(&self) -> Option<&str> {
        self.used.as_ref().map(|used| used.incarnation.as_str())
    }

    /// Returns a future that completes when the probes choose another primary than the one last
    /// acted on.
    fn changed(following: Option<&Following>) -> impl Future<Output = ()> + use<> {
        let choices = following.map(|following| following.choices.clone());
        async move {
            if let Some(mut choices) = choices
                && choices.changed().await.is_ok()
            {
                return;
            }
            std::future::pending().await
        }
    }

    fn start(&mut self, primary: &Arc<Primary>) {
        if let Some((survey, sender)) = self.survey.take() {
            self.task
                .spawn_boxed(survey.follow(sender, Arc::clone(primary)));
        }
    }
}

/// Returns a copy of the configuration whose only server is the primary currently in use.
pub(super) fn pinned(config: &Config, following: Option<&Following>) -> Config {
    let upstream = following.and_then(|it| Some(it.topology.at(&it.used.as_ref()?.endpoint)));
    Config {
        upstream: upstream.unwrap_or_else(|| config.upstream.clone()),
        ..config.clone()
    }
}

impl Server {
    /// Waits until [`Server::follow`] has something to do.
    pub(super) fn has_to_follow(&self) -> impl Future<Output = ()> + use<> {
        // Retry if an earlier switch to the chosen primary has failed.
        let is_behind = self.following.as_ref().is_some_and(|it| match it.choice() {
            Choice::Primary(found) => it.used != Some(found) && self.switch.is_idle(),
            _ => false,
        });
        let changed = Following::changed(self.following.as_ref());
        async move {
            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep(SURVEY_PAUSE), if is_behind => {}
            }
        }
    }

    /// Acts on the latest choice of a primary, and starts the task that probes the servers if it is
    /// not running yet.
    pub(super) fn follow(&mut self) {
        self.switch.cancel();
        if self.take_spared_sessions() {
            self.end_sessions(Phase::Stopping(Instant::now()));
        }
        let (Some(following), Some(primary)) = (&mut self.following, self.gateway.primary()) else {
            return;
        };
        let primary = Arc::clone(primary);
        following.start(&primary);
        let is_retry = !following.choices.borrow().has_changed();
        let choice = following.choices.borrow_and_update().clone();
        let needs_no_account = self.config.upstream.serves_without_account();
        match choice {
            Choice::Primary(found) => {
                let endpoint = found.endpoint.clone();
                // Record the new primary even if this gateway fails to switch to it: other gateways
                // may admit holders there.
                primary.record(Some(&found.incarnation));
                if following.incarnation() == Some(found.incarnation.as_str()) {
                    return conclude(&primary, &endpoint, self.change_address(found));
                }
                let (old, was_present) = (following.used.take(), primary.absence().is_none());
                let restarted = old
                    .as_ref()
                    .filter(|old| was_present && old.endpoint == found.endpoint)
                    .and_then(|old| self.config.upstream.spared_by_restart(old, &found))
                    .map(Phase::Restarted);
                following.has_spared_sessions = restarted.is_some();
                if restarted.is_some() {
                    primary.begin_restart_check();
                } else if !is_retry || was_present {
                    // A retry keeps the reason of the last failure. Other reasons are out of date.
                    primary.lose("the gateway is switching to a new primary, and checks it first");
                }
                let upstream = following.topology.at(&endpoint);
                if old.is_some() {
                    self.end_sessions(restarted.unwrap_or(Phase::Stopping(Instant::now())));
                }
                self.switch.start(async move {
                    let findings = check_within(&upstream, FENCE_LOOK_TIMEOUT).await;
                    Switch { found, findings }
                });
            }
            Choice::Refused(reason, causes) if needs_no_account => {
                let advice = self.config.upstream.missing_tls(&causes);
                assume(&primary, &reason, advice);
            }
            Choice::Unreachable(reason) if needs_no_account && following.used.is_none() => {
                assume(&primary, &reason, None);
            }
            Choice::Standbys(reason) | Choice::Refused(reason, _) | Choice::Unreachable(reason) => {
                lose(&primary, &reason)
            }
            Choice::Several(reason) => {
                lose(&primary, &reason);
                primary.record(None);
                if following.used.take().is_some() {
                    self.end_sessions(Phase::Stopping(Instant::now()));
                }
            }
        }
    }

    /// Serves new clients at this address of the current primary, unless it is in use already. The
    /// server and its fence are the same, so no client is held or ended.
    fn change_address(&mut self, found: Found) -> Result<(), ServeError> {
        let following = self.following.as_mut();
        let Some(following) = following.filter(|it| it.used.as_ref() != Some(&found)) else {
            return Ok(());
        };
        let config = Config {
            upstream: following.topology.at(&found.endpoint),
            ..self.config.clone()
        };
        let Some(next) = self.gateway.successor(&config).transpose()? else {
            return Ok(());
        };
        tracing::info!("new connections reach the primary at {}", found.endpoint);
        following.used = Some(found);
        self.replace(next, Phase::Replaced);
        if let Some(primary) = self.gateway.primary() {
            primary.announce_move();
        }
        Ok(())
    }

    /// Serves new clients on a new primary, if its fence could be checked.
    pub(super) fn finish_switch(&mut self, Switch { found, findings }: Switch) {
        let endpoint = found.endpoint.clone();
        let switched = findings.and_then(|findings| self.switch_to(found, findings));
        if self.take_spared_sessions() && switched.is_err() {
            self.end_sessions(Phase::Stopping(Instant::now()));
        }
        if let Some(primary) = self.gateway.primary() {
            conclude(primary, &endpoint, switched);
        }
    }

    fn switch_to(&mut self, found: Found, findings: Vec<Finding>) -> Result<(), ServeError> {
        let Some(following) = &mut self.following else {
            return Ok(());
        };
        let config = Config {
            upstream: following.topology.at(&found.endpoint),
            ..self.config.clone()
        };
        let Some(next) = self.gateway.successor(&config).transpose()? else {
            return Ok(());
        };
        following.used = Some(found);
        next.telemetry().metrics.primary_changes.inc();
        let is_assumed = next.primary().is_some_and(|it| it.is_assumed());
        let previous = match is_assumed || following.has_spared_sessions {
            true => Phase::Replaced,
            false => self.stopping(),
        };
        self.replace(next, previous);
        self.take_findings(findings);
        Ok(())
    }

    fn take_spared_sessions(&mut self) -> bool {
        let following = self.following.as_mut();
        following.is_some_and(|it| std::mem::take(&mut it.has_spared_sessions))
    }

    /// Ends client sessions at once, unless `previous` spares them. On a replaced primary, an open
    /// transaction holds locks that replication needs, and could commit after a failback. New
    /// clients wait in a fresh instance of the gateway.
    fn end_sessions(&mut self, previous: Phase) {
        match self.gateway.successor(&self.config) {
            Some(Ok(next)) => self.replace(next, previous),
            Some(Err(error)) => tracing::error!(
                %error,
                "cannot close the open sessions on the former primary; restart the gateway to \
                 close them"
            ),
            None => {}
        }
    }
}

/// Publishes whether the gateway has succeeded in moving to the primary at `endpoint`.
fn conclude(primary: &Primary, endpoint: &Endpoint, moved: Result<(), ServeError>) {
    if let Err(error) = moved {
        let reason = format!("the primary {endpoint} cannot be used: {error}");
        lose(primary, &reason);
    } else if primary.regain() {
        tracing::warn!("the primary is {endpoint}: clients are served");
    }
}

/// Records that the gateway cannot probe its server, and assumes that the server is the primary.
fn assume(primary: &Primary, reason: &str, advice: Option<&str>) {
    primary.set_assumed(true);
    let advice = advice.unwrap_or("has `gateway install` been run?");
    primary.lose(&format!("{reason}; {advice}"));
}

/// Records that there is no primary, and logs a new reason.
fn lose(primary: &Primary, reason: &str) {
    primary.set_assumed(false);
    if primary.lose(reason) {
        tracing::error!(
            "{reason}; new clients wait for a primary, and are refused if none appears in time"
        );
    }
}
