//! The deadline and loss of a lease, shared by the background task and the guards, and readable
//! without waiting.
//!
//! A lease ends at the deadline by the reader's own clock, even if the task that renews is starved
//! or gone. The first reader that finds the deadline passed makes the loss final for all: a renewal
//! that is answered afterwards does not bring it back. The limit of a grant works in the same way.

mod limit;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockd_protocol::ticket::TicketText;
use lockd_protocol::{LockName, Mode, Sequence, SessionId, Token};
use tokio::sync::Notify;

use self::limit::Limit;
use crate::clock::{Clock, LOOK_EVERY, by_a_slow_clock};
use crate::core::Time;
use crate::dial_history::DialHistory;
use crate::error::LostReason;

/// Whether a lock is held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuardState {
    /// The lock is held and its lease is being renewed.
    Held,
    /// The lock is held, but renewals are late or the cell is unreachable. Without a renewal the
    /// lock is lost at `until`; a renewal restores `Held`.
    Jeopardy {
        /// When the lock will be lost, by the clock of [`now`](crate::now).
        until: Time,
    },
    /// The lock is not held, or must no longer be relied on. Final for this guard.
    Lost {
        /// Why the lock was lost.
        reason: LostReason,
    },
}

/// A sentinel deadline, which means that the lease is lost.
const LOST: u64 = 0;

/// The lease of one session.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) session: SessionId,
    lease: Duration,
    deadline: AtomicU64,
    last_deadline: AtomicU64,
    reason: OnceLock<LostReason>,
    connected: Arc<AtomicBool>,
    dial_history: DialHistory,
    pub(crate) clock: Clock,
}

impl Lease {
    pub(crate) fn new(
        session: SessionId,
        lease: Duration,
        deadline: Time,
        connected: Arc<AtomicBool>,
        dial_history: DialHistory,
        clock: Clock,
    ) -> Lease {
        Lease {
            session,
            lease,
            deadline: AtomicU64::new(deadline.as_micros()),
            last_deadline: AtomicU64::new(deadline.as_micros()),
            reason: OnceLock::new(),
            connected,
            dial_history,
            clock,
        }
    }

    /// Extends the lease's deadline. Returns `false` if the lease was already found lost.
    pub(crate) fn extend(&self, deadline: Time) -> bool {
        let new = deadline.as_micros();
        let longer = |old: u64| (old != LOST).then_some(old.max(new));
        let moved = self
            .deadline
            .try_update(Ordering::AcqRel, Ordering::Acquire, longer);
        if moved.is_ok() {
            self.last_deadline.fetch_max(new, Ordering::AcqRel);
        }
        moved.is_ok()
    }

    /// Marks the lease as lost.
    pub(crate) fn lose(&self, reason: LostReason) {
        // If the lease was already lost, keep the first reason.
        let _ = self.reason.set(reason);
        self.deadline.store(LOST, Ordering::Release);
    }

    /// Returns the latest deadline that the lease ever had, even after a loss.
    pub(crate) fn last_deadline(&self) -> Time {
        Time::from_micros(self.last_deadline.load(Ordering::Acquire))
    }

    fn state(&self, now: Time) -> GuardState {
        let mut known = self.deadline.load(Ordering::Acquire);
        while known != LOST {
            let deadline = Time::from_micros(known);
            if now < deadline {
                return self.believed(now, deadline);
            }
            let lost =
                self.deadline
                    .compare_exchange(known, LOST, Ordering::AcqRel, Ordering::Acquire);
            known = match lost {
                Ok(_) => LOST,
                Err(moved) => moved,
            };
        }
        let ran_out = || self.dial_history.explain_loss(LostReason::LeaseRanOut);
        let reason = self.reason.get_or_init(ran_out).clone();
        GuardState::Lost { reason }
    }

    fn believed(&self, now: Time, until: Time) -> GuardState {
        let renewed_late = until.since(now) < self.lease / 2;
        if renewed_late || !self.connected.load(Ordering::Relaxed) {
            GuardState::Jeopardy { until }
        } else {
            GuardState::Held
        }
    }
}

/// A lock granted to an acquisition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldLock {
    /// Name of the lock that was granted.
    pub name: LockName,
    /// The mode in which the lock is held.
    pub mode: Mode,
    /// The fencing token.
    pub token: Token,
    /// The number of the granted semaphore permit, counted from 0; 0 for other kinds of lock.
    pub slot: u32,
    /// The ticket, which is the signed form of the grant, if one was requested.
    pub ticket: Option<TicketText>,
}

/// The locks granted to one acquisition.
#[derive(Debug)]
pub(crate) struct Grant {
    /// The granted locks, sorted by token.
    pub(crate) locks: Vec<HeldLock>,
    pub(crate) acquire: Sequence,
    pub(crate) lease: Arc<Lease>,
    /// The limit that a reentry has inherited from its owner's other guards, or [`Time::MAX`].
    inherited_limit: Time,
    loss: Arc<Loss>,
}

/// Records the loss of a grant. A downgrade replaces the grant, and both versions share this
/// record.
#[derive(Debug)]
struct Loss {
    /// The reason why the grant was lost, and its last deadline.
    why: OnceLock<(LostReason, Time)>,
    limit: Limit,
    told: Notify,
    is_logged: AtomicBool,
}

