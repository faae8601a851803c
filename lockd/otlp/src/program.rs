//! The one exporter of a program.

use std::sync::OnceLock;

use lockd_protocol::CellId;
use lockd_protocol::spans::SPANS;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Layer, Registry};

use crate::Traces;

static TRACES: OnceLock<Traces> = OnceLock::new();

/// Returns the layer that exports a service's traces, if the environment names a collector.
///
/// # Errors
/// The message of [`Error`](crate::Error).
pub fn start(
    service: &'static str,
    cell: CellId,
) -> Result<Option<Box<dyn Layer<Registry> + Send + Sync>>, String> {
    let traces = Traces::from_env(service, cell).map_err(|error| error.to_string())?;
    let traces = traces.map(|traces| TRACES.get_or_init(|| traces));
    let only = Targets::new().with_target(SPANS, Level::TRACE);
    Ok(traces.map(|traces| traces.clone().with_filter(only).boxed()))
}

/// Sends the remaining spans.
pub fn finish() {
    if let Some(traces) = TRACES.get() {
        traces.finish();
    }
}
