//! The log of a long-running program: lines on stderr, as text or JSON.
//! With the feature `otlp` also its traces.

use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};

use lockd_protocol::CellId;
use serde::{Deserialize, Serialize};
use tracing::Level;
use tracing_subscriber::filter::{FilterExt as _, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt};

pub use lockd_protocol::spans::AUDIT;

/// How the lines of a log are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Writes log lines as plain text, for people.
    #[default]
    Text,
    /// Writes each log line as a JSON object, for programs.
    Json,
}

impl LogFormat {
    pub fn is_default(&self) -> bool {
        *self == LogFormat::default()
    }
}

/// The service name and the cell that a program's traces are labelled with.
#[derive(Clone, Copy, Debug)]
pub struct Traced {
    /// The service name that labels the program's traces, such as `lockd-node`.
    pub service: &'static str,
    pub cell: CellId,
}

/// Starts logging and trace export. The log filter is `RUST_LOG`, or else the default `usual`; no
/// level silences [`AUDIT`]. A process that already has a `tracing` subscriber keeps it.
pub fn start(format: LogFormat, usual: &str, traced: Option<Traced>) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(usual));
    let filter = filter.or(Targets::new().with_target(AUDIT, Level::INFO));
    let log = fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    let log = match format {
        LogFormat::Text => log.boxed(),
        LogFormat::Json => log.json().flatten_event(true).boxed(),
    };
    let (traces, problem) = traces::of(traced);
    let log = Some(log.with_filter(filter).boxed());
    let layers: Vec<Layer> = log.into_iter().chain(traces).collect();
    let _ = tracing_subscriber::registry().with(layers).try_init();
    if let Some(problem) = problem {
        tracing::error!(
            problem,
            "cannot set up OpenTelemetry, so no traces are sent"
        );
    }
}

/// Starts trace export in a program that has no log.
pub fn start_traces(traced: Traced) {
    let (traces, problem) = traces::of(Some(traced));
    if let Some(problem) = problem {
        say(format_args!(
            "cannot set up OpenTelemetry, so no traces are sent: {problem}"
        ));
    }
    if traces.is_some() {
        let _ = tracing_subscriber::registry().with(traces).try_init();
    }
}

/// Writes a line to stderr. Unlike `eprintln!`, this does not panic on a closed pipe or terminal,
/// so the program can keep supervising.
pub fn say(text: impl Display) {
    let line = format!("lockd: {text}\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Flushes the remaining traces. Call this before the program exits.
pub fn finish() {
    traces::finish();
}

type Layer = Box<dyn tracing_subscriber::Layer<Registry> + Send + Sync>;

#[cfg(feature = "otlp")]
mod traces {
    use std::sync::OnceLock;

    use lockd_otlp::Traces;
    use lockd_protocol::spans::SPANS;
    use tracing::Level;
    use tracing_subscriber::Layer as _;
    use tracing_subscriber::filter::Targets;

    use super::{Layer, Traced};

    static TRACES: OnceLock<Traces> = OnceLock::new();

    /// Returns the trace export layer if the environment enables it, or the reason that it failed.
    pub(super) fn of(traced: Option<Traced>) -> (Option<Layer>, Option<String>) {
        let traces = traced.map(|of| Traces::from_env(of.service, of.cell));
        match traces.transpose() {
            Ok(traces) => {
                let traces = traces.flatten().map(|traces| TRACES.get_or_init(|| traces));
                let only = Targets::new().with_target(SPANS, Level::TRACE);
                let layer = traces.map(|traces| traces.clone().with_filter(only).boxed());
                (layer, None)
            }
            Err(error) => (None, Some(error.to_string())),
        }
    }

    pub(super) fn finish() {
        if let Some(traces) = TRACES.get() {
            traces.finish();
        }
    }
}

#[cfg(not(feature = "otlp"))]
mod traces {
    use super::{Layer, Traced};

    pub(super) fn of(_: Option<Traced>) -> (Option<Layer>, Option<String>) {
        (None, None)
    }

    pub(super) fn finish() {}
}
