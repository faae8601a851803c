//! `etcd:<key>:<revision>`: the unsigned ticket of a lock in etcd. It proves nothing until etcd
//! confirms the key.

use lockd_fence::refusal::{BadTicket, Refusal};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::Token;

use crate::lock_service::ticket;

/// The prefix of a ticket for a lock in etcd.
const PREFIX: &str = "etcd:";

/// A parsed ticket that etcd has not confirmed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ticket {
    /// The etcd key that the ticket names, which lies under the lock's name.
    pub(super) key: String,
    /// The lock and token that the ticket claims. The token is its etcd key's creation revision.
    pub(super) presented: VerifiedTicket,
}

impl Ticket {
    pub(super) fn parse(text: &str) -> Result<Ticket, BadTicket> {
        let (key, presented) = ticket::parse(text, PREFIX, Some).ok_or(BadTicket::NotOfEtcd)?;
        let key = key.to_owned();
        Ok(Ticket { key, presented })
    }

    /// Builds the refusal for a ticket whose key is not the first of its lock. `created` is the
    /// key's creation revision, if the key exists.
    pub(super) fn refusal(self, created: Option<u64>) -> Refusal {
        let VerifiedTicket { lock, token } = self.presented;
        match created {
            Some(created) if created == token.0 => Refusal::BadTicket(BadTicket::NotYetHeld(lock)),
            Some(created) if created < token.0 => Refusal::BadTicket(BadTicket::OtherRevision {
                presented: token,
                created: Token(created),
            }),
            // The key's lease has expired, or its session released the lock and may have acquired
            // it again.
            _ => Refusal::Stale {
                lock,
                presented: token,
                needed: None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use lockd_protocol::limits::TICKET_TEXT_BYTES_MAX;

    use super::*;

    #[test]
    fn a_ticket_parses_into_key_lock_and_revision() {
        for (text, lock, token) in [
            ("etcd:orders/42/694d8f3a1c2b0e05:17", "orders/42", 17),
            (
                "etcd:/locks/a:b/1f:9223372036854775807",
                "/locks/a:b",
                i64::MAX as u64,
            ),
            ("etcd:jobs//1f:1", "jobs/", 1),
        ] {
            let ticket = Ticket::parse(text).unwrap();
            assert_eq!(ticket.presented.lock.as_str(), lock);
            assert_eq!(ticket.presented.token, Token(token));
            assert_eq!(format!("etcd:{}:{token}", ticket.key), text);
        }
        let long = format!("etcd:{}/1f:1", "x".repeat(257));
        let longer = format!("etcd:a/{}:1", "f".repeat(TICKET_TEXT_BYTES_MAX));
        for text in [
            "",
            "lk1.x",
            "etcd:",
            "etcd:a:1",
            "etcd:a/1f",
            "etcd:a/1f:",
            "etcd:a/1f:0",
            "etcd:a/1f:-1",
            "etcd:a/1f:x",
            "etcd:a/1f:9223372036854775808",
            "etcd:/1f:1",
            &long,
            &longer,
        ] {
            assert_eq!(Ticket::parse(text), Err(BadTicket::NotOfEtcd), "{text}");
        }
    }

    #[test]
    fn the_refusal_depends_on_the_creation_revision() {
        let ticket = || Ticket::parse("etcd:orders/42/1f:17").unwrap();
        for (created, code, words) in [
            (None, "FN001", "does not grant any more"),
            (Some(18), "FN001", "does not grant any more"),
            (Some(17), "FN003", "not held yet"),
            (Some(16), "FN003", "revision 16"),
        ] {
            let refusal = ticket().refusal(created);
            assert_eq!(refusal.code(), code);
            assert!(refusal.to_string().contains(words), "{refusal}");
        }
    }
}
