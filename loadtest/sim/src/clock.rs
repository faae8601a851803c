//! Clocks that begin anywhere, run slightly wrong, and are slewed by a time daemon. True time is
//! microseconds of the simulation.

use lockd_protocol::elapsed::{Elapsed, Reading, Side};

/// A time daemon makes a clock run this much fast or slow at most, parts per million.
pub(super) const SLEW_PPM: i64 = 100_000;

/// A machine's clock, which combines a boot-time clock and a raw clock as in real nodes and
/// clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// True time of the last rate change, and both clocks' readings at that time.
    since: u64,
    reading: Reading,
    /// The clock's rate errors in parts per million: the inherent error, and that of the boot-time
    /// clock including its slew.
    rate_ppm: i64,
    boot_ppm: i64,
    elapsed: Elapsed,
}

impl Clock {
    /// Creates a clock that reads `offset` at true time 0.
    pub(super) fn new(side: Side, offset: u64, rate_ppm: i64) -> Clock {
        let reading = Reading {
            boot: offset,
            raw: offset / 2,
        };
        Clock {
            since: 0,
            reading,
            rate_ppm,
            boot_ppm: rate_ppm,
            elapsed: Elapsed::new(side, reading),
        }
    }

    /// Returns the reading at true time `now`, which must not precede the last slew.
    pub(super) fn local(self, now: u64) -> u64 {
        let mut elapsed = self.elapsed;
        elapsed.at(self.read(now))
    }

    /// Slews the boot-time clock by `ppm` from now on; 0 ends the slew.
    pub(super) fn slew(&mut self, now: u64, ppm: i64) {
        self.reading = self.read(now);
        self.since = now;
        self.elapsed.at(self.reading);
        self.boot_ppm = self.rate_ppm + ppm;
    }

    fn read(self, now: u64) -> Reading {
        let passed = now.saturating_sub(self.since) as i64;
        let by = |ppm: i64| (passed + passed * ppm / 1_000_000) as u64;
        Reading {
            boot: self.reading.boot + by(self.boot_ppm),
            // The time daemon's permanent rate correction counts towards the allowed clock error.
            raw: self.reading.raw + by(self.rate_ppm * 8 / 10),
        }
    }

    /// Returns the first true time at which the clock reads at least `local`, assuming no further
    /// slew. For a reading from before the last slew, returns a lower bound.
    pub(super) fn true_time(self, local: u64) -> u64 {
        let presented = self.local(self.since);
        if local > 1 << 62 {
            return u64::MAX;
        }
        let Some(ahead) = local.checked_sub(presented) else {
            return self.since.saturating_sub((presented - local) / 8 * 9);
        };
        let (mut before, mut after) = (self.since, self.since + ahead / 8 * 9 + 9);
        while before < after {
            let middle = before + (after - before) / 2;
            match self.local(middle) < local {
                true => before = middle + 1,
                false => after = middle,
            }
        }
        after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn true_time_is_the_first_instant_of_a_reading() {
        for rate_ppm in [-10_000, -1, 0, 77, 10_000] {
            for (side, slew) in [
                (Side::Holder, 0),
                (Side::Holder, -SLEW_PPM),
                (Side::Leader, SLEW_PPM),
                (Side::Leader, -SLEW_PPM),
            ] {
                let mut clock = Clock::new(side, 1_000_000, rate_ppm);
                clock.slew(500, slew);
                for now in [501, 999, 1_000_000, 123_456_789] {
                    let local = clock.local(now);
                    let first = clock.true_time(local);
                    assert!(first <= now && clock.local(first) >= local);
                    assert!(first == 500 || clock.local(first - 1) < local);
                }
            }
        }
    }

    #[test]
    fn true_time_before_a_slew_is_a_lower_bound() {
        let mut clock = Clock::new(Side::Holder, 1_000_000, 0);
        let presented = clock.local(7_000_000);
        clock.slew(20_000_000, SLEW_PPM);
        assert!(clock.true_time(presented) <= 7_000_000);
    }
}
