//! The simulated network: each directed link independently delays, loses and duplicates messages,
//! and can be cut.

use crate::sim::dice::Dice;
use crate::sim::fault::Fault;

/// Most nodes and clients in one run, including later additions.
pub const ENDS_MAX: usize = 24;

/// Delay of a healthy link, microseconds.
pub const HEALTHY_DELAY_MICROS: u64 = 200;

/// The faults that links apply to messages until they are healed.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkFaults {
    /// Probability that a message is lost.
    pub loss: f64,
    /// Probability that a message arrives twice.
    pub duplication: f64,
    /// Whether messages on one link may overtake each other.
    pub reordering: bool,
    /// The mean delay of a message, in microseconds.
    pub delay_micros: u64,
    /// Probability that a message comes very late.
    pub late: f64,
    /// The longest delay of a late message, microseconds.
    pub late_micros: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    cut_since: u64,
    cut_until: u64,
    /// If not 0, the link flaps until `cut_until`: it is cut in every other period of this length.
    flapping_micros: u64,
    /// The end of the link's congestion: messages sent before this time arrive only after it.
    congested_until: u64,
    /// The arrival time of the last message sent on this link. If the link preserves order, no
    /// later message arrives before it.
    last_arrival: u64,
    /// Whether a test scenario has cut this link, with no time limit.
    severed: bool,
}

impl Link {
    fn is_cut(&self, now: u64) -> bool {
        let flaps = self.flapping_micros;
        (self.cut_since..self.cut_until).contains(&now)
            && (flaps == 0 || (now / flaps).is_multiple_of(2))
    }
}

/// All links between nodes and clients, which have numbers below [`ENDS_MAX`].
#[derive(Debug)]
pub struct Network {
    links: Vec<Link>,
    healed: bool,
}

/// The arrival times of a sent message: none if it is lost, one normally, two if it is duplicated.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrivals {
    times: [u64; 2],
    count: usize,
}

impl Arrivals {
    /// Returns the arrival time of each copy of the message, in microseconds.
    #[must_use]
    pub fn times(&self) -> &[u64] {
        &self.times[..self.count]
    }

    fn add(&mut self, at: u64) {
        self.times[self.count] = at;
        self.count += 1;
    }
}

impl Default for Network {
    fn default() -> Network {
        Network {
            links: vec![Link::default(); ENDS_MAX * ENDS_MAX],
            healed: false,
        }
    }
}

impl Network {
    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.links[from * ENDS_MAX + to]
    }

    /// Cuts a link from now until `until`.
    pub fn cut(&mut self, from: usize, to: usize, until: u64) {
        let link = self.link(from, to);
        link.cut_since = 0;
        link.cut_until = until.max(link.cut_until);
    }

    /// Cuts a link from the future time `since` until `until`.
    pub fn cut_from(&mut self, from: usize, to: usize, since: u64, until: u64) {
        let link = self.link(from, to);
        (link.cut_since, link.cut_until) = (since, until);
    }

    /// Cuts some links of `node`, all in the same direction.
    pub fn cut_some(&mut self, dice: &mut Dice, nodes: usize, node: usize, until: u64) {
        let outwards = dice.chance(0.5);
        for peer in 0..nodes {
            if peer != node && dice.chance(0.6) {
                let (from, to) = if outwards { (node, peer) } else { (peer, node) };
                self.cut(from, to, until);
            }
        }
    }

    /// Cuts each link among the first `nodes` nodes for which `apart` is true.
    pub fn separate(&mut self, nodes: usize, until: u64, apart: impl Fn(usize, usize) -> bool) {
        for from in 0..nodes {
            for to in 0..nodes {
                if apart(from, to) {
                    self.cut(from, to, until);
                }
            }
        }
    }

    /// Returns the time until which a link is cut, if it is cut.
    #[must_use]
    pub fn cut_until(&self, now: u64, (from, to): (usize, usize)) -> Option<u64> {
        let link = &self.links[from * ENDS_MAX + to];
        link.is_cut(now).then_some(link.cut_until)
    }

    pub(super) fn flap(&mut self, from: usize, to: usize, until: u64, period_micros: u64) {
        self.cut(from, to, until);
        self.link(from, to).flapping_micros = period_micros.max(1);
    }

    pub(super) fn congest(&mut self, from: usize, to: usize, until: u64) {
        self.link(from, to).congested_until = until;
    }

    /// Cuts or restores a link, regardless of other faults.
    pub(super) fn sever(&mut self, from: usize, to: usize, severed: bool) {
        self.link(from, to).severed = severed;
    }

    /// Ends all faults of links.
    pub fn heal(&mut self) {
        for link in &mut self.links {
            link.cut_until = 0;
            link.flapping_micros = 0;
            link.congested_until = 0;
            link.last_arrival = 0;
        }
        self.healed = true;
    }

    /// Draws the arrival times of a message's copies, and reports the faults that it meets.
    pub fn arrivals(
        &mut self,
        dice: &mut Dice,
        faults: &LinkFaults,
        now: u64,
        (from, to): (usize, usize),
        mut meets: impl FnMut(Fault),
    ) -> Arrivals {
        let mut arrivals = Arrivals::default();
        let healed = self.healed;
        let link = self.link(from, to);
        if link.severed {
            return arrivals;
        }
        if healed {
            let earliest = link.last_arrival.max(link.congested_until);
            link.last_arrival = earliest.max(now + HEALTHY_DELAY_MICROS);
            arrivals.add(link.last_arrival);
            return arrivals;
        }
        if link.is_cut(now) {
            return arrivals;
        }
        if dice.chance(faults.loss) {
            meets(Fault::Loss);
            return arrivals;
        }
        let mut copies = 1;
        if dice.chance(faults.duplication) {
            meets(Fault::Duplication);
            copies = 2;
        }
        for _ in 0..copies {
            let mut delay = faults.delay_micros / 2 + dice.around(faults.delay_micros / 2 + 1);
            if dice.chance(faults.late) {
                meets(Fault::LateDelivery);
                delay += dice.between(0, faults.late_micros);
            }
            let mut arrival = (now + delay).max(link.congested_until);
            if faults.reordering && arrival < link.last_arrival {
                meets(Fault::Reordering);
            } else {
                arrival = arrival.max(link.last_arrival);
                link.last_arrival = arrival;
            }
            arrivals.add(arrival);
        }
        arrivals
    }
}
