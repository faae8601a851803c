//! How programs say what they did for a grant: by events of `tracing`, which `lockd-otlp` sends to
//! a collector as spans. Their fields are the grant's `token` and how many `micros` it took.

/// The target of these events.
pub const SPANS: &str = "lockd::spans";

/// From a grant to its end. The leader says it at the end.
pub const ROOT: &str = "hold";

/// The target of log lines about what operators ask for.
pub const AUDIT: &str = "lockd::audit";
