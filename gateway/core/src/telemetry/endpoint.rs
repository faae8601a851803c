//! Monitoring endpoints: `/metrics` for Prometheus, `/healthz` and `/readyz` for supervisors,
//! `/clients`, `/fences` and `/marks` for people, and `/drain` for `gateway drain`.

use std::sync::Arc;

use lockd_runtime::monitoring::{self, Page};
use serde_json::json;

use crate::net::draining::{Draining, Progress};
use crate::net::listen::Listener;
use crate::telemetry::marks;
use crate::telemetry::readiness::Readiness;
use crate::telemetry::watched::Watched;

const PATHS: &[&str] = &[
    "/metrics", "/healthz", "/readyz", "/clients", "/fences", "/marks", "/drain", DRAIN,
];

/// The request that starts a drain. A `GET` of the same path reports its progress.
const DRAIN: &str = "PUT /drain";

/// Serves the monitoring pages until the future is dropped.
pub(crate) async fn serve(listener: Listener, readiness: Arc<Readiness>) {
    let page = move |path: &'static str, query: String| {
        let readiness = Arc::clone(&readiness);
        async move {
            let (watched, draining) = (readiness.watched.as_ref(), &readiness.draining);
            let failed = |error| Page::state(false, error);
            match path {
                "/fences" => marks::newest(watched, &query).await.unwrap_or_else(failed),
                "/marks" => marks::named(watched, &query).await.unwrap_or_else(failed),
                DRAIN => {
                    draining.begin();
                    progress(watched, draining)
                }
                "/drain" => progress(watched, draining),
                path => page(path, &readiness),
            }
        }
    };
    monitoring::serve_with_query(&listener, PATHS, page).await;
}

fn progress(watched: &dyn Watched, draining: &Draining) -> Page {
    let progress = Progress {
        draining: !draining.is_serving(),
        closed: draining.is_closed(),
        connections: watched.telemetry().metrics.connections.get(),
    };
    Page::json(json!(progress).to_string())
}

fn page(path: &str, readiness: &Readiness) -> Page {
    let watched = &readiness.watched;
    let telemetry = watched.telemetry();
    match path {
        "/metrics" => {
            let metrics = &telemetry.metrics;
            metrics
                .primary_unconfirmed
                .set(i64::from(readiness.why_holders_wait().is_some()));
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
        "/readyz" => readiness.page(),
        _ => Page::state(true, "ok\n".into()),
    }
}
