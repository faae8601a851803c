//! Decides entries that the log already holds, so that a catch-up need not fetch them again.
//!
//! The stored `decided` may lag by a whole window. After a restart, fetching that window would
//! take one round trip for each message. But a leader only appends: if one of its entries is
//! decided, so are all its earlier ones. So one entry from a peer decides a *run*, the consecutive
//! entries of one origin.
//!
//! ```text
//! log                   asks from   answer   log afterwards
//! [a1] a2 a3 a4 b5 b6   4           a4 b5    [a1 a2 a3 a4 b5] b6
//! [a1] a2 a3 a4         4           c4       unchanged; asks from 2
//! ```
//!
//! A run ends where the origin changes, so the rule compares nothing but one leader's proposals.

use crate::acceptor::Acceptor;
use crate::types::{Entry, Slot};

impl Acceptor {
    /// Returns the first slot to request from a peer that has decided up to `decided`: the end of
    /// the first undecided run if that saves a message, and otherwise the first undecided slot.
    pub(crate) fn first_to_learn(&self, decided: Slot) -> Slot {
        let next = self.log.decided().next();
        if next <= self.contradicted {
            return next;
        }
        let last = self.end_of_run(decided);
        let part = self.log.message_part(next, last);
        match part.last() {
            Some(entry) if entry.slot < last => last,
            _ => next,
        }
    }

    /// Decides the first undecided run up to the `decided` entry, if the run contains that entry.
    pub(super) fn decide_held(&mut self, decided: &Entry) {
        let slot = decided.slot;
        if slot <= self.log.decided().next() || slot > self.end_of_run(slot) {
            return;
        }
        if self.log.origin(slot) == Some(decided.origin) {
            self.decide(slot);
        } else {
            self.contradicted = slot;
        }
    }

    /// Returns the last slot up to `limit` of the first undecided run, or the last decided slot if
    /// there is none.
    fn end_of_run(&self, limit: Slot) -> Slot {
        let decided = self.log.decided();
        let origin = self.log.origin(decided.next());
        let slots = (decided.next().0..=limit.min(self.log.end()).0).map(Slot);
        let run = slots.take_while(|slot| self.log.origin(*slot) == origin);
        run.last().unwrap_or(decided)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MESSAGE_ENTRIES_MAX;
    use crate::testing::{command, commands, recovered};

    /// Builds an acceptor with undecided entries of round 1 up to slot 3000, and of round 2 up to
    /// slot 6000.
    fn with_two_runs() -> Acceptor {
        let entries = [commands(1..=3000, 1), commands(3001..=6000, 2)].concat();
        Acceptor::new(recovered(entries, 2))
    }

    #[test]
    fn each_run_is_decided_by_its_last_entry() {
        let mut acceptor = with_two_runs();
        assert_eq!(acceptor.first_to_learn(Slot(9000)), Slot(3000));
        acceptor.learn(vec![command(3000, 1), command(3001, 2)]);
        assert_eq!(acceptor.first_to_learn(Slot(9000)), Slot(6000));
        acceptor.learn(commands(6000..=6001, 2));
        let all = [commands(1..=3000, 1), commands(3001..=6001, 2)].concat();
        assert_eq!(acceptor.take_decided(), all);
        assert_eq!(acceptor.first_to_learn(Slot(9000)), Slot(6002));
    }

    #[test]
    fn entries_after_the_peers_decided_slot_stay_undecided() {
        let mut acceptor = with_two_runs();
        assert_eq!(acceptor.first_to_learn(Slot(2000)), Slot(2000));
        acceptor.learn(vec![command(2000, 1)]);
        assert_eq!(acceptor.log().decided(), Slot(2000));
    }

    #[test]
    fn run_that_fits_one_message_is_fetched() {
        let (acceptor, fits) = (with_two_runs(), Slot(MESSAGE_ENTRIES_MAX as u64));
        assert_eq!(acceptor.first_to_learn(fits), Slot(1));
        assert_eq!(acceptor.first_to_learn(fits.next()), fits.next());
    }

    #[test]
    fn entry_of_a_later_run_decides_nothing() {
        let mut acceptor = with_two_runs();
        acceptor.learn(vec![command(4000, 2)]);
        assert_eq!(acceptor.log().decided(), Slot::NONE);
    }

    #[test]
    fn contradicted_run_is_fetched_from_its_start() {
        let mut acceptor = with_two_runs();
        acceptor.learn(vec![command(3000, 2)]);
        assert_eq!(acceptor.log().decided(), Slot::NONE);
        assert_eq!(acceptor.log().end(), Slot(6000));
        assert_eq!(acceptor.first_to_learn(Slot(9000)), Slot(1));
    }
}