impl Grant {
    pub(crate) fn new(
        locks: Vec<HeldLock>,
        acquire: Sequence,
        lease: Arc<Lease>,
        own_limit: Time,
        inherited_limit: Time,
    ) -> Grant {
        let loss = Loss {
            why: OnceLock::new(),
            limit: Limit::new(own_limit.min(inherited_limit)),
            told: Notify::new(),
            is_logged: AtomicBool::new(false),
        };
        Grant {
            locks,
            acquire,
            lease,
            inherited_limit,
            loss: Arc::new(loss),
        }
    }

    /// Returns a copy of this grant with updated locks.
    pub(crate) fn with(&self, locks: Vec<HeldLock>) -> Grant {
        Grant {
            locks,
            acquire: self.acquire,
            lease: Arc::clone(&self.lease),
            inherited_limit: self.inherited_limit,
            loss: Arc::clone(&self.loss),
        }
    }

    /// Marks the grant as lost, even if its session continues.
    pub(crate) fn lose(&self, reason: LostReason) {
        // If the grant was already lost, keep the first reason.
        let _ = self.loss.why.set((reason, self.deadline()));
        self.loss.told.notify_waiters();
    }

    /// Returns the time at which `at_most` ends the grant, or [`Time::MAX`].
    pub(crate) fn limit(&self) -> Time {
        self.loss.limit.time()
    }

    /// Returns whether the limit has passed while the program had the guard.
    pub(crate) fn is_overdue(&self, now: Time) -> bool {
        self.loss.limit.has_passed(now)
    }

    /// Counts the limit from now, unless it has passed. An inherited limit remains.
    pub(crate) fn restart_limit(&self, at_most: Option<Duration>) {
        let now = self.lease.clock.now();
        let own = at_most.map_or(Time::MAX, |span| now.after(span));
        self.loss.limit.move_to(now, own.min(self.inherited_limit));
    }

    /// Cancels the limit, unless it has passed, because the program has given up the guard.
    pub(crate) fn cancel_limit(&self) {
        if self.limit() != Time::MAX {
            self.loss.limit.move_to(self.lease.clock.now(), Time::MAX);
        }
    }

    /// Marks the grant's loss as logged. Returns `false` if it already was.
    pub(crate) fn mark_logged(&self) -> bool {
        !self.loss.is_logged.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn state(&self) -> GuardState {
        if let Some((reason, _)) = self.loss.why.get() {
            let reason = reason.clone();
            return GuardState::Lost { reason };
        }
        let now = self.lease.clock.now();
        let reason = match self.lease.state(now) {
            GuardState::Lost { reason } => reason,
            _ if self.is_overdue(now) => LostReason::HeldTooLong,
            GuardState::Held => return GuardState::Held,
            GuardState::Jeopardy { until } => {
                let until = until.min(self.limit());
                return GuardState::Jeopardy { until };
            }
        };
        self.lose(reason.clone());
        GuardState::Lost { reason }
    }

    /// Returns the time until which the cell makes no conflicting grant. Once this grant is lost,
    /// renewals of its session no longer move that time.
    pub(crate) fn deadline(&self) -> Time {
        match self.loss.why.get() {
            Some((_, deadline)) => *deadline,
            None => self.lease.last_deadline().min(self.limit()),
        }
    }

    /// Resolves when the grant is lost. Reads the clock itself, so that it does not depend on the
    /// background task.
    pub(crate) async fn lost(&self) -> LostReason {
        let clock = &self.lease.clock;
        loop {
            let told = self.loss.told.notified();
            if let GuardState::Lost { reason } = self.state() {
                return reason;
            }
            let left = self.deadline().since(clock.now());
            let look = by_a_slow_clock(left).min(LOOK_EVERY) + Duration::from_millis(1);
            tokio::select! {
                () = told => {}
                () = clock.sleep(look) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(deadline: u64) -> Lease {
        Lease::new(
            SessionId(1),
            Duration::from_micros(1_000),
            Time::from_micros(deadline),
            Arc::new(AtomicBool::new(true)),
            DialHistory::default(),
            Clock::Boot,
        )
    }

    #[test]
    fn lease_state_follows_the_readers_clock() {
        let lease = lease(2_000);
        let until = Time::from_micros(2_000);
        assert_eq!(lease.state(Time::from_micros(1_500)), GuardState::Held);
        let late = lease.state(Time::from_micros(1_501));
        assert_eq!(late, GuardState::Jeopardy { until });
        let reason = LostReason::LeaseRanOut;
        assert_eq!(lease.state(until), GuardState::Lost { reason });
    }

    #[test]
    fn late_renewal_does_not_revive_a_lost_lease() {
        let lease = lease(2_000);
        assert!(matches!(
            lease.state(Time::from_micros(2_000)),
            GuardState::Lost { .. }
        ));
        assert!(!lease.extend(Time::from_micros(9_000)));
        assert!(matches!(
            lease.state(Time::from_micros(1_000)),
            GuardState::Lost { .. }
        ));
    }

    #[test]
    fn without_a_connection_a_lease_is_in_jeopardy() {
        let lease = lease(2_000);
        lease.connected.store(false, Ordering::Relaxed);
        let until = Time::from_micros(2_000);
        assert_eq!(
            lease.state(Time::from_micros(0)),
            GuardState::Jeopardy { until }
        );
    }

    #[test]
    fn the_first_reason_of_a_loss_stays() {
        let lease = lease(2_000);
        lease.lose(LostReason::Closed);
        lease.lose(LostReason::LeaseRanOut);
        let reason = LostReason::Closed;
        assert_eq!(lease.state(Time::default()), GuardState::Lost { reason });
    }
}
