//! A leader's record of one follower's progress, and flow control for the entries sent to it.

use std::collections::VecDeque;

use crate::limits::INFLIGHT_MESSAGES_MAX;
use crate::types::{ConfirmNumber, Slot, Time};

/// A leader's record of one follower's replication progress.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "model"), derive(Hash))]
pub(crate) struct Progress {
    /// Whether the follower has accepted its log under the leader's ballot.
    pub(crate) synced: bool,
    /// The follower's last slot known to be durable under the leader's ballot.
    pub(crate) persisted: Slot,
    /// When the follower's last durable slot most recently advanced.
    pub(crate) persisted_at: Time,
    /// When entries were last sent to the follower.
    pub(crate) sent_at: Time,
    /// The next log slot to send to the follower.
    pub(crate) next: Slot,
    /// For a follower that has not accepted the leader's ballot yet: the last slot of the entries
    /// that it must accept in one write, once chosen.
    pub(crate) sync_end: Option<Slot>,
    /// The newest leadership check that the follower has acknowledged.
    pub(crate) echoed: ConfirmNumber,
    pub(crate) last_heard: Time,
    /// Whether the follower was sent anything since the last heartbeat was due.
    pub(crate) sent_lately: bool,
    /// The slot from which entries were last resent because of an answer, since the last heartbeat
    /// was due. [`Slot::NONE`] if none were.
    resent_from: Slot,
    mode: Mode,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Mode {
    /// The end of the follower's log is uncertain, so the leader sends one message at a time, and
    /// resends it with every heartbeat.
    Probe { start: Slot, sent: bool },
    /// The leader pipelines its messages to the follower. `inflight` has the last slot of each
    /// message in flight.
    Replicate { inflight: VecDeque<Slot> },
}

impl Progress {
    pub(crate) fn new(next: Slot, now: Time) -> Progress {
        Progress {
            synced: false,
            persisted: Slot::NONE,
            persisted_at: now,
            sent_at: now,
            next,
            sync_end: None,
            echoed: ConfirmNumber(0),
            last_heard: now,
            sent_lately: false,
            resent_from: Slot::NONE,
            mode: Mode::Probe {
                start: next,
                sent: false,
            },
        }
    }

    pub(crate) fn may_send(&self) -> bool {
        match &self.mode {
            Mode::Probe { sent, .. } => !sent,
            Mode::Replicate { inflight } => inflight.len() < INFLIGHT_MESSAGES_MAX,
        }
    }

    /// Records that the entries up to `last` were sent to the follower.
    pub(crate) fn sent(&mut self, last: Slot) {
        self.next = last.next();
        match &mut self.mode {
            Mode::Probe { sent, .. } => *sent = true,
            Mode::Replicate { inflight } => inflight.push_back(last),
        }
    }

    /// Handles a follower's report that it has all entries up to `received`. Messages up to
    /// `settled` no longer count as in flight. `gap` means that it missed entries after `received`.
    ///
    /// A report that lacks the first resent entry is ignored until the next heartbeat, because it
    /// is probably older than that retransmission. Otherwise each late or duplicated report would
    /// resend a window of messages, and each of those could cause another such report.
    pub(crate) fn heard(&mut self, received: Slot, settled: Slot, gap: bool) {
        if received < self.resent_from {
            return;
        }
        match &mut self.mode {
            Mode::Replicate { inflight } => {
                while inflight.front().is_some_and(|last| *last <= settled) {
                    inflight.pop_front();
                }
                if received >= self.next || (gap && received.next() == self.next) {
                    // The follower has learnt entries from other peers that this leader has not
                    // sent it yet, or needs more before it can repair its log; continue there.
                    self.replicate_from(received.next());
                } else if gap && received.next() < self.next {
                    self.resend_from(received.next());
                }
            }
            Mode::Probe { start, .. } => {
                if received.next() >= self.next {
                    self.replicate_from(received.next());
                } else if received.next() != *start && (gap || received >= *start) {
                    // The follower has lost entries, or taken only part of the last message; probe
                    // again from the end of its log.
                    self.resend_from(received.next());
                }
            }
        }
    }

    /// Records that the follower has accepted its log under the leader's ballot, and that the log
    /// ends at `received`.
    pub(crate) fn came_under(&mut self, received: Slot) {
        self.synced = true;
        self.resent_from = Slot::NONE;
        self.replicate_from(received.next());
    }

