//! Decides when the node that a client is connected to has stopped responding.
//! This module only computes deadlines; its caller sends the frames.
//!
//! An idle connection may be silent indefinitely, so the timeout starts when the client sends a
//! frame. A live node answers the frame, or at least acknowledges its packet, within milliseconds.
//! If no packet at all arrives within 500 ms, the client searches for another leader.
//! Waiting for the transport's own timeout would only lengthen a failover.
//!
//! After 100 ms without a packet, the node is *doubted*, and the client probes it. Over QUIC, the
//! client asks the node's host whether the node's process still runs. Over TCP, which hides its
//! acknowledgements from programs, the client sends a ping.
//!
//! A node that always responds promptly times out sooner: over one minute in which the node
//! is never doubted, the timeout falls from 500 ms to 250 ms. A node that was slow to accept the
//! connection is busy, and gets longer before it is doubted or times out.

use std::time::Duration;

use super::detours::patience;
use super::time::Time;

/// How long to wait for any packet after sending a frame. A node that was slow to accept this
/// client's connection is busy, as after a failover, and gets longer.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// The timeout for a silent node is at least this multiple of the time that the node took to accept
/// the connection.
const WELCOMES: u32 = 2;

/// Once a node has answered promptly for this long, the timeout for its silence is only half of
/// [`SILENCE_MIN`].
const CALM: Duration = Duration::from_secs(60);

/// A node that is silent for the timeout divided by this number is probed, to see whether its
/// process still runs.
const DOUBT: u32 = 5;

/// A client that waits for an answer, and has sent nothing for this long, sends a frame to elicit
/// an acknowledgement from the node.
const PULSE: Duration = Duration::from_secs(1);

/// Tracks whether a node has responded since a frame was sent to it.
#[derive(Debug)]
pub struct Silence {
    /// How long the node may be silent after the oldest unacknowledged frame.
    longest: Duration,
    welcome: Duration,
    /// The start of the period in which the node has always answered promptly: when the first frame
    /// after its last slow answer was sent.
    calm_since: Option<Time>,
    /// When the oldest unacknowledged frame was sent, and how many packets had come from the node
    /// by then.
    owed: Option<(Time, u64)>,
    doubted: bool,
    pulse_due: Time,
}

impl Default for Silence {
    fn default() -> Silence {
        Silence::of(Duration::ZERO)
    }
}

impl Silence {
    /// Creates the silence detector for a node that took the time `welcome` to accept this client's
    /// connection.
    #[must_use]
    pub fn of(welcome: Duration) -> Silence {
        Silence {
            longest: SILENCE_MIN,
            welcome,
            calm_since: None,
            owed: None,
            doubted: false,
            pulse_due: Time::MAX,
        }
    }

    /// Records that a frame was sent to the node. `packets` is the number of packets received from
    /// the node so far.
    pub fn sent(&mut self, now: Time, packets: u64) {
        self.pulse_due = now.after(PULSE);
        if self.owed.is_none() {
            self.owed = Some((now, packets));
            self.doubted = false;
            let calm = now.since(*self.calm_since.get_or_insert(now)).min(CALM);
            let earned = SILENCE_MIN / 2 * calm.as_secs() as u32 / CALM.as_secs() as u32;
            self.longest = (SILENCE_MIN - earned).max(self.welcome * WELCOMES);
        }
    }

    /// Records that data arrived from the node.
    pub fn heard(&mut self) {
        self.owed = None;
    }

    /// Returns when to call [`Silence::is_too_long`] to check whether the node has timed out.
    #[must_use]
    pub fn due(&self) -> Time {
        self.owed
            .map_or(Time::MAX, |(since, _)| since.after(self.longest))
    }

    /// Returns when to call [`Silence::is_doubtful`] to check whether the node should be probed.
    #[must_use]
    pub fn doubt_due(&self) -> Time {
        let undoubted = self.owed.filter(|_| !self.doubted);
        undoubted.map_or(Time::MAX, |(since, _)| since.after(self.doubt()))
    }

    fn doubt(&self) -> Duration {
        self.longest.max(SILENCE_MIN) / DOUBT
    }

    /// Returns when a waiting client must send a no-op frame to check that the node is alive,
    /// unless it sends another frame first.
    #[must_use]
    pub fn pulse_due(&self) -> Time {
        self.pulse_due
    }

    /// Returns `true` once each time that a no-op frame is due, to check that the node is alive.
    pub fn takes_pulse(&mut self, now: Time) -> bool {
        let due = now >= self.pulse_due;
        if due {
            self.pulse_due = now.after(PULSE);
        }
        due
    }

