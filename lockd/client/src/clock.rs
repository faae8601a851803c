//! The clock that leases are measured by. It is the boot-time clock, which goes on while the
//! machine is suspended. While a time daemon slows that clock down, the raw monotonic clock counts
//! instead.
//!
//! A client reads its clock and waits by it through [`Clock`], so that the test kit can put a
//! clock in its place that moves only when a test says so. Without the feature `test-kit` there
//! is one clock, and nothing to choose.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockd_protocol::elapsed::{Elapsed, Reading, Side};
use rustix::time::{ClockId, clock_gettime};

use crate::core::Time;
#[cfg(feature = "test-kit")]
use crate::test_kit::ManualClock;

/// Tokio's timers stand still during a suspend: look at the boot-time clock this often.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A time daemon makes a clock run this much slower at most: one part of so many.
const SLEWED_PART: u32 = 10;

/// If reading both clocks takes longer than this, microseconds, the thread was interrupted.
const READ_MICROS_MAX: u64 = 50;

/// How often they are read until it was not.
const READS_MAX: u32 = 4;

/// The clock of this process, once it was read.
static CLOCK: Mutex<Option<Elapsed>> = Mutex::new(None);

/// The time by which leases are measured: what `CLOCK_BOOTTIME` shows, or more if a time daemon has
/// slowed that down since this process began to look.
#[must_use]
pub fn now() -> Time {
    let mut clock = CLOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let reading = read();
    let elapsed = clock.get_or_insert_with(|| Elapsed::new(Side::Holder, reading));
    Time::from_micros(elapsed.at(reading))
}

/// Keeps other threads out of [`now`]. A program that forks holds the clock meanwhile: if another
/// thread had its lock at that moment, the child could never read the clock.
#[derive(Debug)]
#[must_use = "the clock is held until this is dropped"]
pub struct HeldClock {
    _clock: MutexGuard<'static, Option<Elapsed>>,
}

/// Holds the clock until what it returns is dropped. A thread that does must not call [`now`].
pub fn hold_clock() -> HeldClock {
    HeldClock {
        _clock: CLOCK.lock().unwrap_or_else(PoisonError::into_inner),
    }
}

/// Both clocks at one moment.
fn read() -> Reading {
    let mut boot = micros(ClockId::Boottime);
    for _ in 1..READS_MAX {
        let raw = micros(ClockId::MonotonicRaw);
        let after = micros(ClockId::Boottime);
        if after.saturating_sub(boot) <= READ_MICROS_MAX {
            return Reading { boot, raw };
        }
        boot = after;
    }
    let raw = micros(ClockId::MonotonicRaw);
    Reading { boot, raw }
}

fn micros(clock: ClockId) -> u64 {
    let now = clock_gettime(clock);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanoseconds = u64::try_from(now.tv_nsec).unwrap_or(0);
    seconds * 1_000_000 + nanoseconds / 1_000
}

/// What `CLOCK_BOOTTIME` shows: the time since the machine was started, also while it slept. All
/// programs of a machine share this clock, but a time daemon may slow it down: see
/// [`by_a_slow_clock`].
#[must_use]
pub fn boot_time() -> Duration {
    Duration::from_micros(micros(ClockId::Boottime))
}

/// As much of a span as has passed at most when a clock shows that all of it has, one that may be
/// slowed down meanwhile. Timers go by such a clock.
#[must_use]
pub fn by_a_slow_clock(span: Duration) -> Duration {
    span - span / SLEWED_PART
}

/// The clock of one client.
#[derive(Clone, Debug, Default)]
pub(crate) enum Clock {
    /// The machine's.
    #[default]
    Boot,
    /// A test's.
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

    /// Lets so much time pass.
    pub(crate) async fn sleep(&self, span: Duration) {
        match self {
            Clock::Boot => tokio::time::sleep(span).await,
            #[cfg(feature = "test-kit")]
            Clock::Manual(clock) => clock.sleep_until(clock.now().after(span)).await,
        }
    }

    /// What comes of `work`, unless it takes longer than that.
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
