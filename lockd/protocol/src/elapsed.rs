//! Measures elapsed time for leases with two clocks, either of which may be wrong.
//!
//! A time daemon that corrects the time of day makes the clocks of the kernel run up to 10 % fast
//! or slow for a while (chrony: 8.3 % unless told otherwise), and the boot-time clock with them.
//! `CLOCK_MONOTONIC_RAW` is left alone, but stands still while the machine sleeps. So both are
//! read, and where they disagree each side of a lease takes the cautious reading: the holder the
//! longer elapsed time, the leader the shorter.
//!
//! Reads no clock: [`Reading`]s are given from outside.

/// What a time daemon may correct for good, one part in so many of the time: a crystal that is off
/// by 500 ppm is put right so, and the boot-time clock is the better one then.
const CORRECTED_PART: u64 = 1000;

/// Clocks are compared over so long, microseconds. Long enough that the time between reading the
/// one and the other does not count; short enough that a rate is the same all the while.
const COMPARED_MICROS: u64 = 100_000;

/// What two clocks show at one moment, microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// `CLOCK_BOOTTIME`: goes on while the machine sleeps, and is slewed.
    pub boot: u64,
    /// `CLOCK_MONOTONIC_RAW`: is never slewed, and stands still while the machine sleeps.
    pub raw: u64,
}

/// Which clock is believed where they disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The one by which more time has passed: a holder gives up too early rather than too late.
    Holder,
    /// The one by which less time has passed: a leader ends a lease too late rather than too early.
    Leader,
}

/// A clock made of two. It begins with what the boot-time clock shows, and is that clock as long as
/// nothing is wrong with it.
#[derive(Clone, Copy, Debug)]
pub struct Elapsed {
    side: Side,
    /// The clocks are compared from here on.
    since: Reading,
    /// What this clock showed then.
    shown: u64,
    /// The latest that it has shown.
    last: u64,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Elapsed {
    /// A clock for this side of leases.
    #[must_use]
    pub fn new(side: Side, now: Reading) -> Elapsed {
        Elapsed {
            side,
            since: now,
            shown: now.boot,
            last: now.boot,
        }
    }

    /// What it shows now, microseconds. Never less than before.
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

    /// How much passes for a side while both clocks run at these rates, per mille, and are read
    /// every so many milliseconds of true time.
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
    fn it_begins_as_the_boot_time_clock_and_stays_it_while_that_is_corrected_a_little() {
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
    fn a_slewed_clock_makes_a_holder_give_up_earlier_and_a_leader_wait_longer() {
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
    fn what_a_clock_gains_in_one_slew_it_cannot_lose_in_the_next() {
        // On the whole both clocks agree, but each lease lies in one half.
        let spans = [(5_000, 1_100, 1_000), (5_000, 900, 1_000)];
        assert!(passes(Side::Holder, 10, &spans) >= 10_490_000);
        assert!(passes(Side::Leader, 10, &spans) <= 9_510_000);
    }

    #[test]
    fn a_holder_counts_the_sleep_of_its_machine_and_a_leader_does_not() {
        let spans = [(1_000, 1_000, 1_000), (3_600_000, 1_000, 0)];
        assert_eq!(passes(Side::Holder, 1_000, &spans), 3_601 * SECOND);
        assert_eq!(passes(Side::Leader, 1_000, &spans), SECOND);
    }

    #[test]
    fn it_never_goes_back() {
        let mut elapsed = Elapsed::new(Side::Holder, Reading { boot: 100, raw: 0 });
        let first = elapsed.at(Reading { boot: 110, raw: 60 });
        assert_eq!(first, 160);
        assert_eq!(elapsed.at(Reading { boot: 112, raw: 12 }), first);
    }
}
