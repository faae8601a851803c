//! Judges whether a series of rates is still rising, and schedules a JVM's warm-up by that
//! judgement. Reads no clock and does no I/O.

use std::time::Duration;

/// Minimum length of a complete warm-up. ZooKeeper needs about 40 s of load on two cores.
const WARMUP_MIN: Duration = Duration::from_secs(60);

/// Length of a warm-up step, which yields one rate.
const STEP: Duration = Duration::from_secs(5);

/// The number of steps in each of the two windows that are compared. The median of three ignores
/// one disturbed step.
const WINDOW_STEPS: usize = 3;

/// The highest ratio between two consecutive windows at which a rate has stopped rising.
const SETTLED_RATIO_MAX: f64 = 1.05;

/// The ratio of late to early rounds above which a rise is clear. The rounds of a warm server
/// differ by almost this much.
const CLEAR_RISE_RATIO: f64 = 1.25;

/// The fewest rounds that can show a trend.
const TREND_ROUNDS_MIN: usize = 3;

/// Decides which load a JVM gets next, and when its warm-up ends.
pub(super) struct Schedule {
    step: Duration,
    limit: Duration,
    /// The total length of the recorded steps.
    spent: Duration,
    /// The rates of each load's steps.
    rates: Vec<Vec<f64>>,
}

/// The next action of a warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Run the load with this index for this long.
    Step(usize, Duration),
    /// Stop, because the minimum time has passed and no rate is rising.
    Warm,
    /// Stop, because another step would exceed the limit.
    CutShort,
}

impl Schedule {
    /// Plans a warm-up of at most `limit`. A short limit shortens the steps, so that each load
    /// gets one.
    pub(super) fn new(loads: usize, limit: Duration) -> Schedule {
        let share = limit / u32::try_from(loads.max(1)).unwrap_or(u32::MAX);
        Schedule {
            step: STEP.min(share),
            limit,
            spent: Duration::ZERO,
            rates: vec![Vec::new(); loads],
        }
    }

    /// Lets all loads take turns for the minimum time, and then only the unsettled ones.
    pub(super) fn next(&self) -> Next {
        let loads = self.rates.iter().enumerate();
        let due = loads.filter(|(_, rates)| self.spent < WARMUP_MIN || !has_settled(rates));
        match due.min_by_key(|(_, rates)| rates.len()) {
            None => Next::Warm,
            Some(_) if self.step.is_zero() || self.spent + self.step > self.limit => Next::CutShort,
            Some((load, _)) => Next::Step(load, self.step),
        }
    }

    pub(super) fn record(&mut self, load: usize, rate: f64) {
        self.rates[load].push(rate);
        self.spent += self.step;
    }

    pub(super) fn spent(&self) -> Duration {
        self.spent
    }
}

/// Returns the median rates of the first and the last third of the rounds, if the latter is
/// clearly higher.
pub(super) fn clear_rise(rates: &[f64]) -> Option<(f64, f64)> {
    if rates.len() < TREND_ROUNDS_MIN {
        return None;
    }
    let third = rates.len().div_ceil(3);
    let early = median(&rates[..third]);
    let late = median(&rates[rates.len() - third..]);
    (late > early * CLEAR_RISE_RATIO).then_some((early, late))
}

/// Returns whether the rate has stopped rising. A server that completes nothing is not warm.
fn has_settled(rates: &[f64]) -> bool {
    let mut windows = rates.rchunks_exact(WINDOW_STEPS).map(median);
    match (windows.next(), windows.next()) {
        (Some(last), Some(before)) => last > 0.0 && last <= before * SETTLED_RATIO_MAX,
        _ => false,
    }
}

/// Returns the median of at least one rate.
fn median(rates: &[f64]) -> f64 {
    let mut sorted = rates.to_vec();
    sorted.sort_by(f64::total_cmp);
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recorded cycles a second of a newly started ZooKeeper 3.8.0 with 16 clients.
    const RECORDED: [f64; 11] = [
        303.0, 623.0, 1093.0, 1481.0, 2106.0, 2009.0, 1840.0, 2064.0, 2274.0, 2250.0, 1886.0,
    ];

    /// The number of rounds of [`RECORDED`] in which the JVMs were cold.
    const COLD: usize = 4;

    const FLAT: [f64; 100] = [2000.0; 100];

    /// Runs a warm-up on a series of rates for each load. Returns how and after how many seconds it
    /// ended, and each load's number of steps.
    fn replay(series: &[&[f64]], limit_s: u64) -> (Next, u64, Vec<usize>) {
        let mut schedule = Schedule::new(series.len(), Duration::from_secs(limit_s));
        let mut steps = vec![0; series.len()];
        while let Next::Step(load, _) = schedule.next() {
            schedule.record(load, series[load][steps[load]]);
            steps[load] += 1;
        }
        (schedule.next(), schedule.spent().as_secs(), steps)
    }

    #[test]
    fn recorded_rounds_of_a_cold_jvm_rise_clearly() {
        for rounds in TREND_ROUNDS_MIN..=RECORDED.len() {
            assert!(clear_rise(&RECORDED[..rounds]).is_some(), "{rounds}");
        }
        assert_eq!(clear_rise(&[403.0, 630.0, 1424.0]), Some((403.0, 1424.0)));
    }

    #[test]
    fn recorded_rounds_of_a_warm_jvm_do_not_rise() {
        let warm = &RECORDED[COLD..];
        for rounds in (1..=warm.len()).flat_map(|length| warm.windows(length)) {
            assert_eq!(clear_rise(rounds), None, "{rounds:?}");
        }
    }

    #[test]
    fn few_rounds_a_fall_or_an_outlier_are_no_rise() {
        let outlier = [1.0, 9.0, 9.0, 9.0, 9.0, 9.0, 9.0];
        for rounds in [&[][..], &[1.0, 9.0], &[9.0, 5.0, 1.0], &[0.0; 3], &outlier] {
            assert_eq!(clear_rise(rounds), None, "{rounds:?}");
        }
    }

    #[test]
    fn flat_rate_is_warm_only_after_the_minimum_time() {
        assert_eq!(replay(&[&FLAT], 300), (Next::Warm, 60, vec![12]));
        assert_eq!(replay(&[&FLAT], 60), (Next::Warm, 60, vec![12]));
        assert_eq!(replay(&[&FLAT], 59), (Next::CutShort, 55, vec![11]));
    }

    #[test]
    fn warmup_continues_until_every_load_has_settled() {
        let ended = replay(&[&FLAT, &RECORDED], 300);
        assert_eq!(ended, (Next::Warm, 75, vec![6, 9]));
    }

    #[test]
    fn one_slow_step_does_not_end_a_rise() {
        assert!(!has_settled(&[&RECORDED[..5], &[100.0]].concat()));
    }

    #[test]
    fn rising_or_stalled_server_is_cut_short_at_the_limit() {
        let rising = Vec::from_iter((0..100).map(|step| 1.02_f64.powi(step)));
        for series in [&rising[..], &[0.0; 100]] {
            assert_eq!(replay(&[series], 300), (Next::CutShort, 300, vec![60]));
        }
    }

    #[test]
    fn short_limit_is_shared_among_the_loads() {
        assert_eq!(replay(&[&FLAT, &FLAT], 1), (Next::CutShort, 1, vec![1, 1]));
        assert_eq!(replay(&[&FLAT, &FLAT], 0), (Next::CutShort, 0, vec![0, 0]));
    }
}
