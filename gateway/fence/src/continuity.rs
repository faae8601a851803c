//! Decides whether a database server can have been replaced by another one without a restart.
//!
//! A primary that is only made read-only keeps its era. If a successor admits a holder and the
//! switchover is rolled back, the old primary lacks that mark and cannot know it. So each gateway
//! probes its server, and divides time into *terms*:
//!
//! - A term lasts while probes find the server writable, at most [`PROBE_LIFETIME`] apart. In each
//!   new term the gateway asks the lock service about the tickets from before.
//! - A term takes effect only with a probe that is sent [`HANDOVER_WAIT`] after its first. So if a
//!   successor has admitted a holder, the old primary was read-only for longer than a probe's
//!   lifetime, and every term there has ended.
//! - The wait is skipped if all other servers are down or in recovery: they begin a new era before
//!   they accept writes.
//!
//! A slow server cannot be given a longer lifetime, because the gateways at its successor do not
//! know its latency, and wait no longer. Instead probes overlap: with one every
//! [`PROBE_INTERVAL`](crate::limits::PROBE_INTERVAL), a term lasts up to a latency of
//! [`PROBE_LATENCY_MAX`](crate::limits::PROBE_LATENCY_MAX).
//!
//! Times are measured from an arbitrary origin, on a clock that continues while the process is
//! paused or the machine is suspended.

use std::time::Duration;

use crate::limits::{HANDOVER_WAIT, PROBE_LIFETIME};

/// Identifies a period in which one gateway saw one server accept writes without interruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Term(u64);

/// One gateway's record of its probes of the database server, from which its current term follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Continuity {
    term: Term,
    /// The end of the handover wait, or `None` once the term is in effect.
    waits_until: Option<Duration>,
    /// The time at which the term ends, unless another probe extends it.
    until: Duration,
    /// The time until which no server other than the probed one can accept writes without beginning
    /// an era.
    sole_until: Duration,
}

impl Continuity {
    /// Returns the term that is in effect. Without one, no holder may be admitted or write.
    #[must_use]
    pub fn term(&self, now: Duration) -> Option<Term> {
        (self.waits_until.is_none() && now < self.until).then_some(self.term)
    }

    /// Records a probe that found the server writable, with the times of its request and its
    /// answer. Probes may overlap, and may be answered in any order.
    pub fn saw_writable(&mut self, asked: Duration, answered: Duration) {
        if answered >= self.until {
            self.term.0 += 1;
            self.waits_until = Some(answered + HANDOVER_WAIT);
        }
        if answered < self.sole_until || self.waits_until.is_some_and(|end| end <= asked) {
            self.waits_until = None;
        }
        self.until = self.until.max(asked + PROBE_LIFETIME);
    }

    /// Records that probes sent at `asked` found all other servers down or in recovery.
    pub fn saw_no_rival(&mut self, asked: Duration) {
        self.sole_until = asked + PROBE_LIFETIME;
    }

    /// Ends the term, because the following probes go to another server.
    pub fn change_server(&mut self) {
        self.until = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{PROBE_INTERVAL, PROBE_LATENCY_MAX};

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Probes every 100 ms, and returns the term at the last probe.
    fn probe(continuity: &mut Continuity, from: u64, to: u64) -> Option<Term> {
        for at in (from..=to).step_by(100) {
            continuity.saw_writable(ms(at), ms(at));
        }
        continuity.term(ms(to))
    }

    #[test]
    fn a_term_begins_after_the_wait_and_ends_at_a_gap() {
        let mut continuity = Continuity::default();
        assert_eq!(probe(&mut continuity, 0, 1000), None);
        assert_eq!(probe(&mut continuity, 1100, 1100), Some(Term(1)));
        assert_eq!(probe(&mut continuity, 1900, 2000), Some(Term(1)));
        assert_eq!(continuity.term(ms(2900)), None);
        assert_eq!(probe(&mut continuity, 2900, 4000), Some(Term(2)));
        continuity.change_server();
        assert_eq!(probe(&mut continuity, 4100, 5200), Some(Term(3)));
    }

    #[test]
    fn overlapping_probes_keep_a_term_up_to_the_latency_limit() {
        for (latency, expected) in [
            (PROBE_LATENCY_MAX - ms(1), Some(Term(1))),
            (PROBE_LATENCY_MAX, None),
        ] {
            let mut continuity = Continuity::default();
            for asked in (0..20).map(|number| number * PROBE_INTERVAL) {
                continuity.saw_writable(asked, asked + latency);
            }
            let term = continuity.term(19 * PROBE_INTERVAL + latency);
            assert_eq!(term, expected, "{latency:?}");
        }
    }

    #[test]
    fn only_recent_news_of_the_other_servers_skips_the_wait() {
        let mut continuity = Continuity::default();
        continuity.saw_no_rival(ms(0));
        assert_eq!(probe(&mut continuity, 100, 100), Some(Term(1)));
        assert_eq!(probe(&mut continuity, 5000, 5000), None);
    }
}
