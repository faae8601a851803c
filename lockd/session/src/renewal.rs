//! KeepAlives of one session, and the deadline that follows from their answers.
//!
//! The deadline moves only with an answered KeepAlive, and counts from the time at which that
//! very KeepAlive was *sent*: not from the receipt, not from any other answer. At the beginning
//! it counts from the first sending of Open. Sends nothing itself.

use std::collections::VecDeque;
use std::time::Duration;

use lockd_protocol::Millis;

use super::time::Time;

/// Maximum number of unanswered KeepAlives that a session remembers. The answer to an older one
/// would extend the lease less.
const UNANSWERED_MAX: usize = 64;

/// Shortest time between two KeepAlives of a session.
const RETRY_MIN: Duration = Duration::from_millis(50);

/// An unanswered renewal is retried after the remaining lease divided by this number.
const RETRY_PART: u32 = 8;

/// Tracks one session's KeepAlives, and the lease deadline that follows from their answers.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Renewal {
    lease: Duration,
    interval: Duration,
    deadline: Time,
    next_number: u64,
    next_send: Time,
    unanswered: VecDeque<(u64, Time)>,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Renewal {
    /// Creates the renewal schedule of a session with this TTL: one KeepAlive every `interval`
    /// while they are answered.
    pub(super) fn new(ttl: Millis, interval: Duration) -> Renewal {
        Renewal {
            lease: ttl.client_lease().into(),
            interval,
            deadline: Time::default(),
            next_number: 1,
            next_send: Time::default(),
            unanswered: VecDeque::new(),
        }
    }

    /// Starts the session's lease, which counts from when the request to open it was first sent.
    pub(super) fn opened(&mut self, first_sent: Time) {
        self.deadline = self.deadline.max(first_sent.after(self.lease));
        self.next_send = first_sent.after(self.interval);
    }

    /// Records that a KeepAlive is sent now, and returns its number.
    pub(super) fn send(&mut self, now: Time) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        if self.unanswered.len() == UNANSWERED_MAX {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((number, now));
        let left = self.deadline.since(now) / RETRY_PART;
        self.next_send = now.after(left.max(RETRY_MIN).min(self.interval));
        number
    }

    /// Records the answer to KeepAlive `number`. Returns whether that extended the lease.
    pub(super) fn answered(&mut self, number: u64) -> bool {
        let Some(at) = self.unanswered.iter().position(|(n, _)| *n == number) else {
            return false;
        };
        let Some((_, sent)) = self.unanswered.drain(..=at).next_back() else {
            return false;
        };
        if self.unanswered.is_empty() {
            self.next_send = sent.after(self.interval);
        }
        let before = self.deadline;
        self.deadline = self.deadline.max(sent.after(self.lease));
        self.deadline > before
    }

    /// Returns the time from which the session must no longer be relied on.
    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }

    /// When the next KeepAlive is due.
    pub(super) fn next_send(&self) -> Time {
        self.next_send
    }

    /// Returns when the oldest unanswered KeepAlive was sent.
    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.unanswered.front().map(|(_, sent)| *sent)
    }

    /// Returns the length of the lease as this client counts it.
    pub(super) fn lease(&self) -> Duration {
        self.lease
    }

    /// Hashes the state that determines future renewals. Ignores KeepAlives after number `last`,
    /// and send times that can no longer matter.
    #[cfg(feature = "model")]
    pub(super) fn hash<H: std::hash::Hasher>(&self, now: Time, last: u64, hasher: &mut H) {
        use std::hash::Hash as _;
        let left = |time: Time| time.since(now);
        (left(self.deadline), self.next_number.min(last + 1)).hash(hasher);
        if self.next_number <= last {
            left(self.next_send).hash(hasher);
        }
        let rest = |(number, sent): &(u64, Time)| (*number, left(sent.after(self.lease)));
        let numbers = self.unanswered.iter().filter(|(number, _)| *number <= last);
        numbers.map(rest).collect::<Vec<_>>().hash(hasher);
    }

    /// Returns whether an answer to this KeepAlive could extend the lease.
    #[cfg(feature = "model")]
    pub(super) fn waits_for(&self, now: Time, number: u64) -> bool {
        let mut unanswered = self.unanswered.iter();
        unanswered.any(|(n, sent)| *n == number && sent.after(self.lease) > now)
    }

    /// Makes a KeepAlive due now, because those in flight will not be answered on a new connection.
    /// A late answer to one of them would still count.
    pub(super) fn next_send_now(&mut self, now: Time) {
        self.next_send = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Millis = Millis(10_000);
    const INTERVAL: Duration = Duration::from_millis(3_333);

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    fn lease() -> Duration {
        TTL.client_lease().into()
    }

    fn opened(ms: u64) -> Renewal {
        let mut renewal = Renewal::new(TTL, INTERVAL);
        renewal.opened(at(ms));
        renewal
    }

    #[test]
    fn the_lease_counts_from_the_first_sending_of_open() {
        assert_eq!(opened(100).deadline(), at(100).after(lease()));
    }

    #[test]
    fn late_answer_extends_from_its_own_send_time() {
        let mut renewal = opened(0);
        let first = renewal.send(at(3_000));
        let second = renewal.send(at(4_000));
        assert!(renewal.answered(first));
        assert_eq!(renewal.deadline(), at(3_000).after(lease()));
        assert!(renewal.answered(second));
        assert_eq!(renewal.deadline(), at(4_000).after(lease()));
    }

    #[test]
    fn an_answer_out_of_order_never_moves_the_deadline_back() {
        let mut renewal = opened(0);
        let first = renewal.send(at(3_000));
        let second = renewal.send(at(4_000));
        assert!(renewal.answered(second));
        assert!(!renewal.answered(first));
        assert_eq!(renewal.deadline(), at(4_000).after(lease()));
    }

    #[test]
    fn unknown_or_duplicate_answer_extends_nothing() {
        let mut renewal = opened(0);
        let number = renewal.send(at(1_000));
        assert!(!renewal.answered(number + 1));
        assert!(renewal.answered(number));
        assert!(!renewal.answered(number));
    }

    #[test]
    fn renewals_speed_up_as_the_deadline_nears() {
        let mut renewal = opened(0);
        assert_eq!(renewal.next_send(), at(0).after(INTERVAL));
        let number = renewal.send(at(3_333));
        renewal.answered(number);
        assert_eq!(renewal.next_send(), at(3_333).after(INTERVAL));

        let mut previous = Duration::MAX;
        for _ in 0..8 {
            let now = renewal.next_send();
            renewal.send(now);
            let wait = renewal.next_send().since(now);
            assert!(wait <= previous && wait >= RETRY_MIN);
            previous = wait;
        }
        assert!(previous < INTERVAL / 4);
    }

    #[test]
    fn unanswered_renewals_are_bounded() {
        let mut renewal = opened(0);
        let first = renewal.send(at(1));
        for ms in 2..=UNANSWERED_MAX as u64 + 1 {
            renewal.send(at(ms));
        }
        assert_eq!(renewal.unanswered.len(), UNANSWERED_MAX);
        assert!(!renewal.answered(first));
    }
}
