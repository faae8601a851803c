//! Monitoring endpoints: `/metrics` for Prometheus, `/healthz` and `/readyz` for supervisors,
//! `/clients`, `/fences` and `/marks` for people, and `/drain` for `gateway drain`. Periodically
//! checks that the server and the lock service are reachable.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockd_protocol::types::{LockName, Token};
use lockd_runtime::monitoring::{self, Page};
use serde_json::json;

use crate::config::Policy;
use crate::limits::{PROBE_PAUSE, PROBE_TIMEOUT};
use crate::lock_service::Cell;
use crate::net::draining::{Draining, Progress};
use crate::net::listen::Listener;
use crate::net::topology::Primary;
use crate::telemetry::health::FenceHealth;
use crate::telemetry::{LockFence, Selection, Telemetry, marks};

const PATHS: &[&str] = &[
    "/metrics", "/healthz", "/readyz", "/clients", "/fences", "/marks", "/drain", DRAIN,
];

/// The request that starts a drain. A `GET` of the same path reports its progress.
const DRAIN: &str = "PUT /drain";

/// The monitoring interface of a gateway of any kind.
pub(crate) trait Watched: Send + Sync {
    /// Returns the gateway's telemetry.
    fn telemetry(&self) -> &Arc<Telemetry>;

    /// Checks that the gateway's server is reachable and usable.
    fn look(&self) -> Looking<'_>;

    /// Returns the highest token admitted for each lock, sorted by lock.
    fn fences(&self) -> Listing<'_>;

    /// Returns the selected marks, newest first.
    fn select<'a>(&'a self, selection: &'a Selection) -> Listing<'a> {
        Box::pin(async move { selection.among(self.fences().await?) })
    }

    /// Returns the reason why holders cannot write although the server answers, if that has lasted.
    fn why_not_ready(&self) -> Option<String> {
        None
    }

    /// Returns the fence's health, for backends whose fence can be changed from outside.
    fn health(&self) -> Option<&Arc<FenceHealth>> {
        None
    }

    /// Returns the state of the primary, for servers that can fail over.
    fn primary(&self) -> Option<&Arc<Primary>> {
        None
    }
}

/// A pending health probe of a server.
pub(crate) type Looking<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// A pending listing of a server's fences.
pub(crate) type Listing<'a> =
    Pin<Box<dyn Future<Output = Result<Vec<LockFence>, String>> + Send + 'a>>;

/// The errors, if any, of the last probes of the server and the lock service.
#[derive(Clone, Debug, PartialEq, Eq)]
struct State {
    /// The error of the last health probe of the server behind the gateway, if it failed.
    server: Option<String>,
    /// The error of the last health probe of the lock service, if it failed. A gateway keeps
    /// serving without the lock service, unless a server has lost its marks.
    cell: Option<String>,
}

impl State {
    /// Starts from the probes of the gateway's predecessor, so that a reload or a new address of
    /// the server does not take a working gateway out of its load balancer.
    fn inherited(telemetry: &Telemetry) -> State {
        let unless_up = |is_up: i64| (is_up == 0).then(|| "not known yet".to_owned());
        State {
            server: unless_up(telemetry.metrics.server_up.get()),
            cell: unless_up(telemetry.metrics.cell_up.get()),
        }
    }
}

/// The last probe results.
type Seen = Mutex<State>;

fn state(seen: &Seen) -> MutexGuard<'_, State> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Serves the monitoring pages until the future is dropped.
pub(crate) async fn serve(
    listener: Listener,
    watched: Arc<dyn Watched>,
    cell: Arc<dyn Cell>,
    draining: Arc<Draining>,
) {
    let seen = Arc::new(Seen::new(State::inherited(watched.telemetry())));
    let (presented, known) = (Arc::clone(&watched), Arc::clone(&seen));
    let page = move |path: &'static str, query: String| {
        let (presented, known) = (Arc::clone(&presented), Arc::clone(&known));
        let draining = Arc::clone(&draining);
        async move {
            let failed = |error| Page::state(false, error);
            match path {
                "/fences" => marks::newest(presented.as_ref(), &query)
                    .await
                    .unwrap_or_else(failed),
                "/marks" => marks::named(presented.as_ref(), &query)
                    .await
                    .unwrap_or_else(failed),
                DRAIN => {
                    draining.begin();
                    progress(presented.as_ref(), &draining)
                }
                "/drain" => progress(presented.as_ref(), &draining),
                "/readyz" if !draining.is_serving() => Page::state(false, "draining\n".into()),
                path => page(path, presented.as_ref(), &known),
            }
        }
    };
    let answering = monitoring::serve_with_query(&listener, PATHS, page);
    tokio::join!(watch(watched.as_ref(), cell.as_ref(), &seen), answering);
}

