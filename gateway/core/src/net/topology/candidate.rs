//! Probes one address. A connection that works is given up only for a new one that works too.

use std::sync::Arc;
use std::time::Duration;

use lockd_client::boot_time;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::choice::Report;
use super::shared::SharedProber;
use super::{Probe, Prober as _, Replicas, Role, Topology};
use crate::config::Endpoint;
use crate::limits::{ADDRESS_PATIENCE, SURVEY_PAUSE, SURVEY_TIMEOUT};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;

/// An address that may lead to the primary.
pub(super) struct Candidate {
    pub(super) endpoint: Endpoint,
    link: Option<Link>,
    pub(super) report: Report,
    /// The error of the last probe.
    pub(super) error: Option<CallError>,
    /// The ID of the server process that last answered here, unless the address has failed since.
    pub(super) server: Option<String>,
    /// The evidence in the last answer, even if probes have failed since.
    pub(super) replicas: Option<Replicas>,
    /// The start of the probe in flight.
    started: Option<Instant>,
    /// Probes of this address time out, so a round of probes does not wait for it.
    is_silent: bool,
    /// The time of the last probe's request, if it found the server down or in recovery.
    pub(super) was_down_at: Option<Duration>,
    /// Set if the host's name no longer resolves to this address: the time at which the name last
    /// led to the same server.
    pub(super) unlisted: Option<Instant>,
}

/// The result of one probe.
pub(super) struct Probed {
    pub(super) endpoint: Endpoint,
    asked: Duration,
    link: Option<Link>,
    result: Result<Probe, CallError>,
    /// Whether the address accepts no new connection, although the existing one works.
    is_closed: bool,
}

struct Link {
    prober: SharedProber,
    opened: Instant,
}

impl Candidate {
    pub(super) fn new(endpoint: Endpoint) -> Candidate {
        Candidate {
            endpoint,
            link: None,
            report: Report::Late {
                was_primary: false,
                is_overdue: false,
            },
            error: None,
            server: None,
            replicas: None,
            started: None,
            is_silent: false,
            was_down_at: None,
            unlisted: None,
        }
    }

    /// Whether a round of probes waits for this address.
    pub(super) fn is_awaited(&self) -> bool {
        self.started.is_some() && !self.is_silent
    }

    /// Whether the last probe has timed out, or the one in flight has taken long.
    pub(super) fn is_overdue(&self) -> bool {
        self.is_silent
            && !matches!(
                self.report,
                Report::Late {
                    is_overdue: false,
                    ..
                }
            )
    }

    /// Returns the connection, if its last probe found a server that takes writes.
    pub(super) fn writable_connection(&self) -> Option<&SharedProber> {
        let (Report::Answered(probe) | Report::Lingering(probe)) = &self.report else {
            return None;
        };
        let link = self.link.as_ref().filter(|_| probe.role == Role::Primary)?;
        Some(&link.prober)
    }

    /// Whether this is an address of the given host.
    pub(super) fn is_of(&self, host: &Endpoint) -> bool {
        self.endpoint.host == host.host && self.endpoint.port == host.port
    }

    /// Starts a probe, unless one is in flight. Tries a new connection if the primary is missing or
    /// suspect, because a load balancer routes only new connections to a new primary.
    pub(super) fn start(
        &mut self,
        topology: &Arc<dyn Topology>,
        probes: &mut JoinSet<Probed>,
        is_suspected: bool,
        has_primary: bool,
    ) {
        if self.started.is_some() {
            return;
        }
        self.started = Some(Instant::now());
        let (topology, endpoint) = (Arc::clone(topology), self.endpoint.clone());
        let kept = self.link.take();
        let is_old = |link: &Link| link.opened.elapsed() >= SURVEY_PAUSE;
        let reconnects = is_suspected
            || matches!(self.report, Report::Lingering(_))
            || !has_primary && kept.as_ref().is_some_and(is_old);
        probes
            .spawn_boxed(async move { probe(topology.as_ref(), endpoint, kept, reconnects).await });
    }

