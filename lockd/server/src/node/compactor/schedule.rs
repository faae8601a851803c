//! Spreads the steps of a compaction evenly over the time until the next one is expected.
//!
//! A compaction applies the log a second time, and all nodes start theirs at the same entry. At
//! full speed it would take the processors from the clients for seconds.

use std::time::Duration;

use lockd_core::node::compaction::{Base, Compact};

use crate::limits::{COMPACT_PAUSE_MAX, COMPACT_PAUSE_MIN, COMPACT_STEP_BYTES};

/// The share of the interval between two compactions that one may take. Below 1, so that
/// compactions catch up when the load rises.
const SHARE_OF_INTERVAL: f64 = 0.9;

/// The times at which the steps of one compaction should start.
pub(super) struct Schedule {
    per_step: Duration,
    /// The planned start of the compaction's current step, counted from the start of the
    /// compaction.
    due: Duration,
    /// The planned end of the compaction. Steps beyond the expected number do not postpone it.
    end: Duration,
}

impl Schedule {
    /// Plans a compaction that starts `interval` after the start of the previous one.
    pub(super) fn new(order: &Compact, interval: Duration) -> Schedule {
        match &order.base {
            Base::Nothing => Schedule::spread(order.log_bytes, interval),
            // Count the snapshot's size twice: the old snapshot is read, and a new one of similar
            // size is written.
            Base::Snapshot(old) => Schedule::spread(order.log_bytes + 2 * old.bytes, interval),
            // Do not pace a snapshot that is made from a copy of the in-memory state: it is
            // urgent, because it replaces a damaged snapshot.
            Base::State(_) => Schedule::spread(0, Duration::ZERO),
        }
    }

    fn spread(bytes: u64, interval: Duration) -> Schedule {
        // Add extra steps to the compaction's estimate, because the last steps of reading and
        // writing are partial ones.
        let steps = bytes / COMPACT_STEP_BYTES as u64 + 3;
        let end = interval.mul_f64(SHARE_OF_INTERVAL);
        Schedule {
            per_step: end.div_f64(steps as f64).min(COMPACT_PAUSE_MAX),
            due: Duration::ZERO,
            end,
        }
    }

    /// Returns how long to pause after a step that ended `elapsed` after the compaction began.
    pub(super) fn pause_after_step(&mut self, elapsed: Duration) -> Duration {
        self.due = (self.due + self.per_step).min(self.end);
        self.due.saturating_sub(elapsed).max(COMPACT_PAUSE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: u64 = 128;

    /// Returns the pauses of a compaction whose steps each take `work`, and its whole duration.
    fn run(interval: Duration, work: Duration) -> (Vec<Duration>, Duration) {
        let mut schedule = Schedule::spread(STEPS * COMPACT_STEP_BYTES as u64, interval);
        let mut elapsed = Duration::ZERO;
        let pauses = (0..STEPS).map(|_| {
            let pause = schedule.pause_after_step(elapsed + work);
            elapsed += work + pause;
            pause
        });
        (pauses.collect(), elapsed)
    }

    #[test]
    fn steps_fill_most_of_the_interval_evenly() {
        let (pauses, took) = run(Duration::from_secs(10), Duration::from_millis(10));
        assert!((8..9).contains(&took.as_secs()), "{took:?}");
        assert!(pauses.iter().all(|pause| *pause == pauses[0]));
    }

    #[test]
    fn a_late_compaction_pauses_only_briefly() {
        let (pauses, _) = run(Duration::from_secs(1), Duration::from_millis(10));
        assert!(pauses.iter().all(|pause| *pause == COMPACT_PAUSE_MIN));
    }

    #[test]
    fn unexpected_steps_do_not_postpone_the_end() {
        let mut schedule = Schedule::spread(0, Duration::from_secs(1));
        let mut elapsed = Duration::ZERO;
        for _ in 0..100 {
            elapsed += schedule.pause_after_step(elapsed);
        }
        assert!(elapsed <= Duration::from_secs(1), "{elapsed:?}");
    }

    #[test]
    fn pauses_are_bounded_after_a_quiet_day() {
        let (pauses, _) = run(Duration::from_secs(86_400), Duration::ZERO);
        assert!(pauses.iter().all(|pause| *pause == COMPACT_PAUSE_MAX));
    }
}
