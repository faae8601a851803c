//! Session leases of one leadership: timers, and renewals that wait for a quorum to confirm the
//! leadership.
//!
//! A renewal restarts its session's timer when it is *received* and is answered when an accept
//! quorum has acknowledged a leadership check that was sent after it came in. That quorum
//! intersects the promise quorum of any later leader, which restarts every session after its phase
//! 1; and the client counts from the time at which it *sent* the renewal. So a client's deadline
//! never ends after the earliest possible expiry, given only a bound on the rates of clocks, for
//! which the client shortens its lease.
//!
//! A new leader confirms no renewal before its own first entry is decided. A leader that has
//! stalled could not read renewals, so it extends every session by the length of the stall.
//!
//! Renewals do not touch the log, with one exception. The leader records silent sessions there, so
//! that the next leadership does not restart their TTL ([`crate::state`], `silence`). A renewal of
//! such a session is answered only after a `Heard` entry is applied. The record is updated after
//! each eighth of the TTL. A session that renews twice per TTL is recorded only by a new leader
//! that has not heard from it yet: after at most two seconds, and then at doubling intervals.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

use lockd_protocol::{Millis, SessionId};
use paxos::{ConfirmNumber, Time};

use super::clients::ConnectionId;
use crate::limits::{
    ALARMS_FEW, EXPIRIES_PER_TURN_MAX, EXPIRY_GRACE, PENDING_RENEWALS_MAX,
    RENEWALS_PER_SESSION_MAX, SILENCE_FIRST_NOTE, SILENCE_PART,
};

/// The session leases that a leader tracks. They are dropped when its leadership ends.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Leases {
    timers: BTreeMap<SessionId, Timer>,
    /// A heap with one entry per session timer, at or before the time at which that session
    /// expires.
    queue: BinaryHeap<Reverse<(Time, SessionId)>>,
    /// A heap with one entry per running session timer, near the time at which the session's lack
    /// of renewals must next be recorded in the log.
    notes: BinaryHeap<Reverse<(Time, SessionId)>>,
    renewals: VecDeque<Renewal>,
    /// For each session that the log records as silent, the newest confirmed renewal, which is
    /// answered once a `Heard` entry clears that record.
    unheard: BTreeMap<SessionId, Renewal>,
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
struct Timer {
    ttl: Duration,
    ends: Time,
    /// Whether the session was renewed under this leadership.
    heard: bool,
    /// How long the session has gone without a renewal, as recorded in the log or in an entry in
    /// flight.
    noted: Option<Duration>,
    /// The part of the session's recorded time without renewals (`noted`) that earlier leaders
    /// observed.
    inherited: Duration,
    /// True while a `Heard` entry is in flight, which records that this silent session has renewed
    /// again.
    hearing: bool,
    /// True while a log entry that ends the session is in flight, so renewals are refused.
    ending: bool,
    /// True while an `Expire` entry for the session is in flight. A closing session can still
    /// expire, because the log does not execute every request to close.
    expired: bool,
    /// The number of the session's renewals that wait for a quorum to confirm the leadership.
    renewals: usize,
}

/// A session renewal that waits for a quorum to confirm the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(super) struct Renewal {
    confirm: ConfirmNumber,
    pub(super) connection: ConnectionId,
    pub(super) session: SessionId,
    pub(super) number: u64,
}

/// The leader's verdict on a session that has not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Judgement {
    /// The session has gone without a renewal for this long, but has not expired yet.
    Silent(SessionId, Millis),
    /// The session has gone without a renewal for its whole TTL, and expires.
    Expired(SessionId),
}

/// The next step for a session renewal, once a quorum has confirmed the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirmed {
    Answer,
    /// The log records the session as not renewing: propose a `Heard` entry to clear that, and
    /// answer the renewal once the entry is applied.
    Hear,
    /// A `Heard` entry, which clears the session's recorded silence, is already in flight. This
    /// renewal replaces the contained earlier one, which gets no answer.
    InsteadOf(Renewal),
}

impl Timer {
    fn starting(now: Time, ttl: Duration) -> Timer {
        Timer {
            ttl,
            ends: after(now, ttl),
            heard: false,
            noted: None,
            inherited: Duration::ZERO,
            hearing: false,
            ending: false,
            expired: false,
            renewals: 0,
        }
    }

