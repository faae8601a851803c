//! The limits that `at_most` puts on the grants of one session. No I/O.

use std::collections::BTreeSet;

use lockd_protocol::{Sequence, Token};

use crate::core::Time;
use crate::lease::Grant;

#[derive(Default)]
pub(super) struct HoldLimits {
    /// The limits that the background task has yet to enforce.
    pending: BTreeSet<(Time, Sequence)>,
    /// The limits of all guards that the program still has, including the limits that have passed.
    by_token: BTreeSet<(Token, Time, Sequence)>,
}

impl HoldLimits {
    /// Returns the earliest limit of the guards with this token, or [`Time::MAX`].
    ///
    /// A reentry inherits that limit. The cell counts a reentry as an acquisition of its own, so a
    /// hung reentry would otherwise keep the lock after the outer acquisition has been released.
    pub(super) fn earliest_of(&self, token: Token) -> Time {
        let first = (token, Time::default(), Sequence(0));
        let next = self.by_token.range(first..).next();
        next.filter(|(other, ..)| *other == token)
            .map_or(Time::MAX, |(_, limit, _)| *limit)
    }

    pub(super) fn add(&mut self, grant: &Grant) {
        if grant.limit != Time::MAX {
            self.pending.insert((grant.limit, grant.acquire));
            self.by_token.extend(entries(grant));
        }
    }

    /// Forgets the limit of a grant whose guard the program has released or dropped.
    pub(super) fn remove(&mut self, grant: &Grant) {
        self.pending.remove(&(grant.limit, grant.acquire));
        for entry in entries(grant) {
            self.by_token.remove(&entry);
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Time> {
        self.pending.first().map(|(limit, _)| *limit)
    }

    /// Returns an acquisition whose limit has passed, and returns each only once.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<Sequence> {
        self.next_timeout().filter(|limit| *limit <= now)?;
        self.pending.pop_first().map(|(_, acquire)| acquire)
    }
}

fn entries(grant: &Grant) -> impl Iterator<Item = (Token, Time, Sequence)> {
    let locks = grant.locks.iter();
    locks.map(|lock| (lock.token, grant.limit, grant.acquire))
}