async fn watch(watched: &dyn Watched, cell: &dyn Cell, seen: &Seen) {
    let metrics = &watched.telemetry().metrics;
    loop {
        let changed = watched.primary().map(|primary| primary.changed());
        let server = tokio::time::timeout(PROBE_TIMEOUT, async {
            absence(watched).map_or(Ok(()), Err)?;
            watched.look().await
        });
        let late = |_| Err("it does not answer".to_owned());
        // Publish each result as it arrives: readiness must not wait for a lock service that is
        // down.
        let server = async {
            let error = server.await.unwrap_or_else(late).err();
            let is_up = error.is_none() && tls_failure(watched).is_none();
            metrics.server_up.set(i64::from(is_up));
            state(seen).server = error;
        };
        let cell = async {
            let looked = tokio::time::timeout(PROBE_TIMEOUT, look_at(cell)).await;
            let error = looked.unwrap_or_else(late).err();
            metrics.cell_up.set(i64::from(error.is_none()));
            state(seen).cell = error;
        };
        tokio::join!(server, cell);
        match changed {
            Some(changed) => drop(tokio::time::timeout(PROBE_PAUSE, changed).await),
            None => tokio::time::sleep(PROBE_PAUSE).await,
        }
    }
}

fn absence(watched: &dyn Watched) -> Option<String> {
    watched.primary().filter(|it| !it.is_assumed())?.absence()
}

fn tls_failure(watched: &dyn Watched) -> Option<String> {
    watched.health()?.tls_failure()
}

/// Returns the reason why holders wait although there is a primary. In observe mode they never do.
fn why_not_ready(watched: &dyn Watched) -> Option<String> {
    let applies = watched.telemetry().policy == Policy::Require && absence(watched).is_none();
    watched.why_not_ready().filter(|_| applies)
}

/// Probes the lock service with a read-only query, on a name that the gateway needs access to
/// anyway.
async fn look_at(cell: &dyn Cell) -> Result<(), String> {
    let lock = LockName::new("lockd/gateway/era").map_err(|error| error.to_string())?;
    let asked = cell.grants(&lock, Token(0)).await;
    asked.map(drop).map_err(|error| error.to_string())
}

fn progress(watched: &dyn Watched, draining: &Draining) -> Page {
    let progress = Progress {
        draining: !draining.is_serving(),
        closed: draining.is_closed(),
        connections: watched.telemetry().metrics.connections.get(),
    };
    Page::json(json!(progress).to_string())
}

fn page(path: &str, watched: &dyn Watched, seen: &Seen) -> Page {
    let telemetry = watched.telemetry();
    match path {
        "/metrics" => {
            let metrics = &telemetry.metrics;
            metrics
                .primary_unconfirmed
                .set(i64::from(why_not_ready(watched).is_some()));
            if let Some(primary) = watched.primary() {
                metrics
                    .probe
                    .set(primary.primary_probe.latency().as_secs_f64());
            }
            Page::metrics(metrics.registry())
        }
        "/clients" => match serde_json::to_string(&telemetry.report()) {
            Ok(report) => Page::json(report),
            Err(error) => Page::state(false, error.to_string()),
        },
        "/readyz" => {
            let objection = watched.health().and_then(|health| health.objection());
            let mut state = state(seen).clone();
            let reason = absence(watched).or_else(|| tls_failure(watched));
            if let Some(reason) = reason.or_else(|| why_not_ready(watched)) {
                state.server = Some(reason);
            }
            ready(&state, objection)
        }
        _ => Page::state(true, "ok\n".into()),
    }
}

/// Builds `/readyz`. A gateway is ready if it reaches its server and the fence holds there. Without
/// the lock service it still serves admitted tickets.
fn ready(state: &State, objection: Option<String>) -> Page {
    let in_words = |what: &str, error: &Option<String>| match error {
        None => format!("{what}: ok\n"),
        Some(error) => format!("{what}: {error}\n"),
    };
    let is_well = state.server.is_none() && objection.is_none();
    let mut words = in_words("server", &state.server) + &in_words("lock service", &state.cell);
    if let Some(objection) = objection {
        words += &format!("{objection}\n");
    }
    Page::state(is_well, words)
}
