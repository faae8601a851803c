//! Random walks through the states of a cell, without time.
//!
//! The simulator spends most of its steps on a cell that works. A walk spends all of them on
//! elections, fetches and catch-up, and so finds faults of agreement much sooner. It checks no
//! liveness, and has no real store.

mod cell;
mod history;
mod node;
mod phase;
mod steering;
#[cfg(test)]
mod tests;

use paxos::limits::Bounds;
use paxos::planted::plant;
use paxos::sim::{Dice, Simulation, Story, Violation};
use paxos::{Membership, Planted};

use cell::Cell;
use phase::Habits;

const PLAIN_PHASES: usize = 30;
const STEERED_PHASES: usize = 40;

/// One in this many walks is steered. It takes about eight times as long as a plain one.
const STEERED_EVERY: u64 = 4;

/// The options of one walk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Walk {
    pub(crate) seed: u64,
    /// The number of founding members; the seed chooses 3 to 5 if this is `None`.
    pub(crate) nodes: Option<usize>,
    pub(crate) planted: Option<Planted>,
}

impl Simulation for Walk {
    /// The number of decided slots.
    type Report = u64;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn command(&self) -> String {
        let mut command = format!("cargo xtask seeds --walks --seed {}", self.seed);
        if let Some(nodes) = self.nodes {
            command += &format!(" --nodes {nodes}");
        }
        if let Some(bug) = self.planted {
            command += &format!(" --planted {bug:?}");
        }
        command
    }

    fn simulate(self, story: &Story) -> Result<u64, Violation> {
        let _planted = plant(self.planted);
        let mut dice = Dice::new(self.seed);
        let is_steered = self.seed.is_multiple_of(STEERED_EVERY);
        // Fewer nodes meet each other more often, and get further into their log.
        let nodes = if is_steered {
            5
        } else {
            dice.pick(&[3, 3, 4, 5])
        };
        let mut cell = new_cell(&mut dice, self.nodes.unwrap_or(nodes), story.clone());
        if is_steered {
            let habits = Habits::draw(&mut dice, &[0, 0, 3]);
            for _ in 0..STEERED_PHASES {
                steering::run_best_phase(&mut cell, &mut dice, &habits)?;
            }
        } else {
            let habits = Habits::draw(&mut dice, &[0, 2, 8]);
            for _ in 0..PLAIN_PHASES {
                phase::run(&mut cell, &mut dice, &habits)?;
            }
        }
        Ok(cell.history.decided().0)
    }
}

/// Builds a cell with small bounds, so that logs travel in many parts and are soon cut.
fn new_cell(dice: &mut Dice, nodes: usize, story: Story) -> Cell {
    let mut first = Membership::first((0..nodes).map(cell::id)).expect("a valid size");
    first.quorums = phase::flexible_quorums(dice, nodes).unwrap_or(first.quorums);
    let bounds = Bounds {
        message_entries_bytes: dice.pick(&[1, 1, 1, 120, 60_000]),
        tail_cache_entries: dice.pick(&[0, 2, 1000, 1000]),
        tail_slots: dice.pick(&[0, 0, 2]),
        log_slots: 2,
        ..Bounds::default()
    };
    Cell::new(first, bounds, story)
}
