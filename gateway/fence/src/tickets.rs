//! Parses tickets from their text form into a verified set. The fence decides later whether a
//! genuine ticket is still current.

use lockd_protocol::types::Mode;

use crate::limits::TICKETS_PER_SESSION_MAX;
use crate::refusal::{BadTicket, Refusal};
use crate::set::{TicketSet, VerifiedTicket};
use crate::verifiers::Verifiers;

/// Verifies signed tickets separated by spaces. No ticket at all is the empty set.
///
/// # Errors
/// [`Refusal::BadTicket`] for the first invalid ticket; [`Refusal::Stale`] as in
/// [`TicketSet::new`].
pub fn read(verifiers: &Verifiers, text: &str) -> Result<TicketSet, Refusal> {
    let verified = words(text, TICKETS_PER_SESSION_MAX)?
        .into_iter()
        .map(|text| {
            let ticket = verifiers.verify(text)?;
            match ticket.mode {
                // Each permit of a semaphore is fenced separately.
                Mode::Exclusive | Mode::Permit { .. } => Ok(VerifiedTicket {
                    lock: ticket.lock,
                    token: ticket.token,
                }),
                _ => Err(BadTicket::NotExclusive(ticket.lock)),
            }
        })
        .collect::<Result<Vec<_>, BadTicket>>()
        .map_err(Refusal::BadTicket)?;
    TicketSet::new(verified)
}

/// Splits `text` into tickets at whitespace.
///
/// # Errors
/// [`Refusal::BadTicket`] if there are more than `most`.
pub fn words(text: &str, most: usize) -> Result<Vec<&str>, Refusal> {
    let presented = text.split_ascii_whitespace().count();
    if presented > most {
        return Err(Refusal::BadTicket(BadTicket::TooMany { presented, most }));
    }
    Ok(text.split_ascii_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use lockd_protocol::ticket::{Signer, Verifier};
    use lockd_protocol::types::{CellId, LockName, SessionId, Token};

    use super::*;

    const CELL: CellId = CellId([3; 16]);

    fn signer() -> Signer {
        Signer::from_seed(CELL, &[1; 32]).unwrap()
    }

    fn verifiers() -> Verifiers {
        Verifier::new(CELL, [signer().public_key()]).unwrap().into()
    }

    fn ticket(lock: &str, token: u64) -> String {
        let lock = LockName::new(lock).unwrap();
        signer()
            .sign(&lock, Token(token), Mode::Exclusive, SessionId(1))
            .to_string()
    }

    #[test]
    fn tickets_are_read_in_any_order_with_any_spaces_between() {
        let verifiers = verifiers();
        let text = format!("  {}   {} ", ticket("b", 2), ticket("a", 1));
        let set = read(&verifiers, &text).unwrap();
        let locks: Vec<_> = set.tickets().iter().map(|t| t.lock.as_str()).collect();
        assert_eq!(locks, ["a", "b"]);
        assert!(read(&verifiers, "").unwrap().is_empty());
    }

    #[test]
    fn permits_allow_writes_but_shared_locks_do_not() {
        let verifiers = verifiers();
        let sign = |name: &str, mode| {
            let name = LockName::new(name).unwrap();
            signer()
                .sign(&name, Token(1), mode, SessionId(1))
                .to_string()
        };
        let set = read(&verifiers, &sign("workers#3", Mode::Permit { of: 4 })).unwrap();
        assert_eq!(set.tickets()[0].lock.as_str(), "workers#3");
        let refusal = read(&verifiers, &sign("a", Mode::Shared)).unwrap_err();
        assert_eq!(refusal.code(), "FN003");
    }

    #[test]
    fn one_bad_ticket_spoils_the_set() {
        let verifiers = verifiers();
        let refusal = read(&verifiers, &format!("{} lk1.x", ticket("a", 1))).unwrap_err();
        assert_eq!(refusal.code(), "FN003");
        let many = ticket("a", 1) + &" x".repeat(TICKETS_PER_SESSION_MAX);
        assert_eq!(read(&verifiers, &many).unwrap_err().code(), "FN003");
    }
}
