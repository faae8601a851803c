//! The clock that measures leases: the boot-time clock, which keeps running while the machine is
//! suspended. While a time daemon slows that clock down, the raw monotonic clock counts instead.
//!
//! A client reads the time and sleeps through [`Clock`], so that the test kit can substitute a
//! manual clock. Without the feature `test-kit`, only the real clock exists.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockd_protocol::elapsed::{Elapsed, Reading, Side};
use lockd_runtime::os::{boot_clock, raw_clock};

use crate::core::Time;
#[cfg(feature = "test-kit")]
use crate::test_kit::ManualClock;

/// How often to check the boot-time clock, because Tokio's timers stop during a suspend.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A time daemon slows a clock by at most this fraction: one part in `SLEWED_PART`.
const SLEWED_PART: u32 = 10;

/// If reading the boot-time and raw monotonic clocks takes more microseconds than this, the thread
/// was interrupted in between.
const READ_MICROS_MAX: u64 = 50;

/// Maximum number of attempts to read the boot-time and raw monotonic clocks without an
/// interruption in between.
const READS_MAX: u32 = 4;

/// The lease clock of this process, initialized on the first read.
static CLOCK: Mutex<Option<Elapsed>> = Mutex::new(None);

/// Returns the time that measures leases: `CLOCK_BOOTTIME`, or later if a time daemon has slowed
/// that clock since this process first read it.
#[must_use]
pub fn now() -> Time {
    let mut clock = CLOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let reading = read();
    let elapsed = clock.get_or_insert_with(|| Elapsed::new(Side::Holder, reading));
    Time::from_micros(elapsed.at(reading))
}

/// Holds the lock of the lease clock, which blocks other threads in [`now`]. Keep this across a
/// fork: if another thread had that lock at that moment, the child could never read the clock.
#[derive(Debug)]
#[must_use = "the clock is held until this is dropped"]
pub struct HeldClock {
    _clock: MutexGuard<'static, Option<Elapsed>>,
}

/// Locks the clock until the result is dropped. The calling thread must not call [`now`] meanwhile.
pub fn hold_clock() -> HeldClock {
    HeldClock {
        _clock: CLOCK.lock().unwrap_or_else(PoisonError::into_inner),
    }
}

/// Reads the boot-time clock and the raw monotonic clock at the same moment.
fn read() -> Reading {
    let mut boot = micros(boot_clock());
    for _ in 1..READS_MAX {
        let raw = micros(raw_clock());
        let after = micros(boot_clock());
        if after.saturating_sub(boot) <= READ_MICROS_MAX {
            return Reading { boot, raw };
        }
        boot = after;
    }
    let raw = micros(raw_clock());
    Reading { boot, raw }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Returns `CLOCK_BOOTTIME`: the time since the machine started, including suspends. All programs
/// of a machine share this clock, but a time daemon may slow it down: see [`by_a_slow_clock`]. On
/// macOS, the equivalent is `CLOCK_MONOTONIC_RAW`.
#[must_use]
pub fn boot_time() -> Duration {
    boot_clock()
}

/// Shortens `span` so that a timer set to the result fires within `span`, even if a time daemon
/// slows the timer's clock down.
#[must_use]
pub fn by_a_slow_clock(span: Duration) -> Duration {
    span - span / SLEWED_PART
}

/// The clock by which one client measures leases and timeouts: the real one, or a test's.
#[derive(Clone, Debug, Default)]
pub(crate) enum Clock {
    /// The machine's real clock, used outside of tests.
    #[default]
    Boot,
    /// A clock that a test advances.
    #[cfg(feature = "test-kit")]
    Manual(ManualClock),
}

impl Clock {
    pub(crate) fn now(&self) -> Time {
        match self {
            Clock::Boot => now(),
            #[cfg(feature = "test-kit")]
            Clock::Manual(clock) => clock.now(),
        }
    }

    /// Returns whether this is the clock of a test kit.
    pub(crate) fn is_manual(&self) -> bool {
        !matches!(self, Clock::Boot)
    }

    pub(crate) async fn sleep(&self, span: Duration) {
        match self {
            Clock::Boot => tokio::time::sleep(span).await,
            #[cfg(feature = "test-kit")]
            Clock::Manual(clock) => clock.sleep_until(clock.now().after(span)).await,
        }
    }

    /// Runs `work`, and returns `None` if it takes longer than `within`.
    pub(crate) async fn timeout<T>(
        &self,
        within: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        match self {
            Clock::Boot => tokio::time::timeout(within, work).await.ok(),
            #[cfg(feature = "test-kit")]
            Clock::Manual(_) => tokio::select! {
                biased;
                done = work => Some(done),
                () = self.sleep(within) => None,
            },
        }
    }
}
