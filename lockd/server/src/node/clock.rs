//! The node's clock, by which it ends leases: monotonic, and never faster than the slower of the
//! boot-time and raw clocks.

use std::sync::{Mutex, PoisonError};

use lockd_protocol::elapsed::{Elapsed, Reading, Side};
use nix::time::{ClockId, clock_gettime};
use paxos::Time;

/// The process-wide clock, initialised on first use.
static CLOCK: Mutex<Option<Elapsed>> = Mutex::new(None);

/// Returns the current time. All of a node's timing uses this clock.
pub(super) fn now() -> Time {
    let mut clock = CLOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let reading = read();
    let elapsed = clock.get_or_insert_with(|| Elapsed::new(Side::Leader, reading));
    Time(elapsed.at(reading))
}

/// Reads the boot-time clock through the C library, where a test can slew it like a time daemon
/// (`loadtest chaos`). The raw clock bypasses the library, because no daemon can slew it.
///
/// A delay between the two reads can lengthen a lease by that delay, but never shorten it.
fn read() -> Reading {
    let raw = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicRaw);
    let boot = clock_gettime(ClockId::CLOCK_BOOTTIME);
    let boot = boot.expect("Linux has had this clock since 2.6.39");
    Reading {
        boot: micros(boot.tv_sec(), boot.tv_nsec()),
        raw: micros(raw.tv_sec, raw.tv_nsec),
    }
}

fn micros(seconds: i64, nanoseconds: i64) -> u64 {
    let part = |part| u64::try_from(part).unwrap_or(0);
    part(seconds) * 1_000_000 + part(nanoseconds) / 1_000
}
