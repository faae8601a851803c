//! A lasting delay of one node's links or disk, which begins suddenly or gradually.

use crate::sim::dice::Dice;

const MS: u64 = 1_000;

/// A delay that is beyond a leader's threshold for handing over. Times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Degradation {
    pub node: usize,
    pub(super) part: Part,
    since: u64,
    /// The time over which the delay grows to its full length.
    ramp: u64,
    pub(super) delay: u64,
    /// Each message takes up to this much longer than the delay.
    jitter: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Inbound,
    Outbound,
    BothWays,
    Disk,
    /// Only the link to this peer is slow.
    LinkTo(usize),
    AllLinks,
    AllDisks,
}

impl Degradation {
    /// Draws a delay of the links of `node`, in either direction or both, or of its disk.
    pub fn draw(dice: &mut Dice, now: u64, node: usize) -> Degradation {
        Degradation {
            node,
            part: dice.pick(&[Part::Inbound, Part::Outbound, Part::BothWays, Part::Disk]),
            since: now,
            ramp: dice.pick(&[1, 3_000 * MS, 9_000 * MS]),
            delay: dice.pick(&[300, 400, 1_000, 2_500]) * MS,
            jitter: 0,
        }
    }

    /// Draws a delay of the links of `node` that is too short to cause an election by timeout.
    pub(super) fn draw_congestion(dice: &mut Dice, now: u64, node: usize) -> Degradation {
        Degradation {
            part: dice.pick(&[Part::Inbound, Part::Outbound, Part::BothWays]),
            delay: dice.between(260, 400) * MS,
            jitter: dice.pick(&[0, 0, 20, 80]) * MS,
            ..Degradation::draw(dice, now, node)
        }
    }

    /// Returns a sudden delay of the disk of `node` that makes its writes late.
    pub(super) fn late_writes(now: u64, node: usize) -> Degradation {
        Degradation {
            node,
            part: Part::Disk,
            since: now,
            ramp: 1,
            delay: 300 * MS,
            jitter: 0,
        }
    }

    pub(super) fn sudden(self) -> Degradation {
        Degradation { ramp: 1, ..self }
    }

    /// Returns the time at which the delay reaches its full length.
    #[must_use]
    pub fn complete_at(self) -> u64 {
        self.since + self.ramp
    }

    /// Returns the added delay of a message. A round trip takes the whole delay once.
    #[must_use]
    pub fn of_link(self, now: u64, (from, to): (usize, usize)) -> u64 {
        let touches = |node| from == node || to == node;
        let delay = self.at(now) + Dice::new(now + to as u64).below(self.jitter);
        match self.part {
            Part::Inbound if to == self.node => delay,
            Part::Outbound if from == self.node => delay,
            Part::BothWays if touches(self.node) => delay / 2,
            Part::LinkTo(peer) if touches(self.node) && touches(peer) => delay / 2,
            Part::AllLinks => delay / 2,
            _ => 0,
        }
    }

    /// Returns the added delay of a write.
    #[must_use]
    pub fn of_disk(self, now: u64, node: usize) -> u64 {
        match self.part {
            Part::Disk if node == self.node => self.at(now),
            Part::AllDisks => self.at(now),
            _ => 0,
        }
    }

    fn at(self, now: u64) -> u64 {
        self.delay * (now - self.since).min(self.ramp) / self.ramp
    }
}
