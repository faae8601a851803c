//! The open loop: requests become due on a schedule, whether or not earlier ones have finished. A
//! free client takes the request that has waited longest.
//!
//! A closed loop sends fewer requests to a slow service, and so omits exactly the requests that
//! would have waited ("coordinated omission"). In an open loop they wait, and their latency counts
//! from their due time.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use lockd_testbed::timer::Timer;
use tokio::sync::Semaphore;

use super::chance::Seed;
use super::measure::Measure;

/// Maximum number of requests waiting for a client. Further requests are skipped.
pub const WAITING_MAX: usize = 100_000;

/// Maximum number of requests queued before the scheduler yields to the clients.
const BURST_MAX: usize = 4096;

/// Maximum rate, in requests per second.
pub const RATE_MAX: f64 = 1e7;

/// How requests are spread over time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Spacing {
    /// Requests arrive at random times, like those of many independent clients.
    Poisson,
    /// Requests arrive at equal intervals.
    Uniform,
}

/// The schedule of an open loop.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate {
    /// Requests per second, on average.
    pub per_second: f64,
    pub spacing: Spacing,
}

/// The command-line flags for an open-loop load, in which requests are sent on a schedule.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct RateArgs {
    /// Open loop: requests per second, due by a schedule and taken by whichever client is free
    /// [default: a closed loop, each client asks when it is done].
    #[arg(long, value_name = "PER_SECOND", value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// How the requests of an open loop are spread over time.
    #[arg(long, value_enum, default_value = "poisson", requires = "rate")]
    pub arrivals: Spacing,
}

impl RateArgs {
    /// Returns the requested open loop, or `None` for a closed loop.
    #[must_use]
    pub fn rate(&self) -> Option<Rate> {
        self.rate.map(|per_second| Rate {
            per_second,
            spacing: self.arrivals,
        })
    }
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate: f64 = text
        .parse()
        .map_err(|_| "give requests per second, such as 5000".to_owned())?;
    let allowed = rate > 0.0 && rate <= RATE_MAX;
    match allowed {
        true => Ok(rate),
        false => Err(format!(
            "give more than 0 and at most {RATE_MAX} requests per second"
        )),
    }
}

impl Rate {
    /// Returns the time until the next request. `random` is drawn from [0, 1).
    #[must_use]
    pub fn gap(&self, random: f64) -> Duration {
        let mean = 1.0 / self.per_second;
        let seconds = match self.spacing {
            Spacing::Uniform => mean,
            Spacing::Poisson => -(1.0 - random).ln() * mean,
        };
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }
}

/// Requests that are due and wait for a client.
pub struct Arrivals {
    rate: Rate,
    /// Current multiplier of the rate, above 1 during a surge.
    times: Cell<u32>,
    waiting: RefCell<VecDeque<Instant>>,
    /// One permit per waiting request. Clients queue here, so that each gets its turn.
    ready: Semaphore,
    over: Cell<bool>,
}

impl Arrivals {
    #[must_use]
    pub fn new(rate: Rate) -> Arrivals {
        Arrivals {
            rate,
            times: Cell::new(1),
            waiting: RefCell::new(VecDeque::new()),
            ready: Semaphore::new(0),
            over: Cell::new(false),
        }
    }

    #[must_use]
    pub fn rate(&self) -> Rate {
        self.rate
    }

    /// Waits for the next request and returns its due time, or `None` once the schedule has
    /// stopped.
    pub async fn next(&self) -> Option<Instant> {
        loop {
            self.ready.acquire().await.ok()?.forget();
            // The queue may be empty despite the permit, because `surge` drops waiting requests.
            let due = self.waiting.borrow_mut().pop_front();
            if due.is_some() {
                return due;
            }
        }
    }

    /// Sets the rate multiplier. Drops the waiting requests and returns their number.
    pub fn surge(&self, times: u32) -> usize {
        self.times.set(times);
        std::mem::take(&mut *self.waiting.borrow_mut()).len()
    }

    /// Ends the schedule.
    pub fn stop(&self) {
        self.over.set(true);
        self.ready.close();
    }

