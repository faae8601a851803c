//! The messages of a watch: the current holders, then each change, numbered.
//!
//! **Numbers.** Every change of a hold gets the next number of one counter of the whole cell, in
//! the replicated state; so any node gives the same event the same number, and a client that has
//! seen an event can resume after it at any node.
//!
//! **A watch.** [`ClientFrame::Watch`](super::ClientFrame::Watch) starts one, from the current
//! state or after an event that the client has seen. The node sends [`News`] in this order:
//! [`News::Listing`], pages of [`News::Holders`], [`News::Listed`], and from then on
//! [`News::Event`]. A resumed watch gets no listing. If the node no longer has the events in
//! between, it sends [`News::Missed`] and a new listing, after which the stream is complete again.
//! During a listing the node also sends events for the part already listed.

use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::outcome::Refusal;
use crate::limits::METADATA_BYTES_MAX;
use crate::types::{EventNumber, LockName, Mode, SessionId, Token};

/// Bytes that a holder attaches to a grant: at most
/// [`METADATA_BYTES_MAX`]. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Value(Arc<[u8]>);

/// The error for lock metadata that exceeds the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "metadata has {0} bytes, at most {METADATA_BYTES_MAX} are allowed: keep the rest elsewhere"
)]
pub struct MetadataTooLong(pub usize);

impl Value {
    /// Copies `bytes` after checking their length.
    ///
    /// # Errors
    /// [`MetadataTooLong`].
    pub fn new(bytes: &[u8]) -> Result<Value, MetadataTooLong> {
        match bytes.len() <= METADATA_BYTES_MAX {
            true => Ok(Value(bytes.into())),
            false => Err(MetadataTooLong(bytes.len())),
        }
    }

    /// Borrows the metadata as raw bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Formats the metadata as text. Printable UTF-8 stays as it is; any other byte is written as
    /// `\xNN`, and a backslash as `\\`.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for chunk in self.0.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\\' => text.push_str("\\\\"),
                    c if c.is_control() => {
                        let mut buffer = [0; 4];
                        escape(&mut text, c.encode_utf8(&mut buffer).as_bytes());
                    }
                    c => text.push(c),
                }
            }
            escape(&mut text, chunk.invalid());
        }
        text
    }
}

fn escape(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        text.push_str(&format!("\\x{byte:02x}"));
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "b\"{}\"", self.to_text())
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        let bytes = <&[u8]>::deserialize(deserializer)?;
        Value::new(bytes).map_err(D::Error::custom)
    }
}

/// Versioned metadata that a holder has attached to a grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Number of the event that set the metadata.
    pub version: EventNumber,
    /// The bytes that the holder attached.
    pub value: Value,
}

/// The lock or prefix that the watch covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// The watch covers a single lock.
    Lock(LockName),
    /// The watch covers every lock whose name starts with this prefix, which is at most as long as
    /// a lock name.
    Prefix(String),
}

impl Scope {
    /// Returns whether this watched lock or prefix includes `lock`.
    #[must_use]
    pub fn covers(&self, lock: &LockName) -> bool {
        match self {
            Scope::Lock(name) => name == lock,
            Scope::Prefix(prefix) => lock.as_str().starts_with(prefix.as_str()),
        }
    }
}

/// A grant, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The lock that is held.
    pub lock: LockName,
    /// The fencing token of the grant.
    pub token: Token,
    /// The session that holds the lock.
    pub session: SessionId,
    /// The mode in which the lock is held: exclusive, shared, or as a permit of a semaphore.
    pub mode: Mode,
    /// The number of the held semaphore permit, counted from 0; 0 for other kinds of lock.
    pub slot: u32,
    /// The metadata that the holder has attached to its grant.
    pub metadata: Option<Metadata>,
}

/// The kind of change to a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Change {
    /// The lock was granted to a new holder.
    Granted,
    /// The holder released the grant or closed its session.
    Released,
    /// The holder's session expired.
    Expired,
    /// An operator broke the grant.
    Broken,
    /// The grant changed from exclusive to shared.
    Downgraded,
    /// The holder replaced the grant's metadata.
    MetadataSet,
}

impl Change {
    /// Whether this change ends the grant.
    #[must_use]
    pub fn is_end(self) -> bool {
        matches!(self, Change::Released | Change::Expired | Change::Broken)
    }

    /// Returns the change's name, for display and JSON.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Change::Granted => "granted",
            Change::Released => "released",
            Change::Expired => "expired",
            Change::Broken => "broken",
            Change::Downgraded => "downgraded",
            Change::MetadataSet => "metadata",
        }
    }
}

/// A numbered event that reports a grant beginning, changing or ending.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The event's number in the cell-wide sequence.
    pub number: EventNumber,
    /// The kind of change to the grant, such as granted, released or expired.
    pub change: Change,
    /// The grant after the change, or its last state if the change ended it.
    pub holder: Holder,
}

/// A message from a node to a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum News {
    /// Announces that a listing of the watched locks' holders follows. It replaces everything that
    /// the watch reported before.
    Listing,
    /// One page of the watched locks' holders, in order of lock and token.
    Holders(Vec<Holder>),
    /// Marks the end of a watch's listing of holders.
    Listed {
        /// The last lock event that the listing of holders reflects; 0 if there was none yet.
        at: EventNumber,
    },
    /// The next event that concerns the watch.
    Event(Event),
    /// A progress report: no further event up to `until` concerns the watch.
    Nothing {
        /// The number of the last event that the node has examined for this watch.
        until: EventNumber,
    },
    /// The node no longer has all events since `after`, so the watch has a gap. A new listing of
    /// holders follows.
    Missed {
        /// The number of the last event delivered to the watch before the gap.
        after: EventNumber,
    },
    /// The watch was refused.
    Refused(Refusal),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_metadata_is_neither_built_nor_decoded() {
        let most = vec![7; METADATA_BYTES_MAX];
        let value = Value::new(&most).unwrap();
        let bytes = postcard::to_vec(&value).unwrap();
        assert_eq!(postcard::from_bytes(&bytes), Ok(value));
        let more = [&most[..], &[7]].concat();
        assert_eq!(Value::new(&more), Err(MetadataTooLong(more.len())));
        let bytes = postcard::to_vec(&more).unwrap();
        assert!(postcard::from_bytes::<Value>(&bytes).is_err());
    }

    #[test]
    fn metadata_prints_losslessly_on_one_line() {
        let text = |bytes: &[u8]| Value::new(bytes).unwrap().to_text();
        assert_eq!(text("10.0.0.1:80, été".as_bytes()), "10.0.0.1:80, été");
        assert_eq!(text(b"a\n\\\xff\0"), r"a\x0a\\\xff\x00");
        assert_eq!(text("\u{85}".as_bytes()), r"\xc2\x85");
    }

    #[test]
    fn scope_covers_one_lock_or_a_prefix() {
        let name = |name| LockName::new(name).unwrap();
        let prefix = Scope::Prefix("a/".to_owned());
        assert!(prefix.covers(&name("a/b")) && !prefix.covers(&name("a")));
        let lock = Scope::Lock(name("a"));
        assert!(lock.covers(&name("a")) && !lock.covers(&name("a/b")));
        assert!(Scope::Prefix(String::new()).covers(&name("x")));
    }
}
