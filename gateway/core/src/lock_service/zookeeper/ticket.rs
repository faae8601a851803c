//! `zookeeper:<path>:<czxid>`: the unsigned ticket of a lock in ZooKeeper. It proves nothing until
//! ZooKeeper confirms the node.

use lockd_fence::refusal::{BadTicket, Refusal};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::Token;

use super::message::Children;
use super::queue;
use crate::lock_service::ticket;

/// The prefix of a ticket for a lock in ZooKeeper.
const PREFIX: &str = "zookeeper:";

/// A parsed ticket that ZooKeeper has not confirmed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ticket<'a> {
    /// The path of the holder's znode under the lock's znode, as the holder's client sees it.
    pub(super) path: &'a str,
    /// The last segment of the path of the holder's znode.
    name: &'a str,
    /// The lock and token that the ticket claims. The token is its znode's `czxid`.
    pub(super) presented: VerifiedTicket,
}

impl Ticket<'_> {
    pub(super) fn parse(text: &str) -> Result<Ticket<'_>, BadTicket> {
        let parsed = ticket::parse(text, PREFIX, |parent| parent.strip_prefix('/'));
        let (path, presented) = parsed.ok_or(BadTicket::NotOfZookeeper)?;
        match path.rsplit_once('/') {
            Some((_, name)) if queue::is_exclusive(name) && is_valid(path) => Ok(Ticket {
                path,
                name,
                presented,
            }),
            _ => Err(BadTicket::NotOfZookeeper),
        }
    }

    /// Verifies the ticket against the lock's queue, and against the node's `czxid` if the node
    /// exists.
    pub(super) fn judge(
        self,
        queue: &Children,
        created: Option<Token>,
    ) -> Result<VerifiedTicket, Refusal> {
        let VerifiedTicket { lock, token } = self.presented;
        match created {
            // The node's session has ended, or its client has released the lock.
            None => Err(Refusal::Stale {
                lock,
                presented: token,
                needed: None,
            }),
            // A wrong `czxid` makes the ticket invalid rather than stale: a znode's name is never
            // reused, because Curator and kazoo put a random part in it.
            Some(created) if created != token => Err(Refusal::BadTicket(BadTicket::OtherCzxid {
                presented: token,
                created,
            })),
            Some(created) if queue.are_led_by(self.name, created) => {
                Ok(VerifiedTicket { lock, token })
            }
            Some(_) => Err(Refusal::BadTicket(BadTicket::NodeWaits(lock))),
        }
    }
}

/// Whether a node can have this absolute path. ZooKeeper reports any other path as a missing node,
/// which would make a valid holder look stale.
fn is_valid(path: &str) -> bool {
    let is_illegal =
        |c: char| c.is_control() || matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    let mut names = path.split('/').skip(1);
    !path.contains(is_illegal) && names.all(|name| !matches!(name, "" | "." | ".."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_parses_into_path_lock_and_czxid() {
        for (text, lock, token) in [
            (
                "zookeeper:/orders/42/_c_6a-lock-0000000012:17",
                "orders/42",
                17,
            ),
            (
                "zookeeper:/a:b/f__lock__0000000000:9223372036854775807",
                "a:b",
                i64::MAX as u64,
            ),
        ] {
            let ticket = Ticket::parse(text).unwrap();
            assert_eq!(ticket.presented.lock.as_str(), lock);
            assert_eq!(ticket.presented.token, Token(token));
            assert_eq!(format!("zookeeper:{}:{token}", ticket.path), text);
        }
        let long = format!("zookeeper:/{}/lock-0000000012:1", "x".repeat(257));
        for text in [
            "",
            "lk1.x",
            "etcd:orders/42/1f:17",
            "zookeeper:orders/42/lock-0000000012:17",
            "zookeeper:/lock-0000000012:17",
            "zookeeper:/orders/42/lock-0000000012",
            "zookeeper:/orders/42/lock-0000000012:0",
            "zookeeper:/orders/42/lock-0000000012:0x11",
            "zookeeper:/orders/42/lock-0000000012:9223372036854775808",
            "zookeeper:/orders/42/_c_6a-__READ__0000000012:17",
            "zookeeper:/orders/42:17",
            &long,
        ] {
            assert_eq!(
                Ticket::parse(text),
                Err(BadTicket::NotOfZookeeper),
                "{text}"
            );
        }
    }

    #[test]
    fn only_the_first_node_with_its_czxid_is_accepted() {
        let queue = Children {
            names: vec!["a-lock-0000000001".into(), "b-lock-0000000002".into()],
            changed: Token(18),
        };
        let judge = |ticket: &str, created: Option<u64>| {
            let ticket = format!("zookeeper:/orders/42/{ticket}");
            Ticket::parse(&ticket)
                .unwrap()
                .judge(&queue, created.map(Token))
        };
        assert!(judge("a-lock-0000000001:17", Some(17)).is_ok());
        for (ticket, created, code, words) in [
            (
                "a-lock-0000000001:17",
                None,
                "FN001",
                "does not grant any more",
            ),
            (
                "a-lock-0000000001:16",
                Some(17),
                "FN003",
                "czxid of the node is 17",
            ),
            ("b-lock-0000000002:18", Some(18), "FN003", "not held yet"),
        ] {
            let refusal = judge(ticket, created).unwrap_err();
            assert_eq!(refusal.code(), code);
            assert!(refusal.to_string().contains(words), "{refusal}");
        }
    }
}
