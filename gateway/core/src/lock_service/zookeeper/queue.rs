//! Orders the znodes that hold or wait for a ZooKeeper lock. Each has a sequence number from its
//! parent's counter at the end of its name.

use lockd_protocol::types::Token;

use super::message::Children;

/// The minimum number of digits in the sequence number at the end of a znode's name.
const NUMBER_DIGITS: usize = 10;

/// The text before the sequence number in the name of an exclusive lock's znode. The first is used
/// by Curator's `InterProcessMutex` and the recipe in ZooKeeper's manual, the second by kazoo's
/// `Lock`.
const EXCLUSIVE: [&str; 2] = ["lock-", "__lock__"];

/// The text before the sequence number in the znode names of read/write locks, as kazoo, Curator
/// and ZooKeeper's manual write it.
const READ_WRITE: [&str; 5] = ["__rlock__", "__READ__", "__WRIT__", "read-", "write-"];

/// The minimum length of the random ID that a client puts directly before the lock type, such as
/// `lock-`, in a znode's name.
const ID_DIGITS: usize = 16;

/// Splits a name into its prefix and its sequence number.
fn numbered(name: &str) -> Option<(&str, u64)> {
    let kind = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = name.get(kind.len()..)?;
    let number = digits.parse().ok()?;
    (digits.len() >= NUMBER_DIGITS).then_some((kind, number))
}

/// Whether the prefix of a znode's name ends with one of these lock types. A word such as `block-`
/// does not count as `lock-`.
fn has_marker(prefix: &str, markers: &[&str]) -> bool {
    markers.iter().any(|marker| {
        prefix.strip_suffix(marker).is_some_and(|before| {
            let word = before.rsplit(|c: char| !c.is_alphanumeric()).next();
            let word = word.unwrap_or_default();
            marker.starts_with('_') || word.is_empty() || word.len() >= ID_DIGITS
        })
    })
}

/// Returns the sequence number of a node that holds or waits for a lock.
fn position(name: &str) -> Option<u64> {
    let (prefix, number) = numbered(name)?;
    (has_marker(prefix, &EXCLUSIVE) || has_marker(prefix, &READ_WRITE)).then_some(number)
}

/// Whether a node of this name holds the lock for itself alone once it is the first. Nodes of read
/// locks and semaphores do not.
pub(super) fn is_exclusive(name: &str) -> bool {
    numbered(name).is_some_and(|(prefix, _)| has_marker(prefix, &EXCLUSIVE))
}

impl Children {
    /// The node that holds the lock. Nodes of read/write locks count too. Other children, such as
    /// the lock `/orders/0000000002` under `/orders`, do not.
    pub(super) fn first(&self) -> Option<&str> {
        let numbered = self
            .names
            .iter()
            .filter_map(|name| Some((position(name)?, name)));
        numbered.min().map(|(_, name)| name.as_str())
    }

    /// Whether the node with this name and the `czxid` `created`, read after this listing, was
    /// first in it. If the parent was deleted and recreated in between, sequence numbers repeat,
    /// but the node is then newer than the listing.
    pub(super) fn are_led_by(&self, name: &str, created: Token) -> bool {
        self.first() == Some(name) && created <= self.changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn children(names: &[&str]) -> Children {
        Children {
            names: names.iter().map(|&name| name.to_owned()).collect(),
            changed: Token(20),
        }
    }

    #[test]
    fn the_lock_node_with_the_lowest_number_is_first() {
        for (names, first) in [
            (
                &[
                    "_c_b-lock-0000000003",
                    "_c_z-lock-0000000001",
                    "_c_a-lock-0000000010",
                ][..],
                Some("_c_z-lock-0000000001"),
            ),
            (
                &["f__lock__0000000002", "a__lock__0000000012"],
                Some("f__lock__0000000002"),
            ),
            // In this case, the first node belongs to a reader of a read/write lock.
            (
                &["_c_a-__WRIT__0000000001", "_c_b-__READ__0000000000"],
                Some("_c_b-__READ__0000000000"),
            ),
            (
                &["_c_a-lock-9999999999", "_c_b-lock-10000000000"],
                Some("_c_a-lock-9999999999"),
            ),
            (
                &["leases", "lock-1", "_c_a-lock-0000000007"],
                Some("_c_a-lock-0000000007"),
            ),
            (
                &[
                    "0000000002",
                    "order-0000000001",
                    "block-0000000001",
                    "thread-0000000001",
                    "f__lock__0000000003",
                ],
                Some("f__lock__0000000003"),
            ),
            (&["leases", "é000000001"], None),
            (&[], None),
        ] {
            assert_eq!(children(names).first(), first);
        }
    }

    #[test]
    fn a_node_newer_than_the_listing_is_not_first() {
        let name = "_c_a-lock-0000000000";
        let listed = children(&[name, "_c_b-lock-0000000001"]);
        assert!(listed.are_led_by(name, Token(20)));
        assert!(!listed.are_led_by(name, Token(21)));
        assert!(!listed.are_led_by("_c_b-lock-0000000001", Token(20)));
    }

    #[test]
    fn nodes_of_read_locks_and_semaphores_are_not_exclusive() {
        for name in [
            "_c_a-lock-0000000001",
            "lock-0000000001",
            "f__lock__0000000001",
        ] {
            assert!(is_exclusive(name), "{name}");
        }
        for name in [
            "_c_a-__READ__0000000001",
            "_c_a-lease-0000000001",
            "f__rlock__0000000001",
            "_c_a-lock-1",
            "_c_a-lock-",
        ] {
            assert!(!is_exclusive(name), "{name}");
        }
    }
}
