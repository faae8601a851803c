//! The set of tickets that a session has presented: one token per lock, sorted by lock name.

use super::refusal::{BadTicket, Refusal};
use crate::limits::TICKETS_PER_SESSION_MAX;
pub use crate::verified::VerifiedTicket;

/// The tickets of a session. A session carries all of them or none: it may write only while
/// every one of them is current.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TicketSet(Vec<VerifiedTicket>);

impl TicketSet {
    /// Makes a set of verified tickets.
    ///
    /// # Errors
    /// [`Refusal::BadTicket`] if there are too many. [`Refusal::Stale`] if one lock is presented
    /// with two tokens, because the grant of the lower one has ended.
    pub fn new(mut presented: Vec<VerifiedTicket>) -> Result<TicketSet, Refusal> {
        presented.sort_unstable();
        presented.dedup();
        if presented.len() > TICKETS_PER_SESSION_MAX {
            return Err(Refusal::BadTicket(BadTicket::TooMany {
                presented: presented.len(),
                most: TICKETS_PER_SESSION_MAX,
            }));
        }
        for (lower, higher) in presented.iter().zip(presented.iter().skip(1)) {
            if lower.lock == higher.lock {
                return Err(Refusal::Stale {
                    lock: lower.lock.clone(),
                    presented: lower.token,
                    needed: Some(higher.token),
                });
            }
        }
        Ok(TicketSet(presented))
    }

    /// Returns the union of two sets.
    ///
    /// # Errors
    /// The errors of [`TicketSet::new`].
    pub fn with(mut self, other: &TicketSet) -> Result<TicketSet, Refusal> {
        self.0.extend_from_slice(&other.0);
        TicketSet::new(self.0)
    }

    /// Returns the tickets, sorted by lock name.
    #[must_use]
    pub fn tickets(&self) -> &[VerifiedTicket] {
        &self.0
    }

    /// Whether the set contains no ticket.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use lockd_protocol::types::{LockName, Token};

    use super::*;

    fn presented(lock: &str, token: u64) -> VerifiedTicket {
        VerifiedTicket {
            lock: LockName::new(lock).unwrap(),
            token: Token(token),
        }
    }

    #[test]
    fn a_set_is_in_order_of_lock_and_holds_each_ticket_once() {
        let set = TicketSet::new(vec![
            presented("b", 2),
            presented("a", 9),
            presented("b", 2),
        ])
        .unwrap();
        assert_eq!(set.tickets(), [presented("a", 9), presented("b", 2)]);
    }

    #[test]
    fn the_lower_of_two_tokens_of_one_lock_is_stale() {
        let refusal = TicketSet::new(vec![presented("a", 9), presented("a", 4)]).unwrap_err();
        assert!(matches!(
            refusal,
            Refusal::Stale {
                presented: Token(4),
                needed: Some(Token(9)),
                ..
            }
        ));
    }

    #[test]
    fn more_tickets_than_a_session_may_carry_are_refused() {
        let many = (0..=TICKETS_PER_SESSION_MAX)
            .map(|i| presented(&format!("l{i}"), 1))
            .collect();
        assert!(matches!(TicketSet::new(many), Err(Refusal::BadTicket(_))));
    }
}
