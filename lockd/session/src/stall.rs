//! Decides what a client does with a connection whose node has fallen silent.
//!
//! The node may be dead, or only paused. So the client keeps using the connection while it searches
//! for a leader, and drops the search if the node answers first. A renewal then costs a paused
//! leader no handshake.

use std::time::Duration;

use super::detours::patience;
use super::time::Time;

/// A connection that is silent for this long is closed. A running node has closed it by then.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// For this long after a node has ended a silence, its next one is probably another pause.
const REMEMBERED: Duration = Duration::from_secs(15);

/// What a client must do about a silent connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallStep {
    /// Start to search for a leader, and keep the connection.
    Search,
    /// Close the connection.
    Close,
}

/// Tracks the silences of one connection.
#[derive(Debug, Default)]
pub struct Stall {
    /// When to close the connection, while it is silent.
    close_at: Option<Time>,
    /// The earliest start of the search, until that has started.
    search_at: Option<Time>,
    /// When the last silence ended.
    resumed: Option<Time>,
}

impl Stall {
    /// Records that the node has fallen silent. `lease_end` is when the client's first lease ends,
    /// or [`Time::MAX`].
    pub fn begin(&mut self, now: Time, lease_end: Time) {
        let pauses = self.resumed.is_some_and(|at| now.since(at) < REMEMBERED);
        self.close_at = Some(now.after(SILENT_MAX));
        self.search_at = Some(match pauses {
            true => now.after(patience(now, lease_end)),
            false => now,
        });
    }

    /// Records that the silent node has answered.
    pub fn end(&mut self, now: Time) {
        (self.close_at, self.search_at, self.resumed) = (None, None, Some(now));
    }

    /// Whether the node is silent.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.close_at.is_some()
    }

    /// Returns when to call [`Stall::step`]. `needed` returns when the client next needs the cell.
    /// An idle client does not search, so that not all clients of a lost leader search at once.
    #[must_use]
    pub fn due(&self, needed: impl FnOnce() -> Time) -> Time {
        let search = self.search_at.map_or(Time::MAX, |at| at.max(needed()));
        search.min(self.close_at.unwrap_or(Time::MAX))
    }

    /// Returns the step that is due now, if any.
    pub fn step(&mut self, now: Time, needed: impl FnOnce() -> Time) -> Option<StallStep> {
        if now >= self.close_at? {
            return Some(StallStep::Close);
        }
        let due = self.search_at.take_if(|at| now >= needed().max(*at));
        due.map(|_| StallStep::Search)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    #[test]
    fn the_search_starts_once_when_the_cell_is_needed() {
        let (mut stall, needed) = (Stall::default(), || at(3_000));
        stall.begin(at(500), Time::MAX);
        for (due, step) in [(3_000, StallStep::Search), (10_500, StallStep::Close)] {
            assert_eq!(stall.due(needed), at(due));
            assert_eq!(stall.step(at(due - 1), needed), None);
            assert_eq!(stall.step(at(due), needed), Some(step));
        }
    }

    #[test]
    fn only_a_node_that_has_just_paused_is_waited_for() {
        let mut stall = Stall::default();
        for (silent, search) in [(0, 0), (4_000, 4_750), (20_000, 20_000)] {
            stall.begin(at(silent), at(silent + 6_000));
            assert_eq!(stall.due(Time::default), at(search));
            stall.end(at(silent + 300));
            assert_eq!(stall.due(Time::default), Time::MAX);
        }
    }
}
