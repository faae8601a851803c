//! Converts the fence's refusals to HTTP problem documents.

use lockd_fence::refusal::Refusal;
use lockd_origin::problem::{Kind, Problem};

pub fn of(refusal: &Refusal) -> Problem {
    let detail = refusal.to_string();
    match refusal {
        Refusal::Stale {
            lock,
            presented,
            needed,
        } => Problem::fence(Kind::Stale, detail)
            .tokens(lock, *presented, *needed)
            .hint(refusal.hint()),
        Refusal::UnreachedToken { .. } => Problem::fence(Kind::Stale, detail).hint(refusal.hint()),
        Refusal::NoTicket { .. } | Refusal::NoLogin(_) => Problem::fence(Kind::NoTicket, detail)
            .hint("Acquire the lock and present its ticket in the header Fencing-Token."),
        Refusal::BadTicket(_) => Problem::fence(Kind::BadTicket, detail).hint(refusal.hint()),
        Refusal::Unavailable(_) => Problem::fence(Kind::Unavailable, detail).hint(refusal.hint()),
        Refusal::Misplaced(_) => Problem::fence(Kind::Misplaced, detail)
            .hint("Send one header Fencing-Token, several tickets with spaces between them."),
    }
}
