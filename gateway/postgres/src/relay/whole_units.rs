//! In transaction mode, keeps half a unit from the pooler while an earlier unit is unanswered.
//!
//! PgBouncer 1.18 gives a backend to another client at a ReadyForQuery outside a transaction,
//! unless it has already seen a further Sync or Query. That client would inherit the first half of
//! the next unit, such as its `BEGIN`, and lose its own writes.
//!
//! The relay handles the unit's messages as usual, and withholds only their bytes. So this covers
//! every reason to wait in the middle of a unit, and a unit that needs no wait is not delayed.

use super::Relay;
use super::expected::{Mark, Mode, Unit};

impl Relay {
    /// Starts to withhold the client's bytes if its next message begins a unit while an earlier
    /// unit is unanswered.
    pub(super) fn withhold_unit(&mut self) {
        let begins_unit = self.expected.unit() == Unit::Empty;
        if self.options.shares_backend && begins_unit && self.expected.has(Mark::Ready) {
            self.up.withhold();
        }
    }

    /// Releases the withheld bytes once their unit is complete, or the earlier units are answered.
    pub(super) fn release_unit(&mut self) {
        // During a `COPY`, the earlier unit cannot end without further input.
        if self.expected.unit() == Unit::Empty
            || !self.expected.has(Mark::Ready)
            || self.expected.mode() == Mode::Copying
        {
            self.up.release();
        }
    }
}