    /// Records that the round has ended. A probe that is still in flight counts as late.
    pub(super) fn end_round(&mut self) {
        if self.is_awaited() {
            self.is_silent = true;
            self.report = Report::Late {
                was_primary: self.report.is_primary(),
                is_overdue: false,
            };
        }
        if let (Report::Late { is_overdue, .. }, Some(started)) = (&mut self.report, self.started) {
            *is_overdue = started.elapsed() > ADDRESS_PATIENCE;
        }
    }

    pub(super) fn record(&mut self, probed: Probed) {
        let is_down = match &probed.result {
            Ok(probe) => probe.is_in_recovery,
            Err(error) => error.is_port_closed(),
        };
        self.was_down_at = is_down.then_some(probed.asked);
        (self.link, self.started) = (probed.link, None);
        self.is_silent = probed.result.as_ref().is_err_and(CallError::is_timeout);
        self.report = match &probed.result {
            Ok(probe) if probed.is_closed => Report::Lingering(probe.clone()),
            Ok(probe) => Report::Answered(probe.clone()),
            Err(CallError::Timeout) => Report::Unreachable("it does not answer".into()),
            Err(error) if error.is_refusal() => {
                Report::Refused(error.to_string(), error.reply().cloned())
            }
            Err(error) => Report::Unreachable(error.to_string()),
        };
        self.error = probed.result.err();
        match &self.report {
            Report::Answered(probe) | Report::Lingering(probe) => {
                self.server = Some(probe.incarnation.clone());
                self.replicas = Some(probe.replicas);
            }
            Report::Unreachable(_) => self.server = None,
            Report::Refused(..) | Report::Late { .. } => {}
        }
    }
}

/// Probes a server over the kept connection. Tries a new connection as well if that probe fails, or
/// at once if `reconnects` is set.
async fn probe(
    topology: &dyn Topology,
    endpoint: Endpoint,
    mut kept: Option<Link>,
    reconnects: bool,
) -> Probed {
    let (asked, deadline) = (boot_time(), Instant::now() + SURVEY_TIMEOUT);
    let left = || deadline.saturating_duration_since(Instant::now());
    let mut old = None;
    let new = {
        let mut on_kept = std::pin::pin!(async {
            if let Some(link) = &mut kept {
                old = timeout(left(), link.prober.probe()).await.ok();
            }
            matches!(old, Some(Ok(_)))
        });
        let opening = async {
            let opened = timeout(left(), open(topology, &endpoint)).await;
            opened.unwrap_or(Err(CallError::Timeout))
        };
        let mut opening = std::pin::pin!(opening);
        tokio::select! {
            works = &mut on_kept => match works && !reconnects {
                true => None,
                false => Some(opening.await),
            },
            opened = &mut opening, if reconnects => {
                if opened.is_err() {
                    on_kept.await;
                }
                Some(opened)
            }
        }
    };
    let is_closed = matches!(&new, Some(Err(error)) if !error.is_refusal());
    let (link, result) = match (new, old) {
        (Some(Ok((link, probe))), _) => (Some(link), Ok(probe)),
        (_, Some(Ok(probe))) => (kept, Ok(probe)),
        (Some(Err(error)), Some(Err(CallError::Server(_) | CallError::Failed(_)))) => {
            (kept, Err(error))
        }
        (Some(Err(error)), _) => (None, Err(error)),
        (None, _) => (None, Err(CallError::Timeout)),
    };
    Probed {
        endpoint,
        asked,
        link,
        result,
        is_closed,
    }
}

async fn open(topology: &dyn Topology, endpoint: &Endpoint) -> Result<(Link, Probe), CallError> {
    let mut prober = SharedProber::new(topology.connect(endpoint).await?);
    let probe = prober.probe().await?;
    let opened = Instant::now();
    Ok((Link { prober, opened }, probe))
}
