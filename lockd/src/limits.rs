//! The bounds of the command line, the agent and the console, as named constants with their units.

use std::time::Duration;

use lockd_runtime::limits::MONITORING_CONNECTION_TIME_MAX;
use lockd_runtime::limits::MONITORING_CONNECTIONS_MAX;

/// A request to `lockd agent`: more than the longest names of as many locks as are acquired in one
/// step, and metadata.
pub const AGENT_REQUEST_BYTES_MAX: usize = 256 * 1024;

/// How long a program may take to send the head of such a request, and again for the rest.
pub const AGENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Locks that `lockd agent` keeps between requests at most, each with a session of its own.
pub const AGENT_KEPT_MAX: usize = 4096;

/// Shortest and longest time for which it keeps one without a renewal.
pub const AGENT_HOLD_MIN: Duration = Duration::from_secs(1);

/// See [`AGENT_HOLD_MIN`].
pub const AGENT_HOLD_MAX: Duration = Duration::from_secs(12 * 3600);

/// Locks, sessions, holders or waiters that a page of `lockd console` shows.
pub const CONSOLE_ITEMS_MAX: u32 = 200;

/// Holders of one lock in the page's list of locks. The lock's own view shows all.
pub const CONSOLE_HOLDERS_MAX: u32 = 20;

/// Bytes of what the page asks.
pub const CONSOLE_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// How long the console waits for the cell, or for all gateways.
pub const CONSOLE_ANSWER_TIME_MAX: Duration = Duration::from_secs(8);

/// Questions that it works on at once. The other connections stay free for health checks.
pub const CONSOLE_QUESTIONS_MAX: usize = MONITORING_CONNECTIONS_MAX * 3 / 4;

/// Fewest characters of its key.
pub const CONSOLE_KEY_CHARS_MIN: usize = 16;

/// How often an agent that is monitored looks whether the cell can be reached.
pub const AGENT_PROBE_PAUSE: Duration = Duration::from_secs(10);

/// How long such a look may take.
pub const AGENT_PROBE_TIME_MAX: Duration = Duration::from_secs(8);

/// How soon it asks again if the node that answered does not lead.
pub const AGENT_PROBE_RETRY: Duration = Duration::from_millis(200);

const _: () =
    assert!(CONSOLE_ANSWER_TIME_MAX.as_millis() < MONITORING_CONNECTION_TIME_MAX.as_millis());
