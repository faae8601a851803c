//! Serves a node's metrics to monitoring systems, at the address that `metrics` in `node.toml`
//! names.
//!
//! A dedicated thread serves the requests. The node's loop only copies its metrics in the turn
//! after a request, at most ten times a second. So metrics are never older than the request, a
//! stalled loop is detected, and no client can keep the loop busy.
//!
//! `metrics` names the metrics, and `on_request` fetches them from the loop. `jobs` does both for
//! scheduled jobs, which are too many for one turn. `usage` names the metrics of identities.

mod jobs;
mod metrics;
mod on_request;
mod usage;

use std::io;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Instant, SystemTime};

use jobs::JobReader;
use lockd_core::node::Core;
use lockd_core::node::metrics::Metrics;
use lockd_runtime::listen::{Address, Listener};
use lockd_runtime::monitoring::{Page, Site, serve};
use on_request::OnRequest;
use paxos::Time;
use paxos::store::StoreError;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{Notify, oneshot};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::config::NodeConfig;
use super::tls;
use crate::limits::{LOOP_ANSWER_TIME_MAX, METRICS_PAUSE, READY_MISSING_ENTRIES_MAX};

const PATHS: &[&str] = &["/metrics", "/healthz", "/readyz"];

/// Permissions of the Unix socket's file: read and write for its user and group.
const SOCKET_MODE: u32 = 0o660;

