//! Whether a node that owes us something has fallen silent. Sends nothing itself.
//!
//! An idle connection may be silent as long as it likes. But a node that got a frame answers it,
//! or its transport at least acknowledges the packet, within milliseconds; if for half a second
//! nothing at all comes after a frame was sent, the node is dead, stopped or cut off, and waiting
//! for the connection's own timeout would only make a failover longer. Before that its machine can
//! be asked whether the process still runs.
//!
//! Like the followers' timeout, the half second shrinks to half within a minute in which the node
//! gives no cause for doubt.

use std::time::Duration;

use super::time::Time;

/// How long a node may owe us any packet at all. One that was slow to welcome this client is busy,
/// as after a failover, and may take longer.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// The same in times of what the welcome took.
const WELCOMES: u32 = 2;

/// After so long without a doubt, a node may owe a packet for only half of [`SILENCE_MIN`].
const CALM: Duration = Duration::from_secs(60);

/// After this part of it the node is doubted.
const DOUBT: u32 = 5;

/// After so long without sending anything, a client that waits for something makes the node owe it
/// an acknowledgement.
const PULSE: Duration = Duration::from_secs(1);

/// What was heard of a node since something was sent to it.
#[derive(Debug)]
pub struct Silence {
    /// How long the node may be silent after the oldest frame that it owes a packet for.
    longest: Duration,
    welcome: Duration,
    /// The first frame after the last doubt.
    calm_since: Option<Time>,
    /// When the oldest frame was sent that nothing came after, and how many packets had come
    /// from the node by then.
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
    /// That of a node which took so long to welcome this client.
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

    /// Something was sent, when `packets` had come from the node.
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

    /// The node said something.
    pub fn heard(&mut self) {
        self.owed = None;
    }

    /// When to look next.
    #[must_use]
    pub fn due(&self) -> Time {
        self.owed
            .map_or(Time::MAX, |(since, _)| since.after(self.longest))
    }

    /// When to look whether the node is to be doubted.
    #[must_use]
    pub fn doubt_due(&self) -> Time {
        let undoubted = self.owed.filter(|_| !self.doubted);
        undoubted.map_or(Time::MAX, |(since, _)| since.after(self.doubt()))
    }

    fn doubt(&self) -> Duration {
        self.longest.max(SILENCE_MIN) / DOUBT
    }

    /// When a client that waits has to send something, if it does not do so anyway.
    #[must_use]
    pub fn pulse_due(&self) -> Time {
        self.pulse_due
    }

    /// Whether it is due. Said once for each pulse.
    pub fn takes_pulse(&mut self, now: Time) -> bool {
        let due = now >= self.pulse_due;
        if due {
            self.pulse_due = now.after(PULSE);
        }
        due
    }

    /// Whether nothing has come for a moment, now that `packets` have come from the node. Said
    /// once.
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

    /// Whether the node has been silent for too long, now that `packets` have come from it.
    pub fn is_too_long(&mut self, now: Time, packets: u64) -> bool {
        if now < self.due() {
            return false;
        }
        match self.owed {
            Some((_, before)) if before == packets => true,
            // It lives: it has our frame, and whatever takes so long is not the network.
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
    fn a_node_that_owes_nothing_may_be_silent() {
        let mut silence = Silence::default();
        assert_eq!(silence.due(), Time::MAX);
        assert!(!silence.is_too_long(at(99_999), 7));
        silence.sent(at(0), 7);
        silence.heard();
        assert!(!silence.is_too_long(at(99_999), 7));
    }

    #[test]
    fn a_node_from_which_nothing_comes_after_a_frame_was_sent_is_given_up() {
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
    fn a_punctual_node_is_given_up_sooner_until_it_has_been_doubted() {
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
    fn a_node_that_was_busy_when_it_welcomed_this_client_is_given_time() {
        let mut silence = Silence::of(Duration::from_secs(1));
        silence.sent(at(0), 7);
        assert_eq!([silence.doubt_due(), silence.due()], [at(400), at(2000)]);
    }

    #[test]
    fn a_node_that_acknowledges_but_does_not_answer_yet_is_alive() {
        let mut silence = Silence::default();
        silence.sent(at(0), 7);
        assert!(!silence.is_too_long(at(500), 8));
        assert_eq!(silence.due(), Time::MAX);
    }
}
