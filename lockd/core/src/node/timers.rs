//! A leader's timers other than leases: they end lock waits, the breaking of locks, and the delay
//! of a lock whose holder expired.

use std::collections::BTreeMap;
use std::ops::Bound;

use lockd_protocol::{LockName, Millis, Sequence, SessionId, Token};
use paxos::Time;

use crate::limits::{ALARMS_FEW, ALARMS_LOOKED_AT};

/// The event that fires when a timer ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Alarm {
    /// An acquisition's wait has timed out.
    WaitOver {
        session: SessionId,
        /// The sequence number of the waiting acquisition.
        acquire: Sequence,
    },
    /// The delay has passed for which a lock stays unavailable after its holder's session expired.
    ClosedLongEnough {
        lock: LockName,
        /// The token of the expired grant that made the lock unavailable.
        token: Token,
    },
    /// The lease of a holder whose lock is being broken must have ended.
    BreakOver {
        lock: LockName,
        /// The token of the grant that an operator is breaking.
        token: Token,
    },
}

/// The leader's pending timers, ordered by due time. They are dropped when its leadership ends.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Timers {
    /// The pending timers, ordered by due time, then by insertion.
    alarms: BTreeMap<(Time, u64), Alarm>,
    /// The number of timers ever set, which orders timers with the same due time.
    set: u64,
    /// The key of the last timer that [`Timers::forget_some`] examined for pruning.
    looked_at: (Time, u64),
}

impl Timers {
    /// Sets a timer that fires `alarm` at `span` after `now`.
    pub(super) fn set(&mut self, now: Time, span: Millis, alarm: Alarm) {
        let at = Time(now.0.saturating_add(span.0.saturating_mul(1000)));
        self.set += 1;
        self.alarms.insert((at, self.set), alarm);
    }

    /// Examines the next few timers and drops obsolete ones. Calling this for each new timer keeps
    /// obsolete ones few, without ever scanning them all at once.
    pub(super) fn forget_some(&mut self, matters: impl Fn(&Alarm) -> bool) {
        if self.alarms.len() < ALARMS_FEW {
            return;
        }
        for _ in 0..ALARMS_LOOKED_AT {
            let rest = (Bound::Excluded(self.looked_at), Bound::Unbounded);
            let Some((next, alarm)) = self.alarms.range(rest).next() else {
                self.looked_at = (Time(0), 0);
                return;
            };
            let gone = !matters(alarm);
            self.looked_at = *next;
            if gone {
                self.alarms.remove(&self.looked_at);
            }
        }
    }

    /// Removes and returns the next timer that is due, if any.
    pub(super) fn due(&mut self, now: Time) -> Option<Alarm> {
        if self.next()? > now {
            return None;
        }
        self.alarms.pop_first().map(|(_, alarm)| alarm)
    }

    /// Returns the time at which the leader's next timer is due.
    pub(super) fn next(&self) -> Option<Time> {
        self.alarms.first_key_value().map(|((at, _), _)| *at)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.alarms.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_come_when_they_are_due_and_in_order() {
        let mut timers = Timers::default();
        let alarm = |n| Alarm::WaitOver {
            session: SessionId(n),
            acquire: Sequence(1),
        };
        timers.set(Time(0), Millis(20), alarm(2));
        timers.set(Time(0), Millis(10), alarm(1));
        assert_eq!(timers.next(), Some(Time(10_000)));
        assert_eq!(timers.due(Time(9_999)), None);
        assert_eq!(timers.due(Time(30_000)), Some(alarm(1)));
        assert_eq!(timers.due(Time(30_000)), Some(alarm(2)));
        assert_eq!(timers.due(Time(30_000)), None);
    }

    #[test]
    fn obsolete_alarms_are_dropped_early() {
        const ALARMS: u64 = 100_000;
        let mut timers = Timers::default();
        let alarm = |n| Alarm::WaitOver {
            session: SessionId(n),
            acquire: Sequence(1),
        };
        // Every thousandth alarm stays relevant; the others become obsolete a hundred alarms later.
        let stays = |n| n % 1000 == 0;
        for n in 0..ALARMS {
            timers.set(Time(n), Millis(86_400_000), alarm(n));
            timers.forget_some(|alarm| match alarm {
                Alarm::WaitOver { session, .. } => stays(session.0) || session.0 + 100 > n,
                _ => true,
            });
            assert!(timers.len() < 2 * ALARMS_FEW, "after {n}");
        }
        let due = std::iter::from_fn(|| timers.due(Time(u64::MAX)));
        let due: Vec<Alarm> = due.collect();
        let stay = (0..ALARMS).filter(|n| stays(*n)).map(alarm);
        assert!(stay.into_iter().all(|alarm| due.contains(&alarm)));
    }
}
