//! The log of a long-running program: lines on stderr, as text or JSON.
//! With an [`Exporter`] also its traces.
//!
//! The reader of a pipe, socket or terminal can stall, so lines for those pass through a queue.
//! A regular file is written directly, and loses no line when the process is killed.

mod queue;

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write};
use std::sync::{Arc, LazyLock, OnceLock};

use lockd_protocol::CellId;
use lockd_protocol::spans::CLIENT_EVENTS;
use prometheus_client::metrics::counter::Counter;
use rustix::fs::{FileType, fstat};
use serde::{Deserialize, Serialize};
use tracing::Level;
use tracing_subscriber::filter::{FilterExt as _, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt};

use crate::limits::LOG_FLUSH_TIME_MAX;
use queue::Queue;

pub use lockd_protocol::spans::AUDIT;

/// The queue in front of stderr, once logging has started and if stderr needs one.
static QUEUE: OnceLock<Option<Arc<Queue>>> = OnceLock::new();

static EXPORTER: OnceLock<Exporter> = OnceLock::new();

static DROPPED_LINES: LazyLock<Counter> = LazyLock::new(Counter::default);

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

type Layer = Box<dyn tracing_subscriber::Layer<Registry> + Send + Sync>;

/// The functions that export traces. A program passes them in, so that the crates between it and
/// this one are the same with and without an exporter.
pub struct Exporter {
    /// Builds the `tracing` layer that exports spans under this service name and cell. Returns
    /// `None` if the environment names no collector.
    pub start: fn(&'static str, CellId) -> Result<Option<Layer>, String>,
    /// Sends the remaining spans.
    pub finish: fn(),
}

/// Sets the program's exporter of traces. Call this before [`start`].
pub fn set_exporter(exporter: Exporter) {
    EXPORTER.get_or_init(|| exporter);
}

/// Starts logging and trace export. The log filter is `RUST_LOG`, or else the default `usual`; no
/// level silences [`AUDIT`]. A process that already has a `tracing` subscriber keeps it.
pub fn start(format: LogFormat, usual: &str, traced: Option<Traced>) {
    // The programs report their own losses, and cron would mail a command's additional lines.
    let usual = format!("{usual},{CLIENT_EVENTS}=off");
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(usual));
    let filter = filter.or(Targets::new().with_target(AUDIT, Level::INFO));
    QUEUE.get_or_init(start_queue);
    let log = fmt::layer()
        .with_writer(|| Stderr)
        .with_ansi(io::stderr().is_terminal());
    let log = match format {
        LogFormat::Text => log.boxed(),
        LogFormat::Json => log.json().flatten_event(true).boxed(),
    };
    let (traces, problem) = traces_of(traced);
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
    let (traces, problem) = traces_of(Some(traced));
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
    say_as("lockd", text);
}

/// Like [`say`], for a program of another name.
pub fn say_as(program: &str, text: impl Display) {
    let _ = Stderr.write_all(format!("{program}: {text}\n").as_bytes());
}

/// Adds the count of dropped log lines to a program's metrics.
pub fn register_metrics(registry: &mut prometheus_client::registry::Registry) {
    let help = "Log lines that were dropped because stderr was not read or could not be written";
    registry.register("dropped_log_lines", help, DROPPED_LINES.clone());
}

/// Flushes the remaining traces and log lines. Call this last before the program exits.
pub fn finish() {
    if let Some(exporter) = EXPORTER.get() {
        (exporter.finish)();
    }
    if let Some(Some(queue)) = QUEUE.get() {
        queue.flush(LOG_FLUSH_TIME_MAX);
    }
}

/// Returns `None` if stderr is a regular file, or no thread can be started.
fn start_queue() -> Option<Arc<Queue>> {
    if FileType::from_raw_mode(fstat(io::stderr()).ok()?.st_mode) == FileType::RegularFile {
        return None;
    }
    let queue = Queue::start(io::stderr(), DROPPED_LINES.clone()).ok()?;
    let (shared, print_panic) = (Arc::clone(&queue), std::panic::take_hook());
    // A panic may end the process, and the usual hook would wait for a stalled reader for ever.
    std::panic::set_hook(Box::new(move |panic| {
        match shared.flush(LOG_FLUSH_TIME_MAX) {
            true => print_panic(panic),
            false => shared.push(format!("{panic}\n").as_bytes()),
        }
    }));
    Some(queue)
}

/// Writes to stderr, through the queue if there is one. Each write is one whole line.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(Some(queue)) = QUEUE.get() {
            queue.push(line);
        } else if io::stderr().write_all(line).is_err() {
            DROPPED_LINES.inc();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the layer that exports traces if the environment enables it, or the reason that it
/// failed.
fn traces_of(traced: Option<Traced>) -> (Option<Layer>, Option<String>) {
    let started = traced.zip(EXPORTER.get());
    match started.map_or(Ok(None), |(of, it)| (it.start)(of.service, of.cell)) {
        Ok(layer) => (layer, None),
        Err(problem) => (None, Some(problem)),
    }
}
