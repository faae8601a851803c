//! Trace events for grants. Programs emit `tracing` events, which `lockd-otlp` sends to a collector
//! as spans. Each event has the grant's `token` and a duration in `micros`.

/// The `tracing` target of span events.
pub const SPANS: &str = "lockd::spans";

/// The name of a trace's root span, which covers a grant's lifetime. The leader emits it when the
/// grant ends.
pub const ROOT: &str = "hold";

/// The `tracing` target of the audit log of operators' requests.
pub const AUDIT: &str = "lockd::audit";

/// The `tracing` target of a client's lost connections, sessions and locks.
pub const CLIENT_EVENTS: &str = "lockd_client::events";