    /// Records that the follower learnt all entries from others, but under an older ballot. One
    /// empty message brings its log under the leader's ballot; that message may be lost too.
    pub(crate) fn lacks_only_the_ballot(&mut self) {
        self.probe_from(self.next);
    }

    /// Whether the follower has all entries up to `end` and needs only an empty `Sync` to accept
    /// the leader's ballot.
    pub(crate) fn lacks_ballot(&self, end: Slot) -> bool {
        let probing = matches!(self.mode, Mode::Probe { start, .. } if start == end.next());
        !self.synced && probing
    }

    /// Resends the single message in flight to a follower whose position is uncertain, since it may
    /// be lost, and heeds all reports again, since a restarted follower may have lost entries.
    /// Called when a heartbeat is due.
    pub(crate) fn retry(&mut self) {
        self.resent_from = Slot::NONE;
        if let Mode::Probe { start, sent: true } = self.mode {
            self.probe_from(start);
        }
    }

    /// Whether the follower is sent one message at a time.
    pub(crate) fn is_probing(&self) -> bool {
        matches!(self.mode, Mode::Probe { .. })
    }

    fn replicate_from(&mut self, next: Slot) {
        self.next = next;
        self.sync_end = self.sync_end.filter(|end| *end >= next);
        self.mode = Mode::Replicate {
            inflight: VecDeque::new(),
        };
    }

    fn resend_from(&mut self, next: Slot) {
        self.resent_from = next;
        self.probe_from(next);
    }

    fn probe_from(&mut self, next: Slot) {
        self.next = next;
        self.sync_end = None;
        self.mode = Mode::Probe {
            start: next,
            sent: false,
        };
    }
}

/// The hash omits the messages in flight, since no model has enough slots to reach their limit, and
/// `sent_lately`, since the model checker's heartbeats skip no follower.
#[cfg(feature = "model")]
impl std::hash::Hash for Progress {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let probing = match self.mode {
            Mode::Probe { start, sent } => Some((start, sent)),
            Mode::Replicate { .. } => None,
        };
        (self.synced, self.persisted, self.next, self.sync_end).hash(state);
        (self.echoed, self.resent_from, probing).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicating(next: u64) -> Progress {
        let mut progress = Progress::new(Slot(next), Time(0));
        progress.came_under(Slot(next - 1));
        progress
    }

    #[test]
    fn messages_in_flight_are_limited() {
        let mut progress = replicating(1);
        for last in 1..=INFLIGHT_MESSAGES_MAX as u64 {
            assert!(progress.may_send());
            progress.sent(Slot(last));
        }
        assert!(!progress.may_send());
        progress.heard(Slot(1), Slot(1), false);
        assert!(progress.may_send());
    }

    #[test]
    fn follower_that_refills_its_log_gets_more_than_one_window() {
        let mut progress = replicating(1);
        let last = Slot(INFLIGHT_MESSAGES_MAX as u64);
        (1..=last.0).for_each(|slot| progress.sent(Slot(slot)));
        progress.heard(last, Slot::NONE, true);
        assert!(progress.may_send());
    }

    #[test]
    fn a_gap_is_filled_one_message_at_a_time_until_it_closes() {
        let mut progress = replicating(1);
        progress.sent(Slot(4));
        progress.sent(Slot(8));
        progress.heard(Slot(2), Slot(2), true);
        assert!(progress.is_probing());
        assert_eq!(progress.next, Slot(3));
        progress.sent(Slot(8));
        assert!(!progress.may_send());
        progress.heard(Slot(2), Slot(2), true);
        assert!(
            !progress.may_send(),
            "the answer to an older message says nothing new"
        );
        progress.retry();
        assert!(progress.may_send(), "what was sent may be lost");
        progress.sent(Slot(8));
        progress.heard(Slot(8), Slot(8), false);
        assert!(!progress.is_probing());
    }

    #[test]
    fn probe_skips_entries_learnt_from_others() {
        let mut progress = replicating(1);
        progress.sent(Slot(4));
        progress.heard(Slot(9), Slot(2), false);
        assert_eq!(progress.next, Slot(10));
        let mut probing = Progress::new(Slot(5), Time(0));
        probing.heard(Slot(4), Slot(4), false);
        assert!(!probing.is_probing(), "it has all before");
        let mut probing = Progress::new(Slot(5), Time(0));
        probing.heard(Slot(8), Slot(8), false);
        assert_eq!((probing.is_probing(), probing.next), (false, Slot(9)));
    }

