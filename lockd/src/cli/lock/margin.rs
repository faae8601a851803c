//! Delays the start of a job while its lease is nearly spent.
//!
//! After a short outage, a grant can arrive before the answer to the next renewal. The lock is then
//! held, but `supervise` would signal the job as soon as it has started. So the command first waits
//! for a renewal. With the default TTL of 10 s:
//!
//! ```text
//! last renewal               5.3 s    6.5 s                 9.8 s
//!      ├──── a job starts ─────┼─margin─┼──── SIGTERM, SIGKILL ──┤ the lease ends
//! ```
//!
//! A healthy session is renewed after a third of its TTL, and so never waits here.

use std::time::Duration;

use lockd_client::{GuardState, LockGuard, LostReason, Time, now};
use lockd_runtime::logging::say;

use super::held;
use super::supervise::Terms;
use crate::limits::{START_MARGIN_DIVISOR, START_POLL_INTERVAL};

/// Waits until a job could run for a part of the lease without a further renewal. Fails if the lock
/// is lost, whatever `--on-lost` says.
pub(super) async fn await_ample(guard: &LockGuard, terms: Terms) -> Result<(), LostReason> {
    wait(guard, Start::ample(now(), terms)).await
}

/// Like [`await_ample`], but waits only while the job would be signalled at once. This is for a run
/// that is already on record, so that a loss during the wait costs its tick.
pub(super) async fn await_any(guard: &LockGuard, terms: Terms) -> Result<(), LostReason> {
    wait(guard, Start::new(now(), terms, Duration::ZERO)).await
}

async fn wait(guard: &LockGuard, start: Start) -> Result<(), LostReason> {
    let is_due = || start.is_due(&guard.state(), now(), guard.deadline());
    if !is_due()? {
        say(format_args!(
            "the lease of {} is nearly spent; waiting for a renewal before starting the command",
            held(guard)
        ));
        while !is_due()? {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// The conditions for starting a job. Reads no clock.
struct Start {
    terms: Terms,
    /// The time for which the job must be safe from signals, even if no renewal succeeds.
    margin: Duration,
    /// A lock that is still held at this time has been renewed. Its cell is slow, and may never
    /// provide the margin, so the job starts anyway.
    latest: Time,
}

impl Start {
    fn new(now: Time, terms: Terms, margin: Duration) -> Start {
        Start {
            terms,
            margin,
            latest: now.after(terms.lease.length),
        }
    }

    fn ample(now: Time, terms: Terms) -> Start {
        Start::new(now, terms, terms.lease.length / START_MARGIN_DIVISOR)
    }

    /// Returns whether the job starts at `now`, under a lease that ends at `deadline`.
    fn is_due(&self, state: &GuardState, now: Time, deadline: Time) -> Result<bool, LostReason> {
        if let GuardState::Lost { reason } = state {
            return Err(reason.clone());
        }
        let is_safe = self.terms.spares(state, now.after(self.margin), deadline);
        Ok(is_safe || now >= self.latest)
    }
}

#[cfg(test)]
mod tests {
    use super::super::supervise::{Lease, OnLost};
    use super::*;

    const TTL: Duration = Duration::from_secs(10);
    const BEGAN: Time = Time::from_micros(1_000_000_000);

    fn terms(ttl: Duration, on_lost: OnLost, grace: Option<Duration>) -> Terms {
        Terms {
            lease: Lease::new(ttl, on_lost, grace).expect("the grace fits"),
            on_lost,
            at_most: None,
            at_most_grace: Duration::ZERO,
            background: None,
            is_scheduled: false,
        }
    }

    fn starts_with(start: &Start, now: Time, left: Duration) -> bool {
        let is_due = start.is_due(&GuardState::Held, now, now.after(left));
        is_due.expect("the lock is held")
    }

    #[test]
    fn a_job_needs_a_margin_before_its_first_signal() {
        let grace = Some(Duration::from_secs(1));
        for (on_lost, grace, too_few_ms, enough_ms) in [
            (OnLost::Term, None, 4400, 4600),
            (OnLost::Term, grace, 3400, 3500),
            (OnLost::Kill, None, 2400, 2500),
        ] {
            let start = Start::ample(BEGAN, terms(TTL, on_lost, grace));
            let starts = |ms| starts_with(&start, BEGAN, Duration::from_millis(ms));
            assert!(!starts(too_few_ms) && starts(enough_ms), "{on_lost:?}");
        }
    }

    #[test]
    fn a_recorded_run_waits_only_while_it_would_be_signalled() {
        let start = Start::new(BEGAN, terms(TTL, OnLost::Term, None), Duration::ZERO);
        let starts = |ms| starts_with(&start, BEGAN, Duration::from_millis(ms));
        assert!(!starts(3200) && starts(3300));
    }

    #[test]
    fn a_healthy_session_starts_its_job_even_just_before_a_renewal() {
        for ttl in [1, 2, 10, 16, 120, 3600].map(Duration::from_secs) {
            let graces = (0..=500).map(|thousandths| Some(ttl * thousandths / 1000));
            let mut fitting = graces.filter(|it| Lease::new(ttl, OnLost::Term, *it).is_ok());
            for grace in [None, fitting.next_back().flatten()] {
                let terms = terms(ttl, OnLost::Term, grace);
                let left = terms.lease.length - ttl / 3;
                let start = Start::ample(BEGAN, terms);
                assert!(starts_with(&start, BEGAN, left), "{ttl:?} {grace:?}");
            }
        }
    }

    #[test]
    fn a_cell_whose_renewals_stay_late_starts_the_job_after_one_lease() {
        let terms = terms(TTL, OnLost::Term, None);
        let (start, left) = (Start::ample(BEGAN, terms), Duration::from_secs(4));
        let over = BEGAN.after(terms.lease.length);
        assert!(!starts_with(&start, over.before(START_POLL_INTERVAL), left));
        assert!(starts_with(&start, over, left));
    }

    #[test]
    fn on_lost_ignore_needs_no_margin() {
        let start = Start::ample(BEGAN, terms(TTL, OnLost::Ignore, None));
        assert!(starts_with(&start, BEGAN, Duration::from_millis(1)));
    }

    #[test]
    fn no_job_starts_under_a_lost_lock() {
        let reason = LostReason::LeaseRanOut;
        let lost = GuardState::Lost { reason };
        for on_lost in [OnLost::Term, OnLost::Kill, OnLost::Ignore] {
            let start = Start::ample(BEGAN, terms(TTL, on_lost, None));
            for now in [BEGAN, BEGAN.after(TTL)] {
                assert_eq!(start.is_due(&lost, now, now), Err(LostReason::LeaseRanOut));
            }
        }
    }
}
