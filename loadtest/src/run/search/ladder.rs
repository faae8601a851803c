//! Chooses the rate of each step of a search from the outcomes of the earlier ones. No I/O.
//!
//! Short steps double the rate until one fails, and then bisect. Their best rate is a poor promise:
//! it lies at the edge, it may have held by luck, and a short step can miss a snapshot. So long
//! steps follow, each at a lower rate, until two in a row have held. The second is the result, and
//! the first shows that it has a reserve.
//!
//! ```text
//! short  100 200 400 800 (1600) (1600) 1100 (1300)        in brackets: failed
//! long   (1100) 930 790                                   result: 790
//! ```

use crate::run::arrivals::RATE_MAX;

/// The divisor of the rate while no step has held.
const DESCENT: u32 = 4;

/// Bisection ends when the lowest failed rate is at most this multiple of the highest that held.
const PRECISION: f64 = 1.15;

/// The rate of a long step, as a share of the previous one's.
const RESERVE: f64 = 0.85;

/// Replaces [`RESERVE`] from the second failed long step on, so that the search stays short.
const RETREAT: f64 = 0.7;

/// The search gives up when this many long steps have failed.
const LONG_FAILURES_MAX: u32 = 8;

/// A step to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trial {
    /// Requests per second.
    pub(super) rate: u32,
    /// Whether this is a long step.
    pub(super) confirms: bool,
}

#[derive(Debug)]
pub(super) struct Ladder {
    rate: u32,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Short {
        /// The highest rate that has held.
        held: Option<u32>,
        /// The lowest rate that has failed.
        failed: Option<u32>,
        is_retry: bool,
    },
    Long {
        previous_held: bool,
        failures: u32,
    },
    Found,
    GivenUp,
}

impl Ladder {
    pub(super) fn new(first_rate: u32) -> Ladder {
        Ladder {
            rate: first_rate.max(1),
            phase: Phase::Short {
                held: None,
                failed: None,
                is_retry: false,
            },
        }
    }

    /// Returns the next step, or `None` at the end of the search.
    pub(super) fn trial(&self) -> Option<Trial> {
        let (rate, confirms) = match self.phase {
            Phase::Short { .. } => (self.rate, false),
            Phase::Long { .. } => (self.rate, true),
            Phase::Found | Phase::GivenUp => return None,
        };
        Some(Trial { rate, confirms })
    }

    /// Records the outcome of the step that [`Ladder::trial`] returns.
    pub(super) fn record(&mut self, has_held: bool) {
        let rate = self.rate;
        (self.rate, self.phase) = match self.phase {
            Phase::Short { failed, .. } if has_held => after_short(Some(rate), failed),
            // One pause of the machine must not end the climb far below the cell's capacity.
            Phase::Short {
                held,
                failed: failed @ None,
                is_retry: false,
            } => (rate, short(held, failed, true)),
            Phase::Short { held, .. } => after_short(held, Some(rate)),
            Phase::Long {
                previous_held: true,
                ..
            } if has_held => (rate, Phase::Found),
            Phase::Long { failures, .. } if has_held => {
                (scale(rate, RESERVE), long(true, failures))
            }
            Phase::Long { failures, .. } if rate == 1 || failures + 1 == LONG_FAILURES_MAX => {
                (rate, Phase::GivenUp)
            }
            Phase::Long { failures, .. } => {
                let share = if failures == 0 { RESERVE } else { RETREAT };
                (scale(rate, share), long(false, failures + 1))
            }
            over @ (Phase::Found | Phase::GivenUp) => (rate, over),
        };
    }

    /// Returns the confirmed rate, if the search has ended with one.
    pub(super) fn result(&self) -> Option<u32> {
        matches!(self.phase, Phase::Found).then_some(self.rate)
    }
}

/// Chooses the step that follows a short one, from the bounds that are known.
fn after_short(held: Option<u32>, failed: Option<u32>) -> (u32, Phase) {
    let next = match (held, failed) {
        (Some(held), None) => scale(held, 2.0),
        (Some(held), Some(failed)) => match f64::from(failed) / f64::from(held) {
            ratio if ratio > PRECISION => scale(held, ratio.sqrt()),
            _ => held,
        },
        (None, Some(failed @ 2..)) => scale(failed / DESCENT, 1.0),
        (None, _) => return (1, Phase::GivenUp),
    };
    match held {
        Some(held) if next <= held => (held, long(false, 0)),
        _ => (next, short(held, failed, false)),
    }
}

fn short(held: Option<u32>, failed: Option<u32>, is_retry: bool) -> Phase {
    Phase::Short {
        held,
        failed,
        is_retry,
    }
}

