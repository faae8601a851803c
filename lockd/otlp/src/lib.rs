//! Sends traces to an OpenTelemetry collector: one trace for each grant of a lock.
//!
//! Clients, nodes and gateways report their work for a grant as a `tracing` event with the target
//! [`SPANS`]. The event's fields are the grant's `token` and the elapsed `micros`; its message is
//! the name of the span. [`Traces`] is a subscriber layer that turns these events into spans.
//!
//! The trace ID is derived from the cell and the token. So all programs put their spans into the
//! same trace, and all sample the same traces, although no message between them carries a context.
//! The span [`ROOT`], which the leader sends when the grant ends, is the parent of the others.

#![warn(missing_docs)]

mod ids;
mod post;
pub mod program;

use std::env::{self, VarError};
use std::fmt;
use std::str::FromStr as _;
use std::time::{Duration, SystemTime};

use lockd_protocol::CellId;
use lockd_protocol::spans::{ROOT, SPANS};
use opentelemetry::trace::{
    Span as _, SpanContext, TraceContextExt as _, TraceFlags, TraceState, Tracer as _,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{
    ExporterBuildError, HttpExporterBuilderSet, SpanExporter, SpanExporterBuilder,
    WithExportConfig as _, WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer;

use ids::{GrantIds, Ids};
use post::Post;

/// The environment variables that give the OpenTelemetry collector's address. If neither is set, no
/// traces are sent.
const ENDPOINTS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];

const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
const SAMPLER_ARGUMENT: &str = "OTEL_TRACES_SAMPLER_ARG";
const SERVICE_NAME: &str = "OTEL_SERVICE_NAME";

/// How long to wait for the last spans to be sent when a program ends.
const FLUSH_MAX: Duration = Duration::from_secs(2);

/// The reason why the export of traces could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An environment variable has an invalid value.
    #[error("{name} is {value:?}: {expected}")]
    Variable {
        /// The name of the environment variable whose value is invalid.
        name: &'static str,
        /// The environment variable's rejected value.
        value: String,
        /// A description of the values that the environment variable allows.
        expected: &'static str,
    },
    /// The trace exporter cannot be built, usually because of one of OpenTelemetry's other
    /// environment variables.
    #[error("traces cannot be sent: {0}; check the OTEL_* environment variables")]
    Exporter(#[from] ExporterBuildError),
}

/// A `tracing` layer that sends spans to the OpenTelemetry collector. Clones share one queue.
#[derive(Clone)]
pub struct Traces {
    cell: CellId,
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Traces").finish_non_exhaustive()
    }
}

impl Traces {
    /// Creates a layer that sends the spans of the program `service`, for locks of `cell`, to the
    /// collector named in the environment. Returns `None` if no collector is named.
    ///
    /// # Errors
    /// [`Error`] if a variable of OpenTelemetry has a value that cannot be used.
    pub fn from_env(service: &'static str, cell: CellId) -> Result<Option<Traces>, Error> {
        if !ENDPOINTS.iter().any(is_set) {
            return Ok(None);
        }
        Traces::new(service, cell, SpanExporter::builder().with_http()).map(Some)
    }

    /// Like [`Traces::from_env`], but sends to `endpoint`, a URL that usually ends with
    /// `/v1/traces`.
    ///
    /// # Errors
    /// See [`Traces::from_env`].
    pub fn to(endpoint: &str, service: &'static str, cell: CellId) -> Result<Traces, Error> {
        let exporter = SpanExporter::builder().with_http();
        Traces::new(service, cell, exporter.with_endpoint(endpoint))
    }

    fn new(
        service: &'static str,
        cell: CellId,
        exporter: SpanExporterBuilder<HttpExporterBuilderSet>,
    ) -> Result<Traces, Error> {
        let exporter = exporter.with_http_client(Post).build()?;
        let resource = Resource::builder();
        let resource = match is_set(&SERVICE_NAME) {
            true => resource,
            false => resource.with_service_name(service),
        };
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource.build())
            .with_sampler(sampler()?)
            .with_id_generator(Ids::default())
            .build();
        let tracer = provider.tracer("lockd");
        Ok(Traces {
            cell,
            provider,
            tracer,
        })
    }

    /// Flushes the queued spans. Call this when the program ends.
    pub fn finish(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(FLUSH_MAX) {
            tracing::warn!(
                %error,
                "cannot send the remaining traces before exiting, so they are lost; check that the \
                 OpenTelemetry collector is reachable"
            );
        }
    }

    fn send(&self, done: Done) {
        let (Some(token), Some(name)) = (done.token, done.name) else {
            return;
        };
        let ids = GrantIds::new(self.cell, token);
        let now = SystemTime::now();
        let begun = now.checked_sub(done.took).unwrap_or(now);
        let span = self.tracer.span_builder(name.clone());
        let span = span.with_start_time(begun).with_attributes(done.attributes);
        let mut span = if name == ROOT {
            Ids::with_next(ids, || {
                span.start_with_context(&self.tracer, &Context::new())
            })
        } else {
            let (flags, state) = (TraceFlags::SAMPLED, TraceState::NONE);
            let root = SpanContext::new(ids.trace, ids.root, flags, true, state);
            let parent = Context::new().with_remote_span_context(root);
            span.start_with_context(&self.tracer, &parent)
        };
        span.end_with_timestamp(now);
    }
}

impl<S: Subscriber> Layer<S> for Traces {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        if event.metadata().target() == SPANS {
            let mut done = Done::default();
            event.record(&mut done);
            self.send(done);
        }
    }
}

fn is_set(name: &&str) -> bool {
    env::var_os(name).is_some_and(|value| !value.is_empty())
}

/// Builds a sampler that ignores parent spans, so that all programs sample the same traces. A
/// parent-based sampler would keep every span except the root.
fn sampler() -> Result<Sampler, Error> {
    let variable = |name| match env::var(name) {
        Ok(value) => value,
        Err(VarError::NotPresent) => String::new(),
        Err(VarError::NotUnicode(value)) => value.to_string_lossy().into_owned(),
    };
    let (kind, argument) = (variable(SAMPLER), variable(SAMPLER_ARGUMENT));
    match kind.strip_prefix("parentbased_").unwrap_or(&kind) {
        "" | "always_on" => Ok(Sampler::AlwaysOn),
        "always_off" => Ok(Sampler::AlwaysOff),
        "traceidratio" => match f64::from_str(&argument) {
            Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(Sampler::TraceIdRatioBased(ratio)),
            _ => Err(Error::Variable {
                name: SAMPLER_ARGUMENT,
                value: argument,
                expected: "give the fraction of traces to sample, from 0 to 1",
            }),
        },
        _ => Err(Error::Variable {
            name: SAMPLER,
            value: kind,
            expected: "use always_on, always_off or traceidratio",
        }),
    }
}

/// The fields collected from one `tracing` event.
#[derive(Default)]
struct Done {
    name: Option<String>,
    token: Option<u64>,
    took: Duration,
    attributes: Vec<KeyValue>,
}

impl Visit for Done {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "token" => self.token = Some(value),
            "micros" => self.took = Duration::from_micros(value),
            _ => return self.record_str(field, &value.to_string()),
        }
        if field.name() == "token" {
            // Send the number as text, because tokens exceed the numeric range of some collectors.
            self.record_str(field, &value.to_string());
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let name = format!("lockd.{}", field.name());
        self.attributes.push(KeyValue::new(name, value.to_owned()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        match field.name() {
            "message" => self.name = Some(text),
            _ => self.record_str(field, &text),
        }
    }
}
