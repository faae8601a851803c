//! The limits that `at_most` puts on the grants of one session. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockd_protocol::{Sequence, Token};

use crate::core::Time;
use crate::lease::Grant;

#[derive(Default)]
pub(super) struct HoldLimits {
    /// The limits that the background task has yet to enforce.
    pending: BTreeSet<(Time, Sequence)>,
    /// The limits of all guards that the program still has, including the limits that have passed.
    by_token: BTreeSet<(Token, Time, Sequence)>,
    /// The time under which each grant is in the sets above. Its guard may have moved the limit
    /// since.
    recorded: BTreeMap<Sequence, Time>,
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

    /// Records the grant's current limit. An unchanged limit does not become pending again.
    pub(super) fn update(&mut self, grant: &Grant) {
        let limit = grant.limit();
        if self.recorded.get(&grant.acquire) == Some(&limit) {
            return;
        }
        self.remove(grant);
        if limit != Time::MAX {
            self.recorded.insert(grant.acquire, limit);
            self.pending.insert((limit, grant.acquire));
            self.by_token.extend(entries(grant, limit));
        }
    }

    /// Forgets the limit of a grant whose guard the program has released or dropped.
    pub(super) fn remove(&mut self, grant: &Grant) {
        if let Some(limit) = self.recorded.remove(&grant.acquire) {
            self.pending.remove(&(limit, grant.acquire));
            for entry in entries(grant, limit) {
                self.by_token.remove(&entry);
            }
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Time> {
        self.pending.first().map(|(limit, _)| *limit)
    }

    /// Returns a grant whose limit has passed, and returns each only once.
    pub(super) fn pop_overdue(
        &mut self,
        now: Time,
        grants: &BTreeMap<Sequence, Arc<Grant>>,
    ) -> Option<Arc<Grant>> {
        loop {
            self.next_timeout().filter(|limit| *limit <= now)?;
            let (_, acquire) = self.pending.pop_first()?;
            let Some(grant) = grants.get(&acquire) else {
                continue;
            };
            // The guard may have moved or cancelled the limit, and its command has yet to arrive.
            let is_overdue = grant.is_overdue(now);
            self.remove(grant);
            self.update(grant);
            if is_overdue {
                self.pending.remove(&(grant.limit(), acquire));
                return Some(Arc::clone(grant));
            }
        }
    }
}

fn entries(grant: &Grant, limit: Time) -> impl Iterator<Item = (Token, Time, Sequence)> {
    let locks = grant.locks.iter();
    locks.map(move |lock| (lock.token, limit, grant.acquire))
}