fn long(previous_held: bool, failures: u32) -> Phase {
    Phase::Long {
        previous_held,
        failures,
    }
}

/// Multiplies a rate, and rounds it down to two digits: a measurement is not more exact.
fn scale(rate: u32, factor: f64) -> u32 {
    let rate = (f64::from(rate) * factor).clamp(1.0, RATE_MAX) as u32;
    let unit = 10_u32.pow(rate.ilog10().saturating_sub(1));
    rate / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::chance::{Dice, Seed};

    /// More steps than any search may take.
    const STEPS_MAX: usize = 60;

    /// Runs a search, and returns its result and its steps with their outcomes.
    fn search(
        first_rate: u32,
        mut holds: impl FnMut(Trial) -> bool,
    ) -> (Option<u32>, Vec<(Trial, bool)>) {
        let (mut ladder, mut steps) = (Ladder::new(first_rate), Vec::new());
        while let Some(trial) = ladder.trial() {
            assert!(steps.len() < STEPS_MAX, "{steps:?}");
            assert_eq!(ladder.result(), None);
            let has_held = holds(trial);
            steps.push((trial, has_held));
            ladder.record(has_held);
        }
        (ladder.result(), steps)
    }

    /// Draws a rate between 1 and a million, with each order of magnitude equally likely.
    fn any_rate(dice: &mut Dice) -> u32 {
        1e6_f64.powf(dice.share()) as u32
    }

    #[test]
    fn a_rate_that_holds_only_in_short_steps_is_not_reported() {
        let (result, steps) = search(100, |it| it.rate <= if it.confirms { 1000 } else { 1250 });
        let rates = Vec::from_iter(steps.iter().map(|(trial, _)| trial.rate));
        let expected = [100, 200, 400, 800, 1600, 1600, 1100, 1300, 1100, 930, 790];
        assert_eq!((result, rates), (Some(790), expected.into()));
    }

    #[test]
    fn a_steady_capacity_is_found_from_any_first_rate() {
        for seed in 0..2000 {
            let mut dice = Seed(seed).schedule();
            let (first, capacity) = (any_rate(&mut dice), 20 + any_rate(&mut dice));
            let (result, steps) = search(first, |it| it.rate <= capacity);
            let share = f64::from(result.unwrap()) / f64::from(capacity);
            assert!((0.62..=RESERVE).contains(&share), "seed {seed}: {steps:?}");
        }
    }

    #[test]
    fn the_result_holds_in_a_separate_run_although_the_capacity_varies() {
        let mut failures = 0;
        for seed in 0..2000 {
            let mut dice = Seed(seed).schedule();
            let usual = f64::from(100 + any_rate(&mut dice));
            // Each run's capacity varies by a tenth, and a short step overrates it by a fifth.
            let mut holds = |trial: Trial| {
                let bias = if trial.confirms { 1.0 } else { 1.2 };
                f64::from(trial.rate) <= usual * bias * (0.9 + 0.2 * dice.share())
            };
            let (rate, confirms) = (search(100, &mut holds).0.unwrap(), true);
            assert!(f64::from(rate) > usual * 0.4, "seed {seed}");
            failures += u32::from(!holds(Trial { rate, confirms }));
        }
        assert!(failures <= 10, "{failures} of 2000 results did not hold");
    }

    #[test]
    fn one_pause_does_not_end_the_climb() {
        let undisturbed = search(100, |it| it.rate <= 5000).0;
        for paused in 1..=6 {
            let mut number = 0;
            let (result, _) = search(100, |it| {
                number += 1;
                number != paused && it.rate <= 5000
            });
            assert_eq!(result, undisturbed);
        }
    }

    #[test]
    fn any_outcomes_end_the_search_and_only_two_long_successes_give_a_result() {
        for seed in 0..5000 {
            let mut dice = Seed(seed).schedule();
            let (first, luck) = (any_rate(&mut dice), dice.share());
            let (result, steps) = search(first, |_| dice.share() < luck);
            let confirmed = match steps[..] {
                [.., (higher, true), (last, true)] if higher.confirms => Some(last.rate),
                _ => None,
            };
            assert_eq!(result, confirmed, "seed {seed}: {steps:?}");
            let mut rates = steps.iter().map(|(trial, _)| f64::from(trial.rate));
            assert!(rates.all(|rate| (1.0..=RATE_MAX).contains(&rate)));
        }
    }

    #[test]
    fn the_search_ends_at_both_ends_of_the_range() {
        assert_eq!(search(0, |_| false).0, None);
        assert_eq!(search(100, |it| !it.confirms).0, None);
        assert_eq!(search(100, |_| true).0, Some(8_500_000));
    }
}