    /// Returns the due times of the requests that wait for a client.
    #[must_use]
    pub fn waiting(&self) -> Vec<Instant> {
        self.waiting.borrow().iter().copied().collect()
    }

    /// Queues a due request. Returns false if the queue is full.
    fn add(&self, due: Instant) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let has_room = waiting.len() < WAITING_MAX;
        if has_room {
            waiting.push_back(due);
            self.ready.add_permits(1);
        }
        has_room
    }
}

/// Queues and counts requests until `arrivals` is stopped. The seed determines their due times.
///
/// # Errors
/// If the kernel timer fails.
pub async fn schedule(
    arrivals: &Arrivals,
    seed: Seed,
    measure: &RefCell<Measure>,
) -> std::io::Result<()> {
    let timer = Timer::new()?;
    let mut dice = seed.schedule();
    let mut due = Instant::now();
    let mut burst = 0;
    let mut times = 1;
    while !arrivals.over.get() {
        let mut now = Instant::now();
        if std::mem::replace(&mut times, arrivals.times.get()) != times {
            // The request rate has changed, so skip the backlog of requests that were due at the
            // old rate.
            due = now;
        }
        let gap = arrivals.rate.gap(dice.share()) / times;
        let Some(next) = due.checked_add(gap) else {
            return Ok(());
        };
        due = next;
        burst += 1;
        if due > now || burst >= BURST_MAX {
            timer.sleep_until(due).await?;
            now = Instant::now();
            burst = 0;
        }
        let mut measure = measure.borrow_mut();
        measure.due(due, now);
        if !arrivals.add(due) {
            measure.skipped(1, now);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(per_second: f64, spacing: Spacing) -> Rate {
        Rate {
            per_second,
            spacing,
        }
    }

    #[test]
    fn mean_gap_matches_the_rate_for_both_spacings() {
        let uniform = rate(2000.0, Spacing::Uniform);
        assert_eq!(uniform.gap(0.0), Duration::from_micros(500));
        assert_eq!(uniform.gap(0.9), Duration::from_micros(500));
        let poisson = rate(2000.0, Spacing::Poisson);
        assert_eq!(poisson.gap(0.0), Duration::ZERO);
        let steps = 100_000;
        let sum: Duration = (0..steps)
            .map(|step| poisson.gap((f64::from(step) + 0.5) / f64::from(steps)))
            .sum();
        let mean = sum.as_secs_f64() / f64::from(steps);
        assert!((mean * 2000.0 - 1.0).abs() < 0.001, "{mean}");
        assert_eq!(rate(1e-300, Spacing::Uniform).gap(0.0), Duration::MAX);
    }

    #[tokio::test]
    async fn due_requests_form_a_bounded_fifo_queue() {
        let arrivals = Arrivals::new(rate(1.0, Spacing::Uniform));
        let start = Instant::now();
        let at = |ms: usize| start + Duration::from_millis(ms as u64);
        assert!((0..WAITING_MAX).all(|ms| arrivals.add(at(ms))));
        assert!(!arrivals.add(at(WAITING_MAX)));
        assert_eq!(arrivals.next().await, Some(at(0)));
        assert_eq!(arrivals.next().await, Some(at(1)));
        assert!(arrivals.add(at(WAITING_MAX)));
        assert_eq!(arrivals.waiting().len(), WAITING_MAX - 1);
        arrivals.stop();
        assert_eq!(arrivals.next().await, None);
    }

    #[tokio::test]
    async fn requests_that_were_given_up_are_not_begun() {
        let arrivals = Arrivals::new(rate(1.0, Spacing::Uniform));
        let start = Instant::now();
        assert!((0..3).all(|_| arrivals.add(start)));
        assert_eq!(arrivals.surge(1), 3);
        let later = start + Duration::from_secs(1);
        assert!(arrivals.add(later));
        assert_eq!(arrivals.next().await, Some(later));
    }

    #[test]
    fn invalid_rate_is_refused() {
        for text in ["0", "-1", "NaN", "inf", "fast", "1e8"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
        assert_eq!(parse_rate("0.5"), Ok(0.5));
    }
}
