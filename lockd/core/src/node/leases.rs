//! Session leases of one leadership: timers, and renewals that wait for their confirmation.
//!
//! A renewal restarts its session's timer when it is *received* and is answered when an accept
//! quorum has echoed a confirm number that was sent after it came in. The quorum of echoes meets
//! the promise quorum of any later leader, which restarts every session after its phase 1; and the
//! client counts from the time at which it *sent* the renewal. So a client's deadline never ends
//! after the earliest possible expiry, given only a bound on the rates of clocks.
//!
//! Renewals do not touch the log, with one exception. The leader notes silent sessions there, so
//! that the next leadership does not begin to count anew ([`crate::state`], `silence`); and a
//! session so noted is told that it was renewed only when the log says that it was heard. A session
//! that renews in time is never noted.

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

/// The leases that one leadership keeps. Dropped with it.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Leases {
    timers: BTreeMap<SessionId, Timer>,
    /// One entry for each timer, at or before the time at which it ends.
    queue: BinaryHeap<Reverse<(Time, SessionId)>>,
    /// One for each timer that still runs, at or about the time at which its silence is noted.
    notes: BinaryHeap<Reverse<(Time, SessionId)>>,
    renewals: VecDeque<Renewal>,
    /// The newest confirmed renewal of each session that the log has yet to say was heard.
    unheard: BTreeMap<SessionId, Renewal>,
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
struct Timer {
    ttl: Duration,
    ends: Time,
    /// It was renewed under this leadership.
    heard: bool,
    /// For how long the log says that it was silent, or will once an entry on its way is decided.
    noted: Option<Duration>,
    /// The part of that silence which earlier leaderships noted.
    inherited: Duration,
    /// An entry that says that it was heard is on its way into the log.
    hearing: bool,
    /// An entry that ends the session is on its way into the log: nothing renews it any more.
    ending: bool,
    /// That entry says that it expired. One that was to be closed expires as well if it still runs
    /// then: not every request to close is one that the log carries out.
    expired: bool,
    /// Its renewals that wait for their confirmation.
    renewals: usize,
}

/// A renewal that waits for its confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(super) struct Renewal {
    confirm: ConfirmNumber,
    pub(super) connection: ConnectionId,
    pub(super) session: SessionId,
    pub(super) number: u64,
}

/// What the clock says of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Judgement {
    /// It has been silent for so long; it goes on.
    Silent(SessionId, Millis),
    /// It has been silent for its TTL.
    Expired(SessionId),
}

