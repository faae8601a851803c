//! Records the situations that a model check reached, so that a vacuous check is not trusted.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU32, Ordering};

/// A coverage goal: a situation that some explored run must reach. A model has at most 32.
pub trait Goal: Copy + Debug + PartialEq + 'static {
    /// All coverage goals of the model.
    const ALL: &'static [Self];

    /// Returns the goal's position in [`Goal::ALL`].
    fn index(self) -> u32;
}

/// The set of coverage goals that the threads of a model check have reached.
#[derive(Debug)]
pub struct Coverage<G>(AtomicU32, PhantomData<G>);

impl<G> Default for Coverage<G> {
    fn default() -> Coverage<G> {
        Coverage(AtomicU32::new(0), PhantomData)
    }
}

impl<G: Goal> Coverage<G> {
    pub fn reach(&self, goal: G) {
        // Read before writing, because a write takes the cache line away from the other threads.
        if !self.has(goal) {
            self.0.fetch_or(1 << goal.index(), Ordering::Relaxed);
        }
    }

    pub(super) fn unreached(&self) -> Vec<G> {
        let all = G::ALL.iter().copied();
        all.filter(|goal| !self.has(*goal)).collect()
    }

    fn has(&self, goal: G) -> bool {
        self.0.load(Ordering::Relaxed) & (1 << goal.index()) != 0
    }
}
