//! Every bound of the fence, as a named constant.

use std::time::Duration;

/// Most tickets that one session or transaction may carry at once: as many as one acquisition can
/// hold locks.
pub const TICKETS_PER_SESSION_MAX: usize = 64;

/// Maximum number of times that one admission queries the cell, after which it fails as
/// unavailable. Each ticket may need a query of its own, and another if the era changes meanwhile.
pub const CELL_ROUNDS_MAX: u32 = 2 * TICKETS_PER_SESSION_MAX as u32 + 8;

/// Maximum number of locks tracked for an HTTP upstream. Beyond that, idle locks are evicted, and
/// their tickets are checked with the cell when they are presented again.
pub const LANES_MAX: usize = 100_000;

/// How long a probe vouches for a database server that accepts writes, counted from the request.
pub const PROBE_LIFETIME: Duration = Duration::from_millis(900);

/// Interval of the probes that show that a database server accepts writes without interruption.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The latency from which a probe's answer arrives after the previous probe has expired.
pub const PROBE_LATENCY_MAX: Duration = PROBE_LIFETIME.saturating_sub(PROBE_INTERVAL);

/// Most probes in flight, each on a connection of its own: enough for [`PROBE_LATENCY_MAX`].
pub const PROBES_IN_FLIGHT_MAX: usize = PROBE_LATENCY_MAX
    .as_millis()
    .div_ceil(PROBE_INTERVAL.as_millis()) as usize;

/// How long a gateway waits before it uses a server that may have just replaced another one.
pub const HANDOVER_WAIT: Duration = Duration::from_millis(1100);

// The wait outlasts another gateway's probe, even if their clocks are 10 % off in opposite ways.
const _: () = assert!(HANDOVER_WAIT.as_millis() * 9 >= PROBE_LIFETIME.as_millis() * 11);
