//! Serves a node's metrics to monitoring systems, at the address that `metrics` in `node.toml`
//! names.
//!
//! A thread of its own speaks with them. The node's loop only copies its figures out in its next
//! turn when it is asked for them, ten times a second at most. So figures are never older than a
//! request, a loop that takes no turns is noticed, and no client can keep it busy.
//!
//! `figures`: what the figures are called. `on_request`: how the loop is asked for them.

mod figures;
mod on_request;

use std::io;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Instant, SystemTime};

use lockd_core::node::figures::Figures;
use lockd_runtime::listen::{Address, Listener};
use lockd_runtime::monitoring::{Page, Site, serve};
use on_request::OnRequest;
use paxos::store::StoreError;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{Notify, oneshot};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::config::NodeConfig;
use super::tls;
use crate::limits::{FIGURES_PAUSE, LOOP_ANSWER_TIME_MAX, READY_MISSING_ENTRIES_MAX};

const PATHS: &[&str] = &["/metrics", "/healthz", "/readyz"];

/// Permissions of a Unix socket's file: its user and its group may look.
const SOCKET_MODE: u32 = 0o660;

/// Labels with one name, which figures are told apart by.
type Label = [(&'static str, String); 1];

/// What the parts of a node measure, and how its loop is asked for its figures. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Monitoring(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    figures: OnRequest<Figures>,
    log_writes: Histogram,
    /// When the certificates end that the node uses, seconds since 1970.
    certificates: Family<Label, Gauge>,
    started: SystemTime,
}

impl Monitoring {
    /// `wake` has the loop take a turn.
    pub(super) fn new(wake: Arc<Notify>) -> Monitoring {
        Monitoring(Arc::new(Shared {
            figures: OnRequest::new(wake, FIGURES_PAUSE, LOOP_ANSWER_TIME_MAX),
            // From 0.1 ms to 3.3 s, each twice the one before.
            log_writes: Histogram::new(exponential_buckets(0.0001, 2.0, 16)),
            certificates: Family::default(),
            started: SystemTime::now(),
        }))
    }

    /// The loop has taken a turn: copies its figures out if they were asked for.
    pub(super) fn turned(&self, figures: impl FnOnce() -> Figures) {
        self.0.figures.turned(figures);
    }

    /// Writes a batch of the log, and notes how long that takes.
    pub(super) fn time_log_write(
        &self,
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let begun = Instant::now();
        write()?;
        self.0.log_writes.observe(begun.elapsed().as_secs_f64());
        Ok(())
    }

    /// The node goes on with the certificates that these files hold. Reads them.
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
        let Some(figures) = self.0.figures.ask().await else {
            let seconds = LOOP_ANSWER_TIME_MAX.as_secs();
            return Page::state(
                false,
                format!("the node's loop stands still for {seconds} s\n"),
            );
        };
        match path {
            "/metrics" => Page::figures(&figures::registry(&figures, &self.0)),
            "/readyz" => ready(&figures),
            _ => Page::state(true, "ok\n".to_owned()),
        }
    }
}

/// A node is ready if it knows a leader, which may be itself, and has applied what is decided.
fn ready(figures: &Figures) -> Page {
    let status = &figures.status;
    // One that leads can commit only once its first entry is decided.
    let leader = status
        .leader
        .filter(|leader| *leader != status.node || figures.established);
    let is_well = leader.is_some() && figures.missing <= READY_MISSING_ENTRIES_MAX;
    let leader = leader.map_or("none is known".to_owned(), |node| format!("node {node}"));
    let missing = figures.missing;
    Page::state(
        is_well,
        format!("leader: {leader}\nmissing entries: {missing}\n"),
    )
}

/// The thread that speaks with monitoring systems. It ends when this is dropped.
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
        begun.unwrap_or_else(|_| Err(io::Error::other("its thread has ended")))?;
        Ok(endpoint)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        drop(self.stop.take());
        // It waits for nothing else, so it ends at once.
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
        tracing::info!(%address, "figures can be read at /metrics");
        let _ = tell.send(Ok(()));
        let page = move |path: &'static str| monitoring.clone().page(path);
        tokio::select! {
            never = serve(&listener, PATHS, page, console) => match never {},
            _ = stopped => Ok(()),
        }
    });
    // The console may still be looking up a name.
    runtime.shutdown_background();
    listened
}
