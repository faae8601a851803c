//! The time at which `at_most` ends a grant, shared by the guard and the background task.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::core::Time;

/// The flag of a limit that a reader has found passed. The other bits are the limit's time.
const PASSED: u64 = 1 << 63;
/// The time of a grant without a limit.
const NEVER: u64 = PASSED - 1;

/// A limit that can move until a reader finds it passed.
///
/// The time and that finding share one word, so that a move and a loss exclude each other.
#[derive(Debug)]
pub(super) struct Limit(AtomicU64);

impl Limit {
    pub(super) fn new(time: Time) -> Limit {
        Limit(AtomicU64::new(time.as_micros().min(NEVER)))
    }

    /// Returns the limit's time, or [`Time::MAX`].
    pub(super) fn time(&self) -> Time {
        match self.0.load(Ordering::Acquire) & !PASSED {
            NEVER => Time::MAX,
            micros => Time::from_micros(micros),
        }
    }

    /// Returns whether the limit has passed by `now`. If so, it never moves again.
    pub(super) fn has_passed(&self, now: Time) -> bool {
        self.update(|word| is_due(word, now).then_some(word | PASSED))
    }

    /// Moves the limit to `time`, unless it has passed.
    pub(super) fn move_to(&self, now: Time, time: Time) {
        self.update(|word| match word & PASSED != 0 || is_due(word, now) {
            true => Some(word | PASSED),
            false => Some(time.as_micros().min(NEVER)),
        });
    }

    fn update(&self, change: impl FnMut(u64) -> Option<u64>) -> bool {
        self.0
            .try_update(Ordering::AcqRel, Ordering::Acquire, change)
            .is_ok()
    }
}

fn is_due(word: u64, now: Time) -> bool {
    now.as_micros() >= word & !PASSED
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_read_the_clock_earlier_cannot_move_a_limit_that_was_found_passed() {
        let time = Time::from_micros(100);
        let limit = Limit::new(time);
        assert!(limit.has_passed(time));
        limit.move_to(Time::from_micros(99), Time::MAX);
        assert_eq!(limit.time(), time);
        assert!(limit.has_passed(time));
    }
}
