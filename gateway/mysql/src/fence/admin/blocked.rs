//! Remembers the tickets whose admission a writer blocks. Safety does not depend on this.
//!
//! `fence.admit` also answers "busy" if it cannot lock a mark, as during a backup or another
//! admission's slow commit. A login outwaits that. But an admission that waits for a writer has the
//! mark locked too, so the other admissions of its tickets have to learn the cause here.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use lockd_fence::set::TicketSet;
use mysql_async::Row;
use tokio::time::Instant;

use crate::limits::{MYSQL_BLOCKED_MAX, MYSQL_BLOCKED_TIME};
use crate::wire::connection::field;

/// The blocked ticket sets with the time of their last attempt, oldest first.
#[derive(Default)]
pub(super) struct Blocked(Mutex<VecDeque<(TicketSet, Instant, Blocker)>>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocker {
    /// A transaction or a table lock, which the fence may be unable to end.
    Writer,
    /// A connection that is bound by a lower token. The fence kills it unless it is released.
    Holder,
}

impl Blocked {
    /// Records an answer of `fence.admit`.
    pub(super) fn note(&self, set: &TicketSet, answer: &Row) {
        let is_busy = field::<String>(answer, 0).is_ok_and(|it| it == "busy");
        // The needed token is null until the procedure has locked a mark.
        if is_busy && field::<i64>(answer, 3).is_err() {
            return;
        }
        let mut list = self.list();
        list.retain(|it| it.0 != *set);
        if is_busy {
            let awaits_release = field(answer, 5).unwrap_or(false);
            let blocker = if awaits_release {
                Blocker::Holder
            } else {
                Blocker::Writer
            };
            if list.len() >= MYSQL_BLOCKED_MAX {
                list.pop_front();
            }
            list.push_back((set.clone(), Instant::now(), blocker));
        }
    }

    pub(super) fn by(&self, set: &TicketSet) -> Option<Blocker> {
        self.list().iter().find(|it| it.0 == *set).map(|it| it.2)
    }

    fn list(&self) -> MutexGuard<'_, VecDeque<(TicketSet, Instant, Blocker)>> {
        let mut list = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        list.retain(|it| it.1.elapsed() < MYSQL_BLOCKED_TIME);
        list
    }
}