    /// Returns `true`, once, if the node has been silent long enough to probe whether its process
    /// still runs. `packets` is the number received from it so far.
    pub fn is_doubtful(&mut self, now: Time, packets: u64) -> bool {
        if now < self.doubt_due() {
            return false;
        }
        self.doubted = true;
        let is_silent = self.owed.is_some_and(|(_, before)| before == packets);
        if is_silent {
            self.calm_since = None;
        }
        is_silent
    }

    /// Shortens the timeout of a doubted node that was slow to accept the connection, so that the
    /// search can finish before `lease_end`.
    pub fn fit_into(&mut self, now: Time, lease_end: Time) {
        if lease_end != Time::MAX {
            self.longest = self.longest.min(patience(now, lease_end).max(SILENCE_MIN));
        }
    }

    /// Records that the client pinged a node that has been silent. If the ping was sent late, the
    /// timeout is postponed by the same amount, because the node may have nothing else to answer
    /// yet.
    pub fn pinged(&mut self, now: Time) {
        let on_time = now.before(self.doubt());
        if let Some((since, _)) = &mut self.owed {
            *since = on_time.max(*since);
        }
    }

    /// Returns whether the node has been silent for too long, and may be dead. `packets` is the
    /// number of packets received from it so far.
    pub fn is_too_long(&mut self, now: Time, packets: u64) -> bool {
        if now < self.due() {
            return false;
        }
        match self.owed {
            Some((_, before)) if before == packets => true,
            // Packets have arrived from the node since the frame was sent, so the node is alive and
            // any delay in its answer is not the network's.
            _ => {
                self.owed = None;
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    #[test]
    fn idle_connection_may_be_silent() {
        let mut silence = Silence::default();
        assert_eq!(silence.due(), Time::MAX);
        assert!(!silence.is_too_long(at(99_999), 7));
        silence.sent(at(0), 7);
        silence.heard();
        assert!(!silence.is_too_long(at(99_999), 7));
    }

    #[test]
    fn node_silent_after_a_frame_times_out() {
        let mut silence = Silence::default();
        silence.sent(at(0), 7);
        silence.sent(at(400), 7);
        assert!(!silence.is_too_long(at(499), 7));
        assert!(silence.is_too_long(at(500), 7));
    }

    #[test]
    fn a_node_is_doubted_once_before_it_is_given_up() {
        let mut silence = Silence::default();
        assert!(!silence.is_doubtful(at(99_999), 7));
        for packets in [7, 8] {
            silence.sent(at(0), 7);
            assert!(!silence.is_doubtful(at(99), 7));
            assert_eq!(silence.is_doubtful(at(100), packets), packets == 7);
            assert!(!silence.is_doubtful(at(499), 7));
            silence.heard();
        }
    }

    #[test]
    fn timeout_shrinks_until_the_node_is_doubted() {
        let mut silence = Silence::default();
        for (sent, due) in [(0, 500), (30_000, 375), (90_000, 250)] {
            silence.heard();
            silence.sent(at(sent), 7);
            assert_eq!(silence.due(), at(sent + due));
        }
        assert!(!silence.is_doubtful(at(90_099), 7) && silence.is_doubtful(at(90_100), 7));
        assert_eq!(silence.due(), at(90_250));
        silence.heard();
        silence.sent(at(91_000), 8);
        assert_eq!(silence.due(), at(91_500));
    }

    #[test]
    fn late_ping_gets_its_full_time() {
        for (pinged, due) in [(100, 500), (900, 1300)] {
            let mut silence = Silence::default();
            silence.sent(at(0), 7);
            assert!(silence.is_doubtful(at(pinged), 7));
            silence.pinged(at(pinged));
            assert_eq!(silence.due(), at(due));
        }
    }

    #[test]
    fn a_pulse_is_due_when_nothing_was_sent_for_a_while() {
        let mut silence = Silence::default();
        assert_eq!(silence.pulse_due(), Time::MAX);
        silence.sent(at(0), 7);
        silence.sent(at(400), 7);
        assert!(!silence.takes_pulse(at(1399)));
        assert!(silence.takes_pulse(at(1400)));
        assert_eq!(silence.pulse_due(), at(2400));
    }

    #[test]
    fn slow_welcome_lengthens_the_timeout_as_far_as_the_lease_allows() {
        let mut silence = Silence::of(Duration::from_secs(1));
        silence.sent(at(0), 7);
        assert_eq!([silence.doubt_due(), silence.due()], [at(400), at(2000)]);
        for (lease_end, due) in [(Time::MAX, 2000), (at(6400), 750), (at(1000), 500)] {
            silence.fit_into(at(400), lease_end);
            assert_eq!(silence.due(), at(due));
        }
    }

    #[test]
    fn node_that_only_acknowledges_is_alive() {
        let mut silence = Silence::default();
        silence.sent(at(0), 7);
        assert!(!silence.is_too_long(at(500), 8));
        assert_eq!(silence.due(), Time::MAX);
    }
}
