//! Metrics of an agent. `docs/reference/metrics.md` lists them all.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper::StatusCode;
use lockd_client::{Client, QueryError};
use lockd_runtime::listen::{Address, Listener};
use lockd_runtime::monitoring::{self, Page};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::limits::{AGENT_PROBE_PAUSE, AGENT_PROBE_RETRY, AGENT_PROBE_TIME_MAX};

const PATHS: &[&str] = &["/metrics", "/healthz", "/readyz"];

/// An agent's metrics. Clones share the values.
#[derive(Clone, Debug)]
pub(super) struct Metrics {
    connections: Gauge,
    accepted: Counter,
    holds: Gauge,
    losses: Counter,
    refusals: Family<[(&'static str, String); 1], Counter>,
    acquisitions: Histogram,
    cell_up: Gauge,
    certificates: Family<[(&'static str, String); 1], Gauge>,
}

/// A guard that increments a gauge until it is dropped.
#[derive(Debug)]
pub(super) struct Present(Gauge);

impl Present {
    fn new(gauge: &Gauge) -> Present {
        gauge.inc();
        Present(gauge.clone())
    }
}

impl Drop for Present {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    pub(super) fn new() -> Metrics {
        Metrics {
            connections: Gauge::default(),
            accepted: Counter::default(),
            holds: Gauge::default(),
            losses: Counter::default(),
            refusals: Family::default(),
            // Histogram buckets for the time to acquire a lock: from 1 ms to 4.4 min, each four
            // times the one before.
            acquisitions: Histogram::new(exponential_buckets(0.001, 4.0, 10)),
            cell_up: Gauge::default(),
            certificates: Family::default(),
        }
    }

    /// Counts an open connection in the metrics, until the returned guard is dropped.
    pub(super) fn connected(&self) -> Present {
        self.accepted.inc();
        Present::new(&self.connections)
    }

    /// Records the time from a request to its grant.
    pub(super) fn granted(&self, after: Duration) {
        self.acquisitions.observe(after.as_secs_f64());
    }

    /// Counts a held lock in the metrics, until the returned guard is dropped.
    pub(super) fn held(&self) -> Present {
        Present::new(&self.holds)
    }

    /// Increments the metric of locks that were lost while held.
    pub(super) fn lost(&self) {
        self.losses.inc();
    }

    /// Counts a response as a refusal, unless its status is a success.
    pub(super) fn answered(&self, status: StatusCode) {
        if !status.is_success() {
            let label = [("status", status.as_str().to_owned())];
            self.refusals.get_or_create(&label).inc();
        }
    }

    /// Records when a certificate in use expires, in seconds since 1970.
    pub(super) fn certificate_expires(&self, certificate: &str, timestamp: i64) {
        let label = [("certificate", certificate.to_owned())];
        self.certificates.get_or_create(&label).set(timestamp);
    }

    fn registry(&self) -> Registry {
        let mut all = Registry::with_prefix("lockd_agent");
        lockd_runtime::logging::register_metrics(&mut all);
        let help = "Open connections from programs to this agent";
        all.register("connections", help, self.connections.clone());
        let help = "Connections from programs that this agent has accepted";
        all.register("accepted", help, self.accepted.clone());
        let help = "Requests whose locks are held now";
        all.register("holds", help, self.holds.clone());
        let help = "Requests whose locks were lost while they were held";
        all.register("losses", help, self.losses.clone());
        let help = "Requests that were refused, by HTTP status";
        all.register("refusals", help, self.refusals.clone());
        let help = "Time from a request for a lock to its grant";
        all.register_with_unit("acquire", help, Unit::Seconds, self.acquisitions.clone());
        let help = "Whether the cell answered when it was last asked";
        all.register("cell_up", help, self.cell_up.clone());
        let help = "Unix time at which each certificate of the agent expires";
        let ends = self.certificates.clone();
        all.register_with_unit("certificate_expiry_timestamp", help, Unit::Seconds, ends);
        let version = vec![("version", env!("CARGO_PKG_VERSION"))];
        all.register(
            "build",
            "Version of the agent's program",
            Info::new(version),
        );
        all
    }

    /// Serves the monitoring endpoint, if one is configured, until the future is dropped.
    pub(super) async fn serve(
        self,
        metrics: Option<(Listener, Address)>,
        client: Client,
    ) -> Infallible {
        let Some((listener, address)) = metrics else {
            std::future::pending::<!>().await
        };
        tracing::info!(%address, "metrics can be read at /metrics");
        let registry = Arc::new(self.registry());
        let seen = Arc::new(Seen::default());
        let looking = look_again_and_again(&client, &self.cell_up, &seen);
        let page = {
            let seen = seen.clone();
            move |path: &'static str| {
                let page = match path {
                    "/metrics" => Page::metrics(&registry),
                    "/readyz" => ready(&seen),
                    _ => Page::state(true, "ok\n".to_owned()),
                };
                async move { page }
            }
        };
        tokio::select! {
            never = monitoring::serve(&listener, PATHS, page, None) => never,
            never = looking => never,
        }
    }
}

/// The result of the last probe of the cell; `None` before the first probe.
type Seen = Mutex<Option<Result<(), String>>>;

fn ready(seen: &Seen) -> Page {
    match &*seen.lock().unwrap_or_else(PoisonError::into_inner) {
        None => Page::state(false, "cell: not known yet\n".to_owned()),
        Some(Ok(())) => Page::state(true, "cell: ok\n".to_owned()),
        Some(Err(error)) => Page::state(false, format!("cell: {error}\n")),
    }
}

async fn look_again_and_again(client: &Client, cell_up: &Gauge, seen: &Seen) -> Infallible {
    loop {
        let found = match tokio::time::timeout(AGENT_PROBE_TIME_MAX, leader_answers(client)).await {
            Ok(answer) => answer.map_err(|error| error.to_string()),
            Err(_) => Err(match client.trouble() {
                Some(trouble) => format!("the cell's leader has not answered ({trouble})"),
                None => "the cell's leader has not answered".to_owned(),
            }),
        };
        cell_up.set(found.is_ok().into());
        *seen.lock().unwrap_or_else(PoisonError::into_inner) = Some(found);
        tokio::time::sleep(AGENT_PROBE_PAUSE).await;
    }
}

/// Waits until a leader answers. A leader has heard from a majority just now, so the
/// cell can commit. Every client may ask for the status, whatever locks its certificate names.
async fn leader_answers(client: &Client) -> Result<(), QueryError> {
    while !client.status().await?.leading {
        tokio::time::sleep(AGENT_PROBE_RETRY).await;
    }
    Ok(())
}
