//! The leader's budget of deadlock searches for each identity.
//!
//! A search can take milliseconds on every node, and no node may skip one that is in the log. So
//! the leader answers `Busy` before it proposes the request. That answer stays out of the log,
//! which would repeat it to each retry. The connection is not paused, because it also carries
//! renewals.
//!
//! A request that may need a search reserves the cost of a long one until it is applied. From then
//! on the identity owes the steps that were really taken. Other requests are never refused here.

use std::collections::BTreeMap;
use std::time::Duration;

use lockd_protocol::client::Operation;
use lockd_protocol::{Sequence, SessionId};
use paxos::Time;

use super::Core;
use crate::limits::{
    DEADLOCK_LONG_WALK_STEPS, DEADLOCK_SHORT_WALK_STEPS, SEARCH_BURST_STEPS, SEARCH_MEMORY,
    SEARCH_STEPS_PER_SECOND, SEARCH_WARNING_INTERVAL,
};
use crate::state::State;

/// The budgets of the identities that have recently needed one.
#[derive(Clone, Debug, Default)]
pub(super) struct Searches(BTreeMap<String, Budget>);

#[derive(Clone, Debug)]
struct Budget {
    /// The steps that time has not yet paid off.
    debt: u64,
    /// The identity's [`State::search_steps_of`] at the time `updated`.
    counted: u64,
    updated: Time,
    /// The undecided requests, each with the time of its admission.
    reserved: BTreeMap<(SessionId, Sequence), Time>,
    warned: Option<Time>,
}

impl Core {
    /// Returns whether the identity's budget of searches allows a valid request to be proposed.
    pub(super) fn admit_search(
        &mut self,
        now: Time,
        session: SessionId,
        sequence: Sequence,
        operation: &Operation,
    ) -> bool {
        let (Operation::Acquire(acquire), Some(leading)) = (operation, &mut self.leading) else {
            return true;
        };
        let state = &self.state;
        let may_search = |limit| state.may_search(session, acquire, limit);
        if !may_search(DEADLOCK_SHORT_WALK_STEPS) || !state.is_new(session, sequence) {
            return true;
        }
        let identity = state.identity_of(session).unwrap_or_default();
        let budget = leading.searches.budget(now, state, identity);
        let reserved = budget.reserved.len() as u64 * state.long_search_steps();
        if budget.debt + reserved < SEARCH_BURST_STEPS {
            // The long walk comes last, so that a flood of refused retries stays cheap.
            if may_search(DEADLOCK_LONG_WALK_STEPS) {
                budget.reserved.insert((session, sequence), now);
            }
            return true;
        }
        if budget
            .warned
            .is_none_or(|at| !is_within(SEARCH_WARNING_INTERVAL, at, now))
        {
            budget.warned = Some(now);
            tracing::warn!(
                identity,
                %session,
                lock = acquire.wants.each().first().map(|want| want.lock.as_str()),
                "this identity's waits need too many deadlock searches, so some are delayed. Look \
                 for a stuck holder of the lock with `lockd who`"
            );
        }
        false
    }
}

impl Searches {
    /// Returns an identity's budget as of `now`.
    fn budget(&mut self, now: Time, state: &State, identity: &str) -> &mut Budget {
        if !self.0.contains_key(identity) {
            self.0
                .retain(|_, it| is_within(SEARCH_WARNING_INTERVAL, it.updated, now));
        }
        let counted = state.search_steps_of(identity);
        let budget = self.0.entry(identity.to_owned()).or_insert(Budget {
            debt: 0,
            counted,
            updated: now,
            reserved: BTreeMap::new(),
            warned: None,
        });
        budget.update(now, state, counted);
        budget
    }
}

impl Budget {
    fn update(&mut self, now: Time, state: &State, counted: u64) {
        // The state's count ends with an identity's last session. So an ended session forfeits its
        // reservations, or a program in a crash loop would never pay.
        self.debt += counted.checked_sub(self.counted).unwrap_or(counted);
        self.reserved.retain(|&(session, sequence), admitted| {
            if state.identity_of(session).is_none() {
                self.debt += state.long_search_steps();
            }
            state.is_new(session, sequence) && is_within(SEARCH_MEMORY, *admitted, now)
        });
        let paid = steps_by(now).saturating_sub(steps_by(self.updated));
        let most = SEARCH_MEMORY.as_secs() * SEARCH_STEPS_PER_SECOND;
        self.debt = self.debt.saturating_sub(paid).min(most);
        (self.counted, self.updated) = (counted, now);
    }
}

/// Converts a time, and not an interval, so that frequent updates lose nothing to rounding.
fn steps_by(time: Time) -> u64 {
    time.0 / (1_000_000 / SEARCH_STEPS_PER_SECOND)
}

fn is_within(span: Duration, since: Time, now: Time) -> bool {
    Duration::from_micros(now.micros_since(since)) < span
}