/// What to do with a renewal that is confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirmed {
    Answer,
    /// The log calls the session silent: have it say that it was heard, and answer then.
    Hear,
    /// That is on its way already. This earlier one, which waited for it, gets no answer.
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

    /// Returns the length of silence at which the next note is due.
    ///
    /// A session that this leader has heard gets more than the time between two renewals. For any
    /// other session the first note comes soon and the intervals then double, so that short
    /// leaderships count towards a long TTL too.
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

    /// When to look whether its silence is to be noted.
    fn note_due(&self) -> Time {
        let next = self.next_note().unwrap_or(self.ttl);
        before(self.ends, self.ttl - next)
    }

    /// How long it has been silent.
    fn silence(&self, now: Time) -> Duration {
        let left = Duration::from_micros(self.ends.micros_since(now));
        self.ttl.saturating_sub(left)
    }
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Leases {
    /// Starts a session's timer at its full TTL. One that runs goes on as it is: a retry of the
    /// opening renews nothing, and must not save a session whose end is on its way into the log.
    pub(super) fn start(&mut self, now: Time, session: SessionId, ttl: Millis) {
        if self.timers.contains_key(&session) {
            return;
        }
        let timer = Timer::starting(now, ttl.into());
        self.queue.push(Reverse((timer.ends, session)));
        self.notes.push(Reverse((timer.note_due(), session)));
        self.timers.insert(session, timer);
    }

    /// The same for a session that was opened just now, which was its client's first sign of life.
    pub(super) fn open(&mut self, now: Time, session: SessionId, ttl: Millis) {
        if !self.timers.contains_key(&session) {
            self.start(now, session, ttl);
            if let Some(timer) = self.timers.get_mut(&session) {
                timer.heard = true;
            }
        }
    }

    /// Adds the silences that earlier leaders noted, once all of their entries are known here, to
    /// the sessions that this leader has not heard yet.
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
            self.queue_anew();
        }
    }

    /// Makes both queues of the timers that there are.
    fn queue_anew(&mut self) {
        let timers = || self.timers.iter();
        let ends = timers().map(|(session, timer)| Reverse((timer.ends, *session)));
        self.queue = ends.collect();
        let notes = timers().map(|(session, timer)| Reverse((timer.note_due(), *session)));
        self.notes = notes.collect();
    }

    /// The session has ended. Returns its renewal that waited for the log, if one did.
    pub(super) fn forget(&mut self, session: SessionId) -> Option<Renewal> {
        self.timers.remove(&session);
        // Sessions that are closed long before their TTL is over must not fill the queues.
        if self.queue.len() > ALARMS_FEW + 2 * self.timers.len() {
            self.queue_anew();
        }
        self.unheard.remove(&session)
    }

    /// Postpones every deadline by the length of a stall, in which no renewal could be read.
    ///
    /// Safety needs no extension at all, because an unread renewal is also unanswered. A full TTL
    /// would let repeated stalls keep a dead session alive.
    pub(super) fn extend_all(&mut self, now: Time, stall: Duration) {
        for timer in self.timers.values_mut().filter(|timer| !timer.ending) {
            // A renewal that was read since the stall has already restarted its timer.
            timer.ends = after(timer.ends, stall).min(after(now, timer.ttl));
        }
    }

    /// The session was heard of: its TTL begins again.
    pub(super) fn restart(&mut self, now: Time, session: SessionId) {
        if let Some(timer) = self.timers.get_mut(&session) {
            timer.ends = after(now, timer.ttl);
            timer.heard = true;
        }
    }

    /// An entry that ends the session was handed to the log.
    pub(super) fn mark_ending(&mut self, session: SessionId) {
        if let Some(timer) = self.timers.get_mut(&session) {
            timer.ending = true;
        }
    }

    /// Takes in a renewal, to be answered once `confirm` is. `false`: dropped.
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

    /// The planted mistake: the sessions whose renewals `number` confirms are heard of now.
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

    /// The next renewal that a confirmation of `number` answers.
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

    /// What is to become of a confirmed renewal, which is kept if it cannot be answered yet.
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

    /// The log says that the session was heard. Its renewal can be answered.
    pub(super) fn heard(&mut self, session: SessionId) -> Option<Renewal> {
        let timer = self.timers.get_mut(&session)?;
        (timer.noted, timer.hearing) = (None, false);
        self.unheard.remove(&session)
    }

    /// Which sessions have expired or fallen silent by now: a bounded number of them. Expired ones
    /// are marked as ending.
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

    /// Needs no timer: a leader takes a turn with each of its heartbeats.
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
            // Of one that is about to end, or be heard, there is nothing to note for a while.
            let soonest = (timer.ttl / SILENCE_PART).min(SILENCE_FIRST_NOTE) / 4;
            let next = timer.note_due().max(after(now, soonest));
            self.notes.push(Reverse((next, session)));
        }
    }

    /// Whether a renewal of this number waits for its confirmation.
    #[cfg(feature = "model")]
    pub(super) fn is_renewing(&self, number: u64) -> bool {
        let mut renewals = self.renewals.iter();
        renewals.any(|renewal| renewal.number == number)
    }

    /// All that decides what the leases do next, with times as `relative` makes them.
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

    /// How many renewals wait for their confirmation.
    pub(super) fn pending(&self) -> usize {
        self.renewals.len()
    }

    /// When to look for expired sessions next.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let first = self.queue.peek();
        first.map(|Reverse((at, _))| after(*at, EXPIRY_GRACE))
    }

    /// What is left of a session's TTL.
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