    #[test]
    fn an_answer_that_is_no_gap_sends_nothing_again() {
        let mut progress = replicating(1);
        progress.sent(Slot(4));
        progress.heard(Slot(2), Slot(2), false);
        assert_eq!((progress.is_probing(), progress.next), (false, Slot(5)));
        progress.sent(Slot(4));
        progress.heard(Slot(4), Slot(4), true);
        assert!(
            !progress.is_probing(),
            "there is no gap between what it has and what is next"
        );
    }

    #[test]
    fn partly_accepted_probe_resumes_after_that_part() {
        let mut progress = Progress::new(Slot(5), Time(0));
        progress.sent(Slot(9));
        progress.heard(Slot(2), Slot(2), false);
        assert_eq!(progress.next, Slot(10), "that was said before it came");
        progress.heard(Slot(6), Slot(6), false);
        assert_eq!((progress.is_probing(), progress.next), (true, Slot(7)));
        assert!(progress.may_send());
        progress.sent(Slot(9));
        progress.retry();
        assert_eq!(progress.next, Slot(7));
    }

    #[test]
    fn sync_end_is_kept_until_reached_or_a_loss() {
        let mut progress = Progress::new(Slot(5), Time(0));
        progress.sync_end = Some(Slot(9));
        progress.heard(Slot(4), Slot(4), false);
        assert_eq!(progress.sync_end, Some(Slot(9)));
        progress.heard(Slot(9), Slot(9), false);
        assert_eq!(progress.sync_end, None);
        progress.sync_end = Some(Slot(12));
        progress.sent(Slot(12));
        progress.heard(Slot(3), Slot(3), true);
        assert_eq!(progress.sync_end, None);
    }

    #[test]
    fn a_log_lacks_its_ballot_until_it_came_under_it() {
        let mut progress = Progress::new(Slot(5), Time(0));
        assert!(progress.lacks_ballot(Slot(4)) && !progress.lacks_ballot(Slot(5)));
        progress.came_under(Slot(4));
        assert!(!progress.lacks_ballot(Slot(4)));
        progress.sent(Slot(8));
        progress.heard(Slot(4), Slot(4), true);
        assert!(!progress.lacks_ballot(Slot(4)));
        let mut other = Progress::new(Slot(5), Time(0));
        other.sent(Slot(7));
        other.heard(Slot(7), Slot(7), false);
        other.lacks_only_the_ballot();
        assert!(other.lacks_ballot(Slot(7)) && other.may_send());
    }

    #[test]
    fn repeated_report_of_a_gap_does_not_open_the_window() {
        let mut progress = replicating(1);
        progress.sent(Slot(4));
        for gap in [true, true, false] {
            progress.heard(Slot(2), Slot(2), gap);
            assert_eq!((progress.is_probing(), progress.next), (true, Slot(3)));
        }
    }

    #[test]
    fn closed_gap_is_resent_again_only_after_a_heartbeat() {
        let mut progress = replicating(1);
        progress.sent(Slot(4));
        progress.heard(Slot(2), Slot(2), true);
        progress.sent(Slot(4));
        progress.heard(Slot(4), Slot(2), false);
        progress.heard(Slot(2), Slot(2), true);
        assert_eq!((progress.is_probing(), progress.next), (false, Slot(5)));
        progress.retry();
        progress.heard(Slot(2), Slot(2), true);
        assert_eq!((progress.is_probing(), progress.next), (true, Slot(3)));
    }

    #[test]
    fn gap_reported_before_the_sync_does_not_hide_later_ones() {
        let mut progress = Progress::new(Slot(9), Time(0));
        progress.heard(Slot(6), Slot(6), true);
        progress.came_under(Slot(4));
        progress.sent(Slot(8));
        progress.heard(Slot(5), Slot(5), true);
        assert_eq!(progress.next, Slot(6));
    }

    #[test]
    fn follower_that_lost_entries_is_probed_further_back() {
        let mut progress = replicating(10);
        progress.sent(Slot(12));
        progress.heard(Slot(9), Slot(9), true);
        progress.sent(Slot(12));
        progress.retry();
        progress.sent(Slot(12));
        progress.heard(Slot(5), Slot(5), true);
        assert_eq!(progress.next, Slot(6));
        assert!(progress.may_send());
    }
}
