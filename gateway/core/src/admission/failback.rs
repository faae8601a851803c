//! Checks tickets with the lock service if another server may have been the primary meanwhile.
//!
//! A fence begins a new era when its server restarts, or finds that another server has written to
//! it. Neither happens if a switchover is rolled back: the old primary was only read-only, and may
//! have received nothing from its successor. Its marks then lack the holders that the successor
//! admitted. The server cannot know that, so the gateway applies a horizon of its own: after it has
//! seen both changes, and in each [term](lockd_fence::continuity). That horizon also applies to
//! sessions that are already open.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::Token;

use crate::limits::FAILBACK_TICKETS_MAX;
use crate::lock_service::{Cell, CellError};

/// The gateway's own horizon after a possible return to a former primary. The gateway starts with a
/// new one in each term, and whenever it moves to another server.
#[derive(Default)]
pub(super) struct Failback {
    /// A token drawn from the lock service after the gateway returned to a former primary. The
    /// interim primary never saw a higher token.
    horizon: tokio::sync::OnceCell<Token>,
    /// The tickets admitted since the gateway returned to a former primary. That server's marks
    /// cover these tickets again, so the lock service need not be asked.
    admitted: Mutex<BTreeSet<VerifiedTicket>>,
}

impl Failback {
    /// Refuses a ticket that predates the gateway's return to a former primary, unless the lock
    /// service still grants it.
    pub(super) async fn check(
        &self,
        cell: &dyn Cell,
        tickets: &[VerifiedTicket],
    ) -> Result<(), Refusal> {
        let unavailable = |error: CellError| Refusal::Unavailable(error.to_string());
        let horizon = self.horizon.get_or_try_init(|| cell.draw()).await;
        let horizon = *horizon.map_err(unavailable)?;
        for presented in tickets {
            if presented.token > horizon || self.admitted().contains(presented) {
                continue;
            }
            let is_granted = cell.grants(&presented.lock, presented.token).await;
            if !is_granted.map_err(unavailable)? {
                return Err(Refusal::Stale {
                    lock: presented.lock.clone(),
                    presented: presented.token,
                    needed: None,
                });
            }
        }
        Ok(())
    }

    /// Remembers admitted tickets, so that a long-lived holder can present them again without a
    /// query to the lock service.
    pub(super) fn note_admitted(&self, set: &TicketSet) {
        let is_old = |presented: &&VerifiedTicket| {
            self.horizon.get().is_some_and(|it| presented.token <= *it)
        };
        for presented in set.tickets().iter().filter(is_old) {
            let mut admitted = self.admitted();
            if admitted.len() < FAILBACK_TICKETS_MAX {
                admitted.insert(presented.clone());
            }
        }
    }

    fn admitted(&self) -> MutexGuard<'_, BTreeSet<VerifiedTicket>> {
        self.admitted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use lockd_protocol::types::LockName;

    use super::*;
    use crate::lock_service::StaticCell;

    #[tokio::test]
    async fn only_unconfirmed_tickets_below_the_horizon_need_a_grant() {
        let lock = LockName::new("orders/1").unwrap();
        let set = |token| {
            let (lock, token) = (lock.clone(), Token(token));
            TicketSet::new(vec![VerifiedTicket { lock, token }]).unwrap()
        };
        let mut cell = StaticCell {
            granted: [(lock.clone(), Token(8))].into(),
            newest: Token(20),
        };
        let failback = Failback::default();
        assert!(failback.check(&cell, set(5).tickets()).await.is_err());
        assert_eq!(failback.check(&cell, set(8).tickets()).await, Ok(()));
        (cell.granted, cell.newest) = (Default::default(), Token(30));
        assert_eq!(failback.check(&cell, set(21).tickets()).await, Ok(()));
        assert!(failback.check(&cell, set(8).tickets()).await.is_err());
        failback.note_admitted(&set(8));
        assert_eq!(failback.check(&cell, set(8).tickets()).await, Ok(()));
    }
}