    /// Returns after how long without a renewal the session's silence must next be recorded in the
    /// log.
    ///
    /// A session that has renewed with this leader gets more than the time between two renewals.
    /// For any other session the first record comes soon and the intervals then double, so that
    /// short leaderships count towards a long TTL too.
    fn next_note(&self) -> Option<Duration> {
        let part = self.ttl / SILENCE_PART;
        let next = match self.noted {
            Some(noted) if self.heard => noted + part,
            None if self.heard => self.ttl / 2 + part,
            noted => {
                let noted = noted.unwrap_or_default();
                let own = noted.saturating_sub(self.inherited);
                noted + own.max(SILENCE_FIRST_NOTE).min(part)
            }
        };
        (next < self.ttl && !self.hearing && !self.ending).then_some(next)
    }

    /// Returns when to check whether the session's lack of renewals must be recorded in the log.
    fn note_due(&self) -> Time {
        let next = self.next_note().unwrap_or(self.ttl);
        before(self.ends, self.ttl - next)
    }

    /// Returns how long the session has gone without a renewal.
    fn silence(&self, now: Time) -> Duration {
        let left = Duration::from_micros(self.ends.micros_since(now));
        self.ttl.saturating_sub(left)
    }
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Leases {
    /// Starts a session's timer at its full TTL. A running timer is left alone: a retried `Open`
    /// renews nothing, and must not save a session whose end is in flight.
    pub(super) fn start(&mut self, now: Time, session: SessionId, ttl: Millis) {
        if self.timers.contains_key(&session) {
            return;
        }
        let timer = Timer::starting(now, ttl.into());
        self.queue.push(Reverse((timer.ends, session)));
        self.notes.push(Reverse((timer.note_due(), session)));
        self.timers.insert(session, timer);
    }

    /// Starts the timer of a newly opened session. The opening counts as a renewal under this
    /// leader.
    pub(super) fn open(&mut self, now: Time, session: SessionId, ttl: Millis) {
        if !self.timers.contains_key(&session) {
            self.start(now, session, ttl);
            if let Some(timer) = self.timers.get_mut(&session) {
                timer.heard = true;
            }
        }
    }

    /// Deducts the time without renewals that earlier leaders recorded from the TTL of each session
    /// that has not renewed with this leader. Called once all their entries are known here.
    pub(super) fn silent_before(&mut self, silent: impl Iterator<Item = (SessionId, Millis)>) {
        let mut any = false;
        for (session, spent) in silent {
            if let Some(timer) = self.timers.get_mut(&session) {
                let spent = Duration::from(spent).min(timer.ttl);
                if !timer.heard {
                    timer.ends = before(timer.ends, spent);
                }
                (timer.noted, timer.inherited) = (Some(spent), spent);
                any = true;
            }
        }
        if any {
            self.queue_again();
        }
    }

    /// Rebuilds the heaps of session expiries and of silence checks from the current timers.
    fn queue_again(&mut self) {
        let timers = || self.timers.iter();
        let ends = timers().map(|(session, timer)| Reverse((timer.ends, *session)));
        self.queue = ends.collect();
        let notes = timers().map(|(session, timer)| Reverse((timer.note_due(), *session)));
        self.notes = notes.collect();
    }

    /// Removes an ended session's timer. Returns the session's renewal that was waiting for a log
    /// entry, if any.
    pub(super) fn forget(&mut self, session: SessionId) -> Option<Renewal> {
        self.timers.remove(&session);
        // Sessions that are closed long before their TTL is over must not fill the timer heaps with
        // obsolete entries.
        if self.queue.len() > ALARMS_FEW + 2 * self.timers.len() {
            self.queue_again();
        }
        self.unheard.remove(&session)
    }

    /// Postpones every session's expiry by the length of a stall of the leader, in which no renewal
    /// could be read.
    ///
    /// Safety needs no extension at all, because an unread renewal is also unanswered. A full TTL
    /// would let repeated stalls keep a dead session alive.
    pub(super) fn extend_all(&mut self, now: Time, stall: Duration) {
        for timer in self.timers.values_mut().filter(|timer| !timer.ending) {
            // Cap the extension at a full TTL from now, because a renewal that was read since the
            // leader's stall has already restarted its timer.
            timer.ends = after(timer.ends, stall).min(after(now, timer.ttl));
        }
    }

    /// Restarts a session's TTL.
    pub(super) fn restart(&mut self, now: Time, session: SessionId) {
        if let Some(timer) = self.timers.get_mut(&session) {
            timer.ends = after(now, timer.ttl);
            timer.heard = true;
        }
    }

    /// Records that an entry which ends the session was proposed.
    pub(super) fn mark_ending(&mut self, session: SessionId) {
        if let Some(timer) = self.timers.get_mut(&session) {
            timer.ending = true;
        }
    }

    /// Queues a renewal until a quorum acknowledges the leadership check `confirm`. Returns `false`
    /// if the renewal was dropped.
    pub(super) fn renew(
        &mut self,
        now: Time,
        connection: ConnectionId,
        session: SessionId,
        number: u64,
        confirm: ConfirmNumber,
    ) -> bool {
        let ending = self.timers.get(&session).is_some_and(|timer| timer.ending);
        if ending {
            return false;
        }
        self.restart(now, session);
        let timer = self.timers.get_mut(&session);
        let own = timer.as_ref().map_or(0, |timer| timer.renewals);
        if own >= RENEWALS_PER_SESSION_MAX || self.renewals.len() >= PENDING_RENEWALS_MAX {
            return false;
        }
        if let Some(timer) = timer {
            timer.renewals += 1;
        }
        self.renewals.push_back(Renewal {
            confirm,
            connection,
            session,
            number,
        });
        true
    }

    /// A deliberate bug for tests: restarts sessions' timers when the leadership check `number`
    /// confirms their renewals.
    #[cfg(feature = "sim")]
    pub(super) fn restart_confirmed(&mut self, now: Time, number: ConfirmNumber) {
        let confirmed = self
            .renewals
            .iter()
            .filter(|renewal| renewal.confirm <= number);
        let sessions: Vec<SessionId> = confirmed.map(|renewal| renewal.session).collect();
        for session in sessions {
            self.restart(now, session);
        }
    }

    /// Returns the next renewal that can be answered now that a quorum has acknowledged the
    /// leadership check `number`.
    pub(super) fn confirmed(&mut self, number: ConfirmNumber) -> Option<Renewal> {
        if self.renewals.front()?.confirm > number {
            return None;
        }
        let renewal = self.renewals.pop_front()?;
        if let Some(timer) = self.timers.get_mut(&renewal.session) {
            timer.renewals = timer.renewals.saturating_sub(1);
        }
        Some(renewal)
    }

    /// Decides how to handle a renewal for which the leadership is confirmed, and keeps the renewal
    /// if it cannot be answered yet.
    pub(super) fn admit(&mut self, renewal: Renewal) -> Confirmed {
        let Some(timer) = self.timers.get_mut(&renewal.session) else {
            return Confirmed::Answer;
        };
        if timer.noted.is_none() {
            return Confirmed::Answer;
        }
        timer.hearing = true;
        match self.unheard.insert(renewal.session, renewal) {
            Some(before) => Confirmed::InsteadOf(before),
            None => Confirmed::Hear,
        }
    }

    /// Handles an applied `Heard` entry, which clears a session's recorded silence. Returns the
    /// renewal that can now be answered.
    pub(super) fn heard(&mut self, session: SessionId) -> Option<Renewal> {
        let timer = self.timers.get_mut(&session)?;
        (timer.noted, timer.hearing) = (None, false);
        self.unheard.remove(&session)
    }

    /// Returns a bounded number of sessions that have expired or fallen silent. Marks the expired
    /// ones as ending.
    pub(super) fn judge(&mut self, now: Time) -> Vec<Judgement> {
        let mut judged = Vec::new();
        self.expire(now, &mut judged);
        self.note_silent(now, &mut judged);
        judged
    }

    fn expire(&mut self, now: Time, judged: &mut Vec<Judgement>) {
        while judged.len() < EXPIRIES_PER_TURN_MAX {
            let Some(Reverse((at, session))) = self.queue.peek().copied() else {
                break;
            };
            if after(at, EXPIRY_GRACE) > now {
                break;
            }
            self.queue.pop();
            let Some(timer) = self.timers.get_mut(&session) else {
                continue;
            };
            if timer.ends > at {
                self.queue.push(Reverse((timer.ends, session)));
            } else if !timer.expired {
                (timer.ending, timer.expired) = (true, true);
                judged.push(Judgement::Expired(session));
            }
        }
    }

    /// Adds the sessions whose lack of renewals is due to be recorded in the log. This needs no
    /// timer, because a leader runs its loop at each heartbeat.
    fn note_silent(&mut self, now: Time, judged: &mut Vec<Judgement>) {
        while judged.len() < EXPIRIES_PER_TURN_MAX {
            let Some(Reverse((at, session))) = self.notes.peek().copied() else {
                break;
            };
            if at > now {
                break;
            }
            self.notes.pop();
            let Some(timer) = self.timers.get_mut(&session).filter(|timer| !timer.ending) else {
                continue;
            };
            let silence = timer.silence(now);
            if timer.next_note().is_some_and(|next| silence >= next) {
                timer.noted = Some(silence);
                let millis = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
                judged.push(Judgement::Silent(session, Millis(millis)));
            }
            // Postpone the next silence check of a session for which an entry that ends it, or
            // clears its silence, is in flight.
            let soonest = (timer.ttl / SILENCE_PART).min(SILENCE_FIRST_NOTE) / 4;
            let next = timer.note_due().max(after(now, soonest));
            self.notes.push(Reverse((next, session)));
        }
    }

    /// Returns whether the renewal with this number waits for a quorum to confirm the leadership.
    #[cfg(feature = "model")]
    pub(super) fn is_renewing(&self, number: u64) -> bool {
        let mut renewals = self.renewals.iter();
        renewals.any(|renewal| renewal.number == number)
    }

    /// Hashes everything that affects the leases' behaviour, with times mapped by `relative`.
    #[cfg(feature = "model")]
    pub(super) fn hash<H: std::hash::Hasher>(
        &self,
        relative: impl Fn(Time) -> i64,
        hasher: &mut H,
    ) {
        use std::hash::Hash as _;
        for (session, timer) in &self.timers {
            (session, timer.ttl, relative(timer.ends)).hash(hasher);
            (timer.ending, timer.expired).hash(hasher);
            if !crate::planted::has(crate::planted::Planted::SilenceNotNoted) {
                (timer.heard, timer.noted, timer.hearing).hash(hasher);
                if timer.ttl / SILENCE_PART > SILENCE_FIRST_NOTE {
                    timer.inherited.hash(hasher);
                }
            }
        }
        let mut queue = self.queue.clone().into_sorted_vec();
        queue.retain(|Reverse((_, session))| self.timers.contains_key(session));
        for Reverse((at, session)) in queue {
            (relative(at), session).hash(hasher);
        }
        (&self.renewals, &self.unheard).hash(hasher);
    }

    /// Returns how many renewals wait for a quorum to confirm the leadership.
    pub(super) fn pending(&self) -> usize {
        self.renewals.len()
    }

    /// When to look for expired sessions next.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let first = self.queue.peek();
        first.map(|Reverse((at, _))| after(*at, EXPIRY_GRACE))
    }

    /// Returns a session's remaining TTL.
    pub(super) fn left(&self, now: Time, session: SessionId) -> Millis {
        let ends = self
            .timers
            .get(&session)
            .map_or(Time(0), |timer| timer.ends);
        Millis(ends.0.saturating_sub(now.0) / 1000)
    }
}

fn after(time: Time, span: Duration) -> Time {
    Time(
        time.0
            .saturating_add(u64::try_from(span.as_micros()).unwrap_or(u64::MAX)),
    )
}

fn before(time: Time, span: Duration) -> Time {
    Time(
        time.0
            .saturating_sub(u64::try_from(span.as_micros()).unwrap_or(u64::MAX)),
    )
}

#[cfg(test)]
mod tests;