/// A Prometheus label set with a single label.
type Label = [(&'static str, String); 1];

/// A shared handle to record a node's measurements and request metrics from its loop.
#[derive(Clone, Debug)]
pub(super) struct Monitoring(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    metrics: OnRequest<Metrics>,
    jobs: JobReader,
    log_writes: Histogram,
    /// Expiry of the certificates in use, seconds since 1970.
    certificates: Family<Label, Gauge>,
    /// Gauges of open client connections, by transport (QUIC or TCP).
    connections: Family<Label, Gauge>,
    /// A gauge of the client connections that this node relays to the leader.
    relays: Gauge,
    started: SystemTime,
}

/// A guard that adds one to a gauge until it is dropped.
pub(super) struct Counted(Gauge);

impl Counted {
    fn new(gauge: Gauge) -> Counted {
        gauge.inc();
        Counted(gauge)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Monitoring {
    /// Creates the monitoring handle. `wake` wakes the node's loop when metrics are requested.
    pub(super) fn new(wake: Arc<Notify>) -> Monitoring {
        let connections = Family::<Label, Gauge>::default();
        for transport in ["quic", "tcp"] {
            connections
                .get_or_create(&[("transport", transport.to_owned())])
                .set(0);
        }
        Monitoring(Arc::new(Shared {
            connections,
            relays: Gauge::default(),
            jobs: JobReader::new(Arc::clone(&wake)),
            metrics: OnRequest::new(wake, METRICS_PAUSE, LOOP_ANSWER_TIME_MAX),
            // Histogram buckets for the duration of log writes: from 0.1 ms to 3.3 s, each twice
            // the one before.
            log_writes: Histogram::new(exponential_buckets(0.0001, 2.0, 16)),
            certificates: Family::default(),
            started: SystemTime::now(),
        }))
    }

    /// Copies the node's metrics if a monitoring request is pending. The node's loop calls this on
    /// every iteration.
    pub(super) fn turned(&self, core: &Core, now: Time) {
        self.0.metrics.turned(|| core.metrics(now));
        self.0.jobs.turned(|after| core.job_metrics(after));
    }

    /// Counts a client connection over `transport` in the metrics, until the returned guard is
    /// dropped.
    pub(super) fn count_connection(&self, transport: &str) -> Counted {
        let label = [("transport", transport.to_owned())];
        Counted::new(self.0.connections.get_or_create(&label).clone())
    }

    /// Counts a relayed connection in the metrics, until the returned guard is dropped.
    pub(super) fn count_relay(&self) -> Counted {
        Counted::new(self.0.relays.clone())
    }

    /// Runs a log write and records its duration.
    pub(super) fn time_log_write(
        &self,
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let begun = Instant::now();
        write()?;
        self.0.log_writes.observe(begun.elapsed().as_secs_f64());
        Ok(())
    }

    /// Reads the configured certificates and updates their expiry metrics.
    pub(super) fn uses_certificates_of(&self, config: &NodeConfig) {
        for (whose, path) in [("node", &config.certificate), ("authority", &config.ca)] {
            let chain = tls::certificates(path).unwrap_or_default();
            let parsed = chain
                .iter()
                .filter_map(|one| X509Certificate::from_der(one).ok());
            let ends = parsed.map(|(_, parsed)| parsed.validity().not_after.timestamp());
            if let Some(first) = ends.min() {
                let label = [("certificate", whose.to_owned())];
                self.0.certificates.get_or_create(&label).set(first);
            }
        }
    }

    async fn page(self, path: &'static str) -> Page {
        let Some(metrics) = self.0.metrics.ask().await else {
            let seconds = LOOP_ANSWER_TIME_MAX.as_secs();
            return Page::state(
                false,
                format!("the node's event loop has not responded for {seconds} s\n"),
            );
        };
        match path {
            "/metrics" => {
                let jobs = self.0.jobs.read().await;
                Page::metrics(&metrics::registry(&metrics, jobs, &self.0))
            }
            "/readyz" => ready(&metrics),
            _ => Page::state(true, "ok\n".to_owned()),
        }
    }
}

/// A node is ready if it knows a leader, which may be itself, and has applied the decided entries.
fn ready(metrics: &Metrics) -> Page {
    let status = &metrics.status;
    // A leader can commit only once its first entry is decided.
    let leader = status
        .leader
        .filter(|leader| *leader != status.node || metrics.established);
    let is_well = leader.is_some() && metrics.missing <= READY_MISSING_ENTRIES_MAX;
    let leader = leader.map_or("none is known".to_owned(), |node| format!("node {node}"));
    let missing = metrics.missing;
    Page::state(
        is_well,
        format!("leader: {leader}\nmissing entries: {missing}\n"),
    )
}

/// The thread that serves the monitoring endpoint. It stops when this handle is dropped.
#[derive(Debug)]
pub(super) struct Endpoint {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Endpoint {
    pub(super) fn start(
        address: Address,
        monitoring: Monitoring,
        console: Option<Arc<dyn Site>>,
    ) -> io::Result<Endpoint> {
        let (stop, stopped) = oneshot::channel();
        let (tell, begun) = mpsc::channel();
        let thread = thread::Builder::new().name("lockd-metrics".to_owned());
        let thread = thread.spawn(move || {
            if let Err(error) = listen(&address, monitoring, console, stopped, &tell) {
                let _ = tell.send(Err(error));
            }
        })?;
        let endpoint = Endpoint {
            stop: Some(stop),
            thread: Some(thread),
        };
        let begun = begun.recv();
        begun.unwrap_or_else(|_| {
            Err(io::Error::other(
                "internal error: the monitoring thread has ended while it was starting",
            ))
        })?;
        Ok(endpoint)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        drop(self.stop.take());
        // The monitoring thread waits for nothing but the stop signal, so the join returns at once.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn listen(
    address: &Address,
    monitoring: Monitoring,
    console: Option<Arc<dyn Site>>,
    stopped: oneshot::Receiver<()>,
    tell: &mpsc::Sender<io::Result<()>>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let listened = runtime.block_on(async {
        let listener = Listener::bind(address, SOCKET_MODE).await?;
        let address = listener.address()?;
        tracing::info!(%address, "metrics can be read at /metrics");
        let _ = tell.send(Ok(()));
        let page = move |path: &'static str| monitoring.clone().page(path);
        tokio::select! {
            never = serve(&listener, PATHS, page, console) => match never {},
            _ = stopped => Ok(()),
        }
    });
    // Shut the runtime down without waiting, because the web console may still be in a DNS lookup.
    runtime.shutdown_background();
    listened
}
