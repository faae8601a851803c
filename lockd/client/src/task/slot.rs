//! A session slot in the background task: the session's state machine, its grants, and the callers
//! that wait for its requests.
//!
//! A slot outlives the sessions in it: when one is lost, the next acquisition opens another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{EndReason, Outcome, Refusal, Wants};
use lockd_protocol::ticket::TicketText;
use lockd_protocol::{EventNumber, Mode, Nonce, Sequence, SessionId};

use super::events;
use super::hold_limits::HoldLimits;
use crate::core::{Backoff, Ended, SessionCore, SessionOptions, Time};
use crate::dial_history::DialHistory;
use crate::error::{
    AcquireError, BreakError, ConnectError, DowngradeProblem, LostReason, MetadataError,
    ReleaseError, ReleaseOutcome,
};
use crate::handle::command::{Broken, Opener, SessionSettings, Waiter};
use crate::handle::{Current, GrantHandle};
use crate::lease::{Grant, GuardState, HeldLock, Lease};
use crate::short_ttl::MissedAnswer;

/// Bounds of the delay before a slot that stays open replaces a lost or refused session.
const REOPEN_DELAY_MIN: Duration = Duration::from_millis(100);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Slot {
    pub(crate) settings: SessionSettings,
    pub(crate) current: Arc<Current>,
    pub(crate) core: Option<SessionCore<Waiter>>,
    /// The session's id, once the cell has assigned it.
    pub(crate) session: Option<SessionId>,
    pub(crate) lease: Option<Arc<Lease>>,
    /// The grant of each guard that the program has not released or dropped, even if it is lost.
    pub(crate) grants: BTreeMap<Sequence, Arc<Grant>>,
    limits: HoldLimits,
    pub(crate) openers: Vec<Opener>,
    /// True if the session is being closed, so that its slot is removed once the session has ended.
    pub(crate) closing: bool,
    /// The deadline for opening or closing the session.
    pub(crate) open_until: Option<Time>,
    /// The time for which this session's timer is currently registered with the background task.
    pub(crate) armed: Option<Time>,
    /// The time at which a slot that stays open, and has no session, opens the next one.
    reopen_at: Option<Time>,
    reopen_delays: Backoff,
}

impl Slot {
    pub(crate) fn new(settings: SessionSettings, current: Arc<Current>) -> Slot {
        Slot {
            settings,
            current,
            core: None,
            session: None,
            closing: false,
            lease: None,
            grants: BTreeMap::new(),
            limits: HoldLimits::default(),
            openers: Vec::new(),
            open_until: None,
            armed: None,
            reopen_at: None,
            reopen_delays: Backoff::new(REOPEN_DELAY_MIN, REOPEN_DELAY_MAX, rand::random()),
        }
    }

    /// Returns the current session's state machine, creating one if there is none, and whether it
    /// is new.
    pub(crate) fn core_or_new(&mut self) -> (&mut SessionCore<Waiter>, bool) {
        let new = self.core.is_none();
        let settings = &self.settings;
        let core = self.core.get_or_insert_with(|| {
            SessionCore::new(SessionOptions {
                nonce: Nonce(rand::random()),
                ttl: settings.ttl_millis(),
                keepalive: settings.keepalive,
                about: settings.about.clone(),
                seed: rand::random(),
            })
        });
        (core, new)
    }

    /// Sets the deadline for opening the session, unless it is open or has a deadline.
    pub(crate) fn limit_opening(&mut self, until: Time) {
        if self.lease.is_none() {
            self.open_until.get_or_insert(until);
        }
    }

    /// Drops the state machine of an ended session, and schedules the next if the slot stays open.
    pub(crate) fn vacate(&mut self, now: Time) {
        self.core = None;
        let reopens = self.settings.stays_open && !self.closing;
        self.reopen_at = reopens.then(|| now.after(self.reopen_delays.next_delay()));
    }

