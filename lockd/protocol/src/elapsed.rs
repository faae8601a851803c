//! Measures elapsed time for leases with two clocks, either of which may be wrong.
//!
//! A time daemon that corrects the time of day makes the clocks of the kernel run up to 10 % fast
//! or slow for a while (chrony: 8.3 % unless told otherwise), and the boot-time clock with them.
//! `CLOCK_MONOTONIC_RAW` is left alone, but stands still while the machine sleeps. So both are
//! read, and where they disagree each side of a lease takes the cautious reading: the holder the
//! longer elapsed time, the leader the shorter.
//!
//! Reads no clock: [`Reading`]s are given from outside.

/// The largest difference in rate between the boot-time and raw clocks that is trusted as a time
/// daemon's permanent correction: one part in this many. A crystal that is off by 500 ppm needs
/// such a correction, and the boot-time clock is then the better one.
const CORRECTED_PART: u64 = 1000;

/// The interval over which the boot-time and raw monotonic clocks are compared, in microseconds.
/// Long enough that the delay between reading the two is negligible; short enough that their rates
/// stay constant.
const COMPARED_MICROS: u64 = 100_000;

/// Readings of the boot-time and raw monotonic clocks at one moment, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// `CLOCK_BOOTTIME`: continues while the machine sleeps, and is slewed.
    pub boot: u64,
    /// `CLOCK_MONOTONIC_RAW`: is never slewed, and stands still while the machine sleeps.
    pub raw: u64,
}

/// Says whether a lease is measured by its holder or by the leader, which decides the clock to
/// trust when two clocks disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Trusts the faster clock: a holder gives up too early rather than too late.
    Holder,
    /// Trusts the slower clock: a leader ends a lease too late rather than too early.
    Leader,
}

/// A clock that combines the boot-time and raw monotonic clocks. It starts at the boot-time clock's
/// value, and follows that clock as long as the two agree.
#[derive(Clone, Copy, Debug)]
pub struct Elapsed {
    side: Side,
    /// The readings of both underlying clocks at the start of the interval over which they are
    /// being compared.
    since: Reading,
    /// The combined clock's value at the start of the current comparison interval, `since`.
    shown: u64,
    /// The highest time returned so far, which keeps the clock monotonic.
    last: u64,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Elapsed {
    /// Creates the clock with which a lock's holder, or the leader, measures leases.
    #[must_use]
    pub fn new(side: Side, now: Reading) -> Elapsed {
        Elapsed {
            side,
            since: now,
            shown: now.boot,
            last: now.boot,
        }
    }

    /// Returns the current time in microseconds. Never decreases.
    pub fn at(&mut self, now: Reading) -> u64 {
        let boot = now.boot.saturating_sub(self.since.boot);
        let raw = now.raw.saturating_sub(self.since.raw);
        let corrected = raw / CORRECTED_PART;
        let passed = match self.side {
            Side::Holder => boot.max(raw - corrected),
            Side::Leader => boot.min(raw.saturating_add(corrected)),
        };
        let shown = self.shown.saturating_add(passed);
        if boot.max(raw) >= COMPARED_MICROS {
            (self.since, self.shown) = (now, shown);
        }
        self.last = self.last.max(shown);
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Simulates two clocks and returns the time that `side` measures. Each span is a duration and
    /// the rates of both clocks, per mille; the clocks are read every `every_ms` of true time.
    fn passes(side: Side, every_ms: u64, spans: &[(u64, u64, u64)]) -> u64 {
        let mut now = Reading {
            boot: 77 * SECOND,
            raw: 5 * SECOND,
        };
        let mut elapsed = Elapsed::new(side, now);
        let begun = elapsed.at(now);
        for (ms, boot, raw) in spans {
            for _ in 0..ms / every_ms {
                now.boot += every_ms * boot;
                now.raw += every_ms * raw;
                elapsed.at(now);
            }
        }
        elapsed.at(now) - begun
    }

    #[test]
    fn slightly_corrected_boot_time_clock_is_followed() {
        for side in [Side::Holder, Side::Leader] {
            for boot in [1_000_000, 999_600, 1_000_400] {
                let mut elapsed = Elapsed::new(side, Reading { boot: 9, raw: 0 });
                for second in 1..5_000 {
                    let now = Reading {
                        boot: 9 + second * boot,
                        raw: second * SECOND,
                    };
                    assert_eq!(elapsed.at(now), now.boot, "{side:?} {boot}");
                }
            }
        }
    }

    #[test]
    fn each_side_reads_a_slewed_clock_cautiously() {
        for every in [1, 7, 40, 1_000] {
            let spans = [(10_000 / every * every, 1_083, 1_000)];
            let true_micros = spans[0].0 * 1_000;
            assert_eq!(
                passes(Side::Holder, every, &spans),
                true_micros * 1_083 / 1_000
            );
            let leader = passes(Side::Leader, every, &spans);
            assert!(leader >= true_micros && leader <= true_micros * 1_001 / 1_000);
            let spans = [(spans[0].0, 917, 1_000)];
            assert_eq!(
                passes(Side::Leader, every, &spans),
                true_micros * 917 / 1_000
            );
            let holder = passes(Side::Holder, every, &spans);
            assert!(holder <= true_micros && holder >= true_micros * 999 / 1_000 - 1_000);
        }
    }

    #[test]
    fn opposite_slews_do_not_cancel_out() {
        // The boot-time clock runs fast and then slow, so it agrees with the raw clock overall; but
        // a lease can lie entirely within the fast or the slow period.
        let spans = [(5_000, 1_100, 1_000), (5_000, 900, 1_000)];
        assert!(passes(Side::Holder, 10, &spans) >= 10_490_000);
        assert!(passes(Side::Leader, 10, &spans) <= 9_510_000);
    }

    #[test]
    fn only_a_holder_counts_time_in_suspend() {
        let spans = [(1_000, 1_000, 1_000), (3_600_000, 1_000, 0)];
        assert_eq!(passes(Side::Holder, 1_000, &spans), 3_601 * SECOND);
        assert_eq!(passes(Side::Leader, 1_000, &spans), SECOND);
    }

    #[test]
    fn elapsed_time_never_decreases() {
        let mut elapsed = Elapsed::new(Side::Holder, Reading { boot: 100, raw: 0 });
        let first = elapsed.at(Reading { boot: 110, raw: 60 });
        assert_eq!(first, 160);
        assert_eq!(elapsed.at(Reading { boot: 112, raw: 12 }), first);
    }
}
