//! Decides which holders the lock service is asked about, and whose work is ended. No I/O.
//!
//! A lock service also denies the grants of another cell that shares the fence. So a grant counts
//! as lost only if the same service has confirmed it before. That question cannot wait until a
//! transaction is old, because the lease of a frozen holder ends sooner.

use std::collections::BTreeMap;

use lockd_fence::set::VerifiedTicket;
use tokio::time::Instant;

use super::Holder;
use crate::limits::{HOLDERS_LISTED_MAX, HOLDERS_MEMORY_TIME, LASTING_WORK_TIME, LOST_WORK_TIME};

#[derive(Default)]
pub(super) struct Ledger(BTreeMap<VerifiedTicket, Entry>);

struct Entry {
    state: State,
    listed_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unasked,
    /// The first answer has denied the grant: it is another cell's, or had already ended.
    NeverSeenValid,
    Valid,
    /// The grant had ended by this time.
    Lost(Instant),
}

impl Ledger {
    /// Takes a list of holders, and returns those that the lock service must be asked about. A
    /// short transaction costs no question, and an idle login costs one.
    pub(super) fn listed(&mut self, now: Instant, holders: &[Holder]) -> Vec<Holder> {
        let mut questions = Vec::new();
        for holder in holders {
            let is_working = holder.open_for >= LASTING_WORK_TIME;
            let known = self.0.get(&holder.grant).map(|it| it.state);
            let is_asked = match known {
                Some(State::Unasked) => true,
                Some(State::NeverSeenValid) => false,
                None | Some(State::Valid) => is_working,
                Some(State::Lost(since)) => is_due(now, since, holder),
            };
            questions.extend(is_asked.then(|| holder.clone()));
            let entry = Entry {
                state: known.unwrap_or(State::Unasked),
                listed_at: now,
            };
            self.0.insert(holder.grant.clone(), entry);
        }
        // A pool's holder is not listed between its transactions, so its grant is kept for a while.
        let has_room = self.0.len() <= 2 * HOLDERS_LISTED_MAX;
        self.0.retain(|_, it| {
            let is_recent = now - it.listed_at < HOLDERS_MEMORY_TIME;
            it.listed_at == now || has_room && is_recent && it.state != State::Unasked
        });
        questions
    }

    /// Takes the lock service's answer, and returns whether the holder's long work must be ended.
    pub(super) fn answered(&mut self, now: Instant, holder: &Holder, is_granted: bool) -> bool {
        let Some(entry) = self.0.get_mut(&holder.grant) else {
            return false;
        };
        entry.state = match entry.state {
            _ if is_granted => State::Valid,
            State::Unasked | State::NeverSeenValid => State::NeverSeenValid,
            State::Valid => State::Lost(now),
            lost @ State::Lost(_) => lost,
        };
        matches!(entry.state, State::Lost(since) if is_due(now, since, holder))
    }
}

fn is_due(now: Instant, lost_since: Instant, holder: &Holder) -> bool {
    now - lost_since >= LOST_WORK_TIME && holder.open_for >= LOST_WORK_TIME
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lockd_protocol::types::{LockName, Token};

    use super::*;

    fn holder(token: u64, open_for: u64) -> Holder {
        let (lock, token) = (LockName::new("job").unwrap(), Token(token));
        Holder {
            grant: VerifiedTicket { lock, token },
            open_for: Duration::from_secs(open_for),
        }
    }

    /// Looks every two seconds for two minutes. `age` gives the age of the holder's work at each
    /// second, unless the holder is not listed. Returns the number of questions, and the second at
    /// which the work is ended.
    fn run(age: fn(u64) -> Option<u64>, answer: fn(u64) -> Option<bool>) -> (usize, Option<u64>) {
        let (mut ledger, start, mut questions) = (Ledger::default(), Instant::now(), 0);
        for second in (0..120).step_by(2) {
            let now = start + Duration::from_secs(second);
            let listed = Vec::from_iter(age(second).map(|age| holder(1, age)));
            for asked in ledger.listed(now, &listed) {
                questions += 1;
                if answer(second).is_some_and(|it| ledger.answered(now, &asked, it)) {
                    return (questions, Some(second));
                }
            }
        }
        (questions, None)
    }

    #[test]
    fn work_ends_once_both_it_and_the_loss_are_old() {
        let lost_at_five = |second| Some(second < 5);
        assert_eq!(run(Some, lost_at_five).1, Some(22));
        assert_eq!(
            run(|it| Some(it.saturating_sub(60)), lost_at_five).1,
            Some(78)
        );
        let with_gap = |second| match second {
            ..4 => Some(second),
            4..60 => None,
            _ => Some(second - 60),
        };
        assert_eq!(run(with_gap, lost_at_five).1, Some(78));
    }

    #[test]
    fn valid_holders_and_short_transactions_are_left_alone() {
        assert_eq!(run(Some, |_| Some(true)).1, None);
        assert_eq!(run(|it| Some(it % 14), |it| Some(it < 5)).1, None);
    }

    #[test]
    fn a_grant_that_was_never_seen_valid_costs_one_question() {
        assert_eq!(run(Some, |_| Some(false)), (1, None));
    }

    #[test]
    fn an_idle_login_costs_one_question() {
        assert_eq!(run(|_| Some(0), |it| Some(it < 5)), (1, None));
    }

    #[test]
    fn nothing_ends_while_the_lock_service_is_silent() {
        assert_eq!(run(Some, |it| (it < 5).then_some(true)).1, None);
        assert_eq!(run(Some, |it| (it < 9).then_some(it < 5)).1, None);
        assert_eq!(run(Some, |it| (it > 9).then_some(false)).1, None);
    }

    #[test]
    fn brief_holders_cost_no_question_and_memory_is_bounded() {
        let (mut ledger, start) = (Ledger::default(), Instant::now());
        let count = HOLDERS_LISTED_MAX as u64;
        for round in 0..6 {
            let (now, age) = (start + Duration::from_secs(round), round.min(1));
            let tokens = round * count..(round + 1) * count;
            let asked = ledger.listed(now, &Vec::from_iter(tokens.map(|it| holder(it, age))));
            assert_eq!(asked.len() as u64, age * count);
            asked
                .iter()
                .for_each(|it| _ = ledger.answered(now, it, true));
            assert!(ledger.0.len() <= 2 * HOLDERS_LISTED_MAX);
        }
    }
}
