//! Probes the server and the lock service periodically, and words the results for `/readyz` and
//! for the status socket.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockd_protocol::types::{LockName, Token};
use lockd_runtime::monitoring::Page;
use lockd_runtime::status_socket::{DATABASE_UNAVAILABLE, InUse, Status};
use tokio::time::{sleep, timeout};

use super::watched::Watched;
use crate::limits::{PROBE_CELL_RETRY, PROBE_PAUSE, PROBE_TIMEOUT};
use crate::lock_service::Cell;
use crate::net::draining::Draining;

/// The lock that a probe of the lock service asks about. A gateway needs access to it anyway.
pub const PROBED_LOCK: &str = "lockd/gateway/era";

/// A gateway with the results of its last probes.
pub(crate) struct Readiness {
    pub(super) watched: Arc<dyn Watched>,
    pub(super) draining: Arc<Draining>,
    server: Mutex<Probe>,
    cell: Mutex<Probe>,
}

impl Readiness {
    /// Starts from the probes of the gateway's predecessor, so that a reload or a new address of
    /// the server does not take a working gateway out of its load balancer.
    pub(crate) fn new(watched: Arc<dyn Watched>, draining: Arc<Draining>) -> Arc<Readiness> {
        let metrics = &watched.telemetry().metrics;
        let [server, cell] = [&metrics.server_up, &metrics.cell_up].map(|up| match up.get() {
            0 => Mutex::new(Probe::Pending),
            _ => Mutex::new(Probe::Passed),
        });
        Arc::new(Readiness {
            watched,
            draining,
            server,
            cell,
        })
    }

    /// Probes the server until the future is dropped. That also keeps one of the gateway's own
    /// connections open, because the server may refuse a new one when a holder needs it.
    pub(crate) async fn watch_server(self: Arc<Self>) {
        let metrics = &self.watched.telemetry().metrics;
        loop {
            let changed = self.watched.primary().map(|primary| primary.changed());
            let probe = match self.absence() {
                Some(reason) => Probe::Failed(reason),
                None => Probe::run(self.watched.look()).await,
            };
            let is_up = probe == Probe::Passed && self.tls_failure().is_none();
            metrics.server_up.set(i64::from(is_up));
            *locked(&self.server) = probe;
            match changed {
                Some(changed) => drop(timeout(PROBE_PAUSE, changed).await),
                None => sleep(PROBE_PAUSE).await,
            }
        }
    }

    /// Probes the lock service until the future is dropped.
    pub(crate) async fn watch_cell(self: Arc<Self>, cell: Arc<dyn Cell>) {
        let metrics = &self.watched.telemetry().metrics;
        loop {
            let probe = Probe::run(look_at(cell.as_ref())).await;
            let is_up = probe == Probe::Passed;
            metrics.cell_up.set(i64::from(is_up));
            *locked(&self.cell) = probe;
            sleep(if is_up { PROBE_PAUSE } else { PROBE_CELL_RETRY }).await;
        }
    }

    /// Reports whether a fenced login could succeed, which needs the cell too. Any local user can
    /// read the reason, so it quotes no error. A pending first probe is no reason.
    pub(crate) fn status(&self, settings: InUse) -> Status {
        let health = self.watched.health();
        let objection = health.and_then(|it| it.objection().or_else(|| it.ticket_objection()));
        let reason = if !self.draining.is_serving() {
            "it is draining"
        } else if matches!(self.server(), Probe::Failed(_)) {
            DATABASE_UNAVAILABLE
        } else if objection.is_some() {
            "its fence does not hold"
        } else if matches!(*locked(&self.cell), Probe::Failed(_)) {
            "it cannot reach the cell"
        } else {
            ""
        };
        let is_checked = objection.is_none() && !health.is_some_and(|it| it.is_unchecked());
        let in_use = InUse {
            server_works: is_checked && self.server() == Probe::Passed,
            cell_works: *locked(&self.cell) == Probe::Passed,
            is_draining: !self.draining.is_serving(),
            ..settings
        };
        Status {
            ready: reason.is_empty(),
            reason: reason.to_owned(),
            in_use: Some(Box::new(in_use)),
            peer: None,
        }
    }

    /// Builds `/readyz`. A gateway is ready if it reaches its server and the fence holds there.
    /// Without the lock service it still serves admitted tickets.
    pub(super) fn page(&self) -> Page {
        if !self.draining.is_serving() {
            return Page::state(false, "draining\n".into());
        }
        let objection = self.watched.health().and_then(|health| health.objection());
        let server = self.server();
        let is_well = server == Probe::Passed && objection.is_none();
        let mut words = server.line("server") + &locked(&self.cell).line("lock service");
        if let Some(objection) = objection {
            words += &format!("{objection}\n");
        }
        Page::state(is_well, words)
    }

    /// Returns the reason why holders wait although there is a primary.
    pub(super) fn why_holders_wait(&self) -> Option<String> {
        let applies = self.absence().is_none();
        self.watched.why_not_ready().filter(|_| applies)
    }

    /// Returns the server's last probe, unless the gateway knows of a fault by other means.
    fn server(&self) -> Probe {
        let fault = self.absence().or_else(|| self.tls_failure());
        let fault = fault.or_else(|| self.why_holders_wait());
        fault.map_or_else(|| locked(&self.server).clone(), Probe::Failed)
    }

    fn absence(&self) -> Option<String> {
        let primary = self.watched.primary();
        primary.filter(|it| !it.is_assumed())?.absence()
    }

    fn tls_failure(&self) -> Option<String> {
        self.watched.health()?.tls_failure()
    }
}

/// The result of a health probe.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Probe {
    Pending,
    Passed,
    Failed(String),
}

impl Probe {
    async fn run(look: impl Future<Output = Result<(), String>>) -> Probe {
        match timeout(PROBE_TIMEOUT, look).await {
            Ok(Ok(())) => Probe::Passed,
            Ok(Err(error)) => Probe::Failed(error),
            Err(_) => Probe::Failed("it does not answer".to_owned()),
        }
    }

    fn line(&self, subject: &str) -> String {
        match self {
            Probe::Pending => format!("{subject}: not known yet\n"),
            Probe::Passed => format!("{subject}: ok\n"),
            Probe::Failed(error) => format!("{subject}: {error}\n"),
        }
    }
}

/// Probes the lock service with a read-only query.
async fn look_at(cell: &dyn Cell) -> Result<(), String> {
    let lock = LockName::new(PROBED_LOCK).map_err(|error| error.to_string())?;
    let asked = cell.grants(&lock, Token(0)).await;
    asked.map(drop).map_err(|error| error.to_string())
}

fn locked(probe: &Mutex<Probe>) -> MutexGuard<'_, Probe> {
    probe.lock().unwrap_or_else(PoisonError::into_inner)
}
