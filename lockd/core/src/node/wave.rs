//! Predicts whether the clients that the leader has answered are about to ask again.
//!
//! Busy workers send a request as soon as they are answered. If the leader proposed its next entry
//! at once, they would miss it, and groups of workers would take turns: each request would wait for
//! two syncs, and each sync would serve half of them. So the next entry waits for the *wave* of
//! their requests, but only while these arrive faster than entries are decided.
//!
//! The leader waits only for a connection that has been *prompt* for some time. Each wait in
//! vain costs the connection some of that credit, and more if it repeats.

use paxos::Time;

use crate::limits::{
    PROMPT_BACKOFF_MAX, PROMPT_CREDIT_MAX, PROMPT_DECISIONS_MAX, PROMPT_REQUESTS_MIN,
};

/// How promptly a connection has followed its answers with further requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    /// The time of the last answer, until a request follows it.
    answered: Option<Time>,
    /// The number of consecutive prompt requests, less a penalty for each missed wave.
    credit: u32,
    /// The number of consecutive waves that this connection has missed although it was expected.
    misses: u32,
}

impl Pace {
    fn is_expected(self) -> bool {
        let backoff = self.misses.saturating_sub(1).min(PROMPT_BACKOFF_MAX);
        self.credit >= PROMPT_REQUESTS_MIN << backoff
    }
}

/// The requests that the leader expects after its answers.
#[derive(Clone, Debug, Default)]
pub(super) struct Wave {
    /// The time of the last proposal, until an answer follows it.
    proposed: Option<Time>,
    /// The moving average of the time in which an entry is decided.
    decision_micros: u64,
    began: Time,
    /// The time at which the wave ends, unless another of its requests arrives.
    ends: Time,
    /// The number of expected connections that were answered in this wave and have not asked again.
    missing: u32,
    /// Whether the leader has an unsent answer for a client whose next request it will wait for.
    has_unsent: bool,
}

impl Wave {
    /// Records that the leader has proposed an entry.
    pub(super) fn proposed(&mut self, now: Time) {
        self.proposed = Some(now);
    }

    /// Records an answer to the connection with this pace.
    pub(super) fn answered(&mut self, now: Time, pace: &mut Pace) {
        if let Some(proposed) = self.proposed.take() {
            self.decision_micros = (self.decision_micros * 7 + now.micros_since(proposed)) / 8;
        }
        if pace.answered.replace(now).is_none() && pace.is_expected() {
            if now > self.ends {
                (self.began, self.missing) = (now, 0);
            }
            self.missing += 1;
            self.has_unsent = true;
            self.ends = now.plus_micros(self.decision_micros);
        }
    }

    /// Restarts the wait for the clients' next requests when their answers are ready to be sent.
    /// Otherwise, signing the answers' tickets could use up most of that wait.
    pub(super) fn sent(&mut self, now: Time) {
        if std::mem::take(&mut self.has_unsent) {
            self.ends = now.plus_micros(self.decision_micros);
        }
    }

    /// Records a request of the connection with this pace. A request that `queues` for a lock is
    /// not worth waiting for, because that would delay the lock's handover.
    pub(super) fn asked(&mut self, now: Time, pace: &mut Pace, queues: bool) {
        // Independent callers that share a connection cannot be predicted.
        let Some(answered) = pace.answered.take() else {
            pace.credit = 0;
            return;
        };
        if pace.is_expected() {
            if answered >= self.began && now <= self.ends {
                self.missing = self.missing.saturating_sub(1);
                self.ends = now.plus_micros(self.decision_micros);
                pace.misses = 0;
            } else {
                pace.misses = pace.misses.saturating_add(1);
                pace.credit = pace.credit.min(PROMPT_CREDIT_MAX) - PROMPT_REQUESTS_MIN;
            }
        }
        let is_prompt = now.micros_since(answered) < PROMPT_DECISIONS_MAX * self.decision_micros;
        pace.credit = match is_prompt && !queues {
            true => pace.credit.saturating_add(1),
            false => 0,
        };
    }

    /// Returns the time until which further requests are expected, if any are missing.
    pub(super) fn expected_until(&self) -> Option<Time> {
        (self.missing > 0).then_some(self.ends)
    }
}
