//! Tracks the cycles in flight, to find outages and the number of busy clients.
//!
//! A time without grants is not always an outage: at a low rate nobody asks, and a long hold lets
//! nobody else in. So only the time counts in which clients try, and the hold is allowed for.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The shortest outage, in addition to the time for which a lock is held.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

/// A period in which clients tried, and none completed a cycle.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    /// Start of the outage, in seconds since the measurement began.
    pub at_s: f64,
    /// Length of the outage, seconds.
    pub for_s: f64,
}

pub struct Activity {
    /// The longest time without a completed cycle that is no outage.
    tolerance: Duration,
    in_flight: u32,
    /// The last change of `in_flight`.
    changed: Instant,
    /// The time since which clients have tried without success.
    trying_since: Option<Instant>,
    /// The start of the measurement, while it runs.
    start: Option<Instant>,
    busy: Duration,
    outages: Vec<Outage>,
}

impl Activity {
    #[must_use]
    pub fn new(hold: Duration, now: Instant) -> Activity {
        Activity {
            tolerance: OUTAGE_MIN.saturating_add(hold),
            in_flight: 0,
            changed: now,
            trying_since: None,
            start: None,
            busy: Duration::ZERO,
            outages: Vec::new(),
        }
    }

    /// Starts the measurement.
    pub fn begin(&mut self, now: Instant) {
        self.advance(now);
        self.start = Some(now);
    }

    /// Ends the measurement, and with it an outage that still lasts.
    pub fn end(&mut self, now: Instant) {
        self.advance(now);
        self.stop_trying(now);
        self.start = None;
    }

    pub fn cycle_begins(&mut self, now: Instant) {
        self.advance(now);
        self.in_flight += 1;
        self.trying_since.get_or_insert(now);
    }

    pub fn cycle_ends(&mut self, has_succeeded: bool, now: Instant) {
        self.advance(now);
        self.in_flight -= 1;
        if has_succeeded {
            self.stop_trying(now);
            self.trying_since = (self.in_flight > 0).then_some(now);
        }
    }

    /// Returns the length so far of an outage that still lasts.
    #[must_use]
    pub fn current_outage(&self, now: Instant) -> Option<Duration> {
        let lasted = now.saturating_duration_since(self.trying_since?);
        (lasted > self.tolerance && !self.is_idle(now)).then_some(lasted)
    }

    /// Returns the outages that have ended.
    #[must_use]
    pub fn outages(&self) -> &[Outage] {
        &self.outages
    }

    /// Returns the time that all clients together have spent in cycles during the measurement.
    #[must_use]
    pub fn busy(&self) -> Duration {
        self.busy
    }

    fn advance(&mut self, now: Instant) {
        if self.is_idle(now) {
            self.stop_trying(self.changed);
        }
        if self.start.is_some() {
            self.busy += now.saturating_duration_since(self.changed) * self.in_flight;
        }
        self.changed = now;
    }

    /// Returns whether no client has tried for so long that the service's state is unknown.
    fn is_idle(&self, now: Instant) -> bool {
        self.in_flight == 0 && now.saturating_duration_since(self.changed) > OUTAGE_MIN
    }

    fn stop_trying(&mut self, now: Instant) {
        let (Some(since), Some(start)) = (self.trying_since.take(), self.start) else {
            return;
        };
        let since = since.max(start);
        let lasted = now.saturating_duration_since(since);
        if lasted > self.tolerance {
            self.outages.push(Outage {
                at_s: (since - start).as_secs_f64(),
                for_s: lasted.as_secs_f64(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays cycles, each with its start and end in milliseconds and its success, around a
    /// measurement from second 10 to second 20.
    fn replay(hold_ms: u64, cycles: &[(u64, u64, bool)]) -> Activity {
        let zero = Instant::now();
        let mut activity = Activity::new(Duration::from_millis(hold_ms), zero);
        for ms in 0..30_000 {
            let now = zero + Duration::from_millis(ms);
            match ms {
                10_000 => activity.begin(now),
                20_000 => activity.end(now),
                _ => {}
            }
            for &(from, until, has_succeeded) in cycles {
                if from == ms {
                    activity.cycle_begins(now);
                } else if until == ms {
                    activity.cycle_ends(has_succeeded, now);
                }
            }
        }
        activity
    }

    fn outages(hold_ms: u64, cycles: &[(u64, u64, bool)]) -> Vec<(f64, f64)> {
        let outages = replay(hold_ms, cycles).outages;
        outages.iter().map(|it| (it.at_s, it.for_s)).collect()
    }

    #[test]
    fn an_outage_lasts_from_the_last_success_to_the_next() {
        let cycles = [(11_000, 12_000, true), (11_500, 15_000, true)];
        assert_eq!(outages(0, &cycles), [(2.0, 3.0)]);
    }

    #[test]
    fn an_outage_is_cut_to_the_measurement() {
        assert_eq!(outages(0, &[(5_000, 25_000, true)]), [(0.0, 10.0)]);
        assert_eq!(outages(0, &[(1, 9_000, true), (21_000, 29_000, true)]), []);
    }

    #[test]
    fn repeated_failures_are_an_outage() {
        let failing = (0..=6).map(|n| (12_000 + n * 500, 12_250 + n * 500, false));
        assert_eq!(outages(0, &Vec::from_iter(failing)), [(2.0, 3.25)]);
    }

    #[test]
    fn idle_clients_and_long_holds_are_no_outage() {
        let rare = [(11_000, 11_010, false), (17_000, 17_010, true)];
        assert_eq!(outages(0, &rare), []);
        let queued = [(10_500, 13_600, true), (10_600, 16_700, true)];
        assert_eq!(outages(3_000, &queued), []);
    }

    #[test]
    fn busy_time_is_summed_within_the_measurement() {
        let cycles = [(9_000, 12_000, true), (11_000, 25_000, false)];
        assert_eq!(replay(0, &cycles).busy(), Duration::from_secs(2 + 9));
    }
}
