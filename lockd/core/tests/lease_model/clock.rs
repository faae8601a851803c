//! Clocks: how long a tick is on each of them.
//!
//! Events between two ticks take no time, so ticks need only be fine enough to decide whether a
//! timer ends before a deadline. There are two ways to let clocks differ.
//!
//! * By *rates*: one tick for all clocks, and in it every node's clock is as fast, and the client's
//!   as slow, as the protocol allows. A node's TTL and grace end exactly with a tick. So drift adds
//!   up for as long as there is any time; a slower node only expires later, a faster client only
//!   gives up earlier.
//!   Time daemons also slew all clocks by a tenth, the nodes' fast and the client's slow. The
//!   length of a tick comes from the production code that combines the two clocks.
//! * By *leads*: a long tick for all clocks at once, and short ones, of a hundredth of the TTL, for
//!   each by itself, whose numbers never differ by more than one. So no rate is the same for long.

use lockd_core::limits::EXPIRY_GRACE;
use lockd_protocol::Millis;
use lockd_protocol::elapsed::{Elapsed, Reading, Side};
use lockd_protocol::limits::CLOCK_RATE_BOUND_PER_MILLE;

/// The TTL of the one session in the lease model.
pub(crate) const TTL: Millis = Millis(10_000);

/// The number of short clock ticks that, together with one long tick, make up a TTL and its grace
/// period.
const SHORTS: u8 = 3;

const SHORT: u32 = TTL.0 as u32 * 1000 / 100;
const LIFE: u32 = TTL.0 as u32 * 1000 + EXPIRY_GRACE.as_micros() as u32;
const LONG: u32 = LIFE - SHORTS as u32 * SHORT;

/// The number of clocks in the model: the client's and those of three nodes.
const CLOCKS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// The model's clocks run at different constant rates. The TTL plus its grace period last
    /// `ticks` ticks.
    Rates { ticks: u8 },
    /// The model's clocks may each run ahead of the others by one short tick. With `each`, every
    /// node has its own clock; otherwise the nodes share one.
    Leads { each: bool },
}

/// One step by which time advances in the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tick {
    All,
    /// A short tick that advances only the clocks in a bit set: bit 0 is the client's, the others
    /// are the nodes'.
    Short {
        clocks: u8,
    },
}

/// Records how far the model's clocks have drifted apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Clocks {
    /// For each of the model's clocks, the number of short ticks by which it is ahead of the
    /// slowest clock.
    ahead: [u8; CLOCKS],
    /// The number of short ticks that each clock has made since the last long tick.
    shorts: [u8; CLOCKS],
}

impl Pace {
    /// Lists the clock ticks that the model checker may take next.
    pub(crate) fn offer(self, clocks: &Clocks, offer: &mut impl FnMut(Tick)) {
        offer(Tick::All);
        let groups: &[u8] = match self {
            Pace::Rates { .. } => &[],
            Pace::Leads { each: false } => &[0b0001, 0b1110],
            // The third node never leads, so its clock does not matter.
            Pace::Leads { each: true } => &[0b0001, 0b0010, 0b1100],
        };
        for group in groups {
            let first = group.trailing_zeros() as usize;
            if clocks.ahead[first] == 0 && clocks.shorts[first] < SHORTS {
                offer(Tick::Short { clocks: *group });
            }
        }
    }

    /// Returns the microseconds that pass on the model's clock number `clock` during `tick`.
    pub(crate) fn micros(self, tick: Tick, clock: usize) -> u32 {
        match (self, tick) {
            (Pace::Rates { ticks }, Tick::All) => {
                let fast = LIFE.div_ceil(ticks.into());
                let bound = CLOCK_RATE_BOUND_PER_MILLE;
                let slow = u64::from(fast) * (1000 - bound) / (1000 + bound);
                let (side, micros, slewed) = match clock {
                    0 => (Side::Holder, slow, slow * 9 / 10),
                    _ => (
                        Side::Leader,
                        fast.into(),
                        (u64::from(fast) * 11).div_ceil(10),
                    ),
                };
                slewed_tick(side, micros, slewed) as u32
            }
            (Pace::Leads { .. }, Tick::All) => LONG,
            (_, Tick::Short { clocks }) if clocks & 1 << clock != 0 => SHORT,
            (_, Tick::Short { .. }) => 0,
        }
    }
}

/// Returns the time that `side` (lock holder or leader) measures when `micros` pass on the unslewed
/// clock and `slewed` on the slewed one.
fn slewed_tick(side: Side, micros: u64, slewed: u64) -> u64 {
    let passes = |raw| {
        let mut elapsed = Elapsed::new(side, Reading { boot: 0, raw: 0 });
        elapsed.at(Reading { boot: slewed, raw })
    };
    // Find the raw clock's reading, allowing for the time daemon's permanent correction, which
    // takes one part per thousand of the permitted clock error.
    let about = match side {
        Side::Holder => micros * 1000 / 999,
        Side::Leader => micros * 1000 / 1001,
    };
    let raw = (about - 2..about + 3).find(|raw| passes(*raw) == micros);
    passes(raw.unwrap_or(micros))
}

impl Clocks {
    pub(crate) fn pass(&mut self, tick: Tick) {
        match tick {
            Tick::All => self.shorts = [0; CLOCKS],
            Tick::Short { clocks } => {
                for clock in (0..CLOCKS).filter(|clock| clocks & 1 << clock != 0) {
                    self.ahead[clock] += 1;
                    self.shorts[clock] += 1;
                }
                let least = self.ahead.into_iter().min().unwrap_or(0);
                self.ahead.iter_mut().for_each(|ahead| *ahead -= least);
            }
        }
    }
}
