//! The timeouts of `gateway verify`.

use std::time::Duration;

/// Timeout for each acquisition, login and query of `gateway verify`.
pub(crate) const VERIFY_STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before `gateway verify` repeats a login that has met a connection limit.
pub(crate) const VERIFY_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Timeout for each question of `gateway verify` to a single node.
pub(crate) const VERIFY_NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// The silence towards its leader after which `gateway verify` reports a node. `lockd once` retries
/// through a shorter one.
pub(crate) const VERIFY_NODE_SILENCE: Duration = Duration::from_secs(3);

/// How long a killed `gateway verify` keeps its lock.
pub(crate) const VERIFY_TTL: Duration = Duration::from_secs(30);
