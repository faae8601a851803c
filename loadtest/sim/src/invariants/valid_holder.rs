//! Invariant 16: no valid holder is refused. A client that holds its locks when a refusal arrives
//! has held them all the time, because no token is granted twice.

use super::{Verdict, must};
use crate::ledger::Ledger;
use lockd_fence::set::VerifiedTicket;

pub(crate) const NAME: &str = "16 no valid holder is refused";

#[derive(Debug, Default)]
pub(crate) struct NoValidHolderRefused {
    pub(crate) checked: u64,
}

impl NoValidHolderRefused {
    /// Checks that a writer admitted under the tickets `presented`, and then refused as stale or as
    /// having no ticket, is not a valid holder.
    pub(crate) fn on_refused(
        &mut self,
        presented: &[VerifiedTicket],
        books: &Ledger,
        why: &str,
    ) -> Verdict {
        self.checked += 1;
        let holds = |presented: &VerifiedTicket| books.holds(&presented.lock, presented.token);
        let valid = !presented.is_empty() && presented.iter().all(holds);
        must(!valid, NAME, || format!("{presented:?} was refused: {why}"))
    }
}