    /// Returns the time at which this session's next timer is due.
    pub(crate) fn next_timeout(&self) -> Option<Time> {
        let Some(core) = &self.core else {
            return self.reopen_at;
        };
        [
            core.next_timeout(),
            self.open_until,
            self.limits.next_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns how long the client considers the session valid after a renewal.
    pub(crate) fn lease_length(&self) -> Duration {
        self.settings.ttl_millis().client_lease().into()
    }

    /// Describes the wait of the current session, which has reported a suspect connection.
    pub(crate) fn missed_answer(&self) -> Option<MissedAnswer> {
        let (ttl, patience) = (self.settings.ttl, self.core.as_ref()?.patience());
        Some(MissedAnswer { ttl, patience })
    }

    /// Records that the session is open, and notifies the callers that wait for it to open.
    pub(crate) fn opened(&mut self, lease: Arc<Lease>) {
        self.current.set(Some(lease.session));
        self.lease = Some(lease);
        self.reopen_delays.reset();
        if !self.closing {
            self.open_until = None;
        }
        for opener in self.openers.drain(..) {
            // Ignore a failed send: the caller may have stopped waiting for the session.
            let _ = opener.send(Ok(()));
        }
    }

    /// Records the end of the session, and notifies its lock guards and the callers that wait for
    /// it to open.
    pub(crate) fn ended(&mut self, ended: &Ended, history: &DialHistory, open_timeout: Duration) {
        let reason = history.explain_loss(lost_reason(ended));
        let (lease, grants) = (self.lease.take(), std::mem::take(&mut self.grants));
        self.limits = HoldLimits::default();
        if let Some(lease) = &lease {
            lease.lose(reason.clone());
        }
        for grant in grants.values() {
            grant.lose(reason.clone());
        }
        for opener in self.openers.drain(..) {
            let error = match ended {
                Ended::NotOpened(refusal) => ConnectError::Refused(refusal.clone()),
                _ => history.no_leader(open_timeout),
            };
            // Ignore a failed send: the caller may have stopped waiting for the session.
            let _ = opener.send(Err(error));
        }
        self.current.set(None);
        self.open_until = None;
        // Log last, so that a slow subscriber does not delay the guards' notice.
        if let Some(lease) = lease.filter(|_| !self.closing) {
            events::session_lost(lease.session, &reason, history.describe().as_deref());
            for grant in grants.values() {
                events::lock_lost(grant, &reason);
            }
        }
    }

    /// Marks all guards as lost at once, because the session is being closed.
    pub(crate) fn give_up_guards(&mut self) {
        self.limits = HoldLimits::default();
        if let Some(lease) = &self.lease {
            lease.lose(LostReason::Closed);
        }
        for grant in self.grants.values() {
            grant.lose(LostReason::Closed);
        }
    }

    /// Forgets a grant whose guard the program has released or dropped.
    pub(crate) fn forget(&mut self, grant: &Grant) {
        self.grants.remove(&grant.acquire);
        self.limits.remove(grant);
    }

    /// Records the limit that a guard has moved, unless the grant's session has ended.
    pub(crate) fn limit_moved(&mut self, grant: &Grant) {
        let lease = self.lease.as_ref().filter(|_| !self.closing);
        if lease.is_some_and(|lease| Arc::ptr_eq(lease, &grant.lease)) {
            self.limits.update(grant);
        }
    }

    /// Marks the grants whose limits have passed as lost, and returns them. The caller must release
    /// them.
    pub(crate) fn lose_overdue(&mut self, now: Time) -> Vec<Arc<Grant>> {
        let overdue = std::iter::from_fn(|| self.limits.pop_overdue(now, &self.grants));
        let overdue = Vec::from_iter(overdue);
        for grant in &overdue {
            grant.lose(LostReason::HeldTooLong);
        }
        overdue
    }

    /// Marks one grant as broken by an operator.
    pub(crate) fn grant_lost(&mut self, acquire: Sequence, reason: String) {
        if let Some(grant) = self.grants.get(&acquire) {
            let reason = LostReason::Broken { reason };
            grant.lose(reason.clone());
            events::lock_lost(grant, &reason);
        }
    }

    /// Tells an acquisition how many waiters are ahead of it.
    pub(crate) fn queued(&self, sequence: Sequence, ahead: u32) {
        let waiter = self.core.as_ref().and_then(|core| core.waiter(sequence));
        if let Some(Waiter::Acquire { queueing, .. }) = waiter {
            queueing.report(ahead);
        }
    }

    /// Sends the outcome of a request to its waiter, which may have gone. A grant's handle that
    /// cannot be delivered is dropped, which releases the grant.
    pub(crate) fn done(
        &mut self,
        now: Time,
        waiter: Waiter,
        sequence: Sequence,
        outcome: Outcome,
        tickets: Vec<TicketText>,
    ) {
        match waiter {
            Waiter::Acquire {
                wants,
                at_most,
                session,
                reply,
                ..
            } => {
                let locks = held_locks(&wants, &outcome, tickets);
                let lease = self.lease.clone();
                let granted = matches!(outcome, Outcome::Granted(_));
                let handle = lease.filter(|_| granted).map(|lease| {
                    let own = at_most.map_or(Time::MAX, |span| now.after(span));
                    let inherited = locks.iter().map(|lock| self.limits.earliest_of(lock.token));
                    let inherited = inherited.fold(Time::MAX, Time::min);
                    let grant = Arc::new(Grant::new(locks, sequence, lease, own, inherited));
                    self.limits.update(&grant);
                    self.grants.insert(sequence, Arc::clone(&grant));
                    GrantHandle::new(grant, session)
                });
                // If the cell's grant does not match the request, drop its handle, which releases
                // the grant.
                let handle = handle.filter(|handle| !handle.grant.locks.is_empty());
                let handle = handle.ok_or_else(|| not_acquired(&wants, outcome));
                drop(reply.send(handle));
            }
            Waiter::Downgrade { grant, reply } => {
                let _ = reply.send(self.downgraded(&grant, outcome, tickets));
            }
            Waiter::SetMetadata(reply) => {
                let _ = reply.send(metadata_set(outcome));
            }
            Waiter::Release(reply) => {
                if let Some(reply) = reply {
                    let released = match outcome {
                        Outcome::Released => ReleaseOutcome::Released,
                        _ => ReleaseOutcome::NotHeld,
                    };
                    let _ = reply.send(Ok(released));
                }
            }
            Waiter::Break(reply) => {
                let _ = reply.send(broken(outcome));
            }
            Waiter::Job(reply) => drop(reply.send(outcome)),
            Waiter::Close(reply) => {
                if let Some(reply) = reply {
                    let _ = reply.send(());
                }
            }
        }
    }
}

impl Slot {
    /// Replaces an exclusive grant by its shared version after a downgrade.
    fn downgraded(
        &mut self,
        grant: &Arc<Grant>,
        outcome: Outcome,
        tickets: Vec<TicketText>,
    ) -> Result<Arc<Grant>, DowngradeProblem> {
        match outcome {
            Outcome::Downgraded => {}
            Outcome::Refused(refusal) => return Err(DowngradeProblem::Refused(refusal)),
            _ => {
                let reason = EndReason::Unknown;
                return Err(DowngradeProblem::Lost(LostReason::SessionEnded(reason)));
            }
        }
        if let GuardState::Lost { reason } = grant.state() {
            return Err(DowngradeProblem::Lost(reason));
        }
        let mut tickets = tickets.into_iter();
        let locks = grant.locks.iter().map(|lock| HeldLock {
            mode: Mode::Shared,
            ticket: tickets.next(),
            ..lock.clone()
        });
        let grant = Arc::new(grant.with(locks.collect()));
        // The session no longer tracks the grant if it was released while the downgrade was in
        // flight.
        if let Some(held) = self.grants.get_mut(&grant.acquire) {
            *held = Arc::clone(&grant);
        }
        Ok(grant)
    }
}

/// Returns the granted locks; empty if the cell names locks that were not requested.
fn held_locks(wants: &Wants, outcome: &Outcome, tickets: Vec<TicketText>) -> Vec<HeldLock> {
    let Outcome::Granted(grants) = outcome else {
        return Vec::new();
    };
    let mut tickets = tickets.into_iter();
    let locks = grants.iter().map(|grant| {
        let want = wants.each().get(grant.want as usize)?;
        Some(HeldLock {
            name: want.lock.clone(),
            mode: want.mode,
            token: grant.token,
            slot: grant.slot,
            ticket: tickets.next(),
        })
    });
    locks.collect::<Option<_>>().unwrap_or_default()
}

/// Tells a waiting caller that its request will not be answered, because the session has ended.
pub(crate) fn failed(waiter: Waiter, ended: &Ended, open_timeout: Duration) {
    let reason = lost_reason(ended);
    match waiter {
        Waiter::Acquire { reply, .. } => {
            let error = match ended {
                Ended::GivenUp => AcquireError::Unavailable {
                    within: open_timeout,
                },
                Ended::NotOpened(refusal) => AcquireError::Refused(refusal.clone()),
                Ended::Closed => AcquireError::Closed,
                _ => AcquireError::SessionLost(reason),
            };
            drop(reply.send(Err(error)));
        }
        Waiter::Downgrade { reply, .. } => {
            let _ = reply.send(Err(DowngradeProblem::Lost(reason)));
        }
        Waiter::SetMetadata(reply) => {
            let _ = reply.send(Err(MetadataError::Lost(reason)));
        }
        Waiter::Release(reply) => {
            if let Some(reply) = reply {
                let _ = reply.send(released_late(ended));
            }
        }
        Waiter::Break(reply) => {
            let error = match ended {
                Ended::NotOpened(refusal) => BreakError::Refused(refusal.clone()),
                Ended::GivenUp => BreakError::Unavailable {
                    within: open_timeout,
                },
                _ => BreakError::SessionLost(reason),
            };
            let _ = reply.send(Err(error));
        }
        // The closed channel tells the caller that the outcome is unknown.
        Waiter::Job(_) => {}
        Waiter::Close(reply) => {
            if let Some(reply) = reply {
                let _ = reply.send(());
            }
        }
    }
}

/// Returns the outcome of a release whose session ended first. A close releases all locks.
fn released_late(ended: &Ended) -> Result<ReleaseOutcome, ReleaseError> {
    match ended {
        Ended::Closed => Ok(ReleaseOutcome::Released),
        ended => Err(ReleaseError::SessionLost(lost_reason(ended))),
    }
}

fn lost_reason(ended: &Ended) -> LostReason {
    match ended {
        Ended::LeaseRanOut => LostReason::LeaseRanOut,
        Ended::ByCell(reason) => LostReason::SessionEnded(*reason),
        Ended::Closed => LostReason::Closed,
        Ended::NotOpened(_) | Ended::GivenUp => LostReason::SessionEnded(EndReason::Unknown),
    }
}

fn metadata_set(outcome: Outcome) -> Result<EventNumber, MetadataError> {
    match outcome {
        Outcome::MetadataSet { version } => Ok(version),
        Outcome::OtherMetadata { version } => Err(MetadataError::OtherVersion { version }),
        Outcome::Refused(refusal) => Err(MetadataError::Refused(refusal)),
        _ => {
            let reason = EndReason::Unknown;
            Err(MetadataError::Lost(LostReason::SessionEnded(reason)))
        }
    }
}

fn not_acquired(wants: &Wants, outcome: Outcome) -> AcquireError {
    match outcome {
        Outcome::NotAvailable { want, holder } => match wants.each().get(want as usize) {
            Some(want) => AcquireError::NotAvailable {
                lock: want.lock.clone(),
                holder,
            },
            None => AcquireError::Over,
        },
        Outcome::TimedOut => AcquireError::TimedOut,
        Outcome::Refused(Refusal::Deadlock(cycle)) => AcquireError::Deadlock(cycle),
        Outcome::Refused(refusal) => AcquireError::Refused(refusal),
        _ => AcquireError::Over,
    }
}

fn broken(outcome: Outcome) -> Result<Broken, BreakError> {
    match outcome {
        Outcome::Broken { holders, fence } => Ok(Broken { holders, fence }),
        Outcome::Refused(refusal) => Err(BreakError::Refused(refusal)),
        Outcome::NothingToBreak => Err(BreakError::NothingToBreak),
        _ => Err(BreakError::Refused(Refusal::NoSession)),
    }
}
