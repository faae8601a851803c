//! Messages between replicas, and their encoding. Data only: the rules are in the crate docs.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::limits::MESSAGE_BYTES_MAX;
use bytes::Bytes;

use crate::stored::SnapshotMeta;
use crate::types::{Ballot, ConfirmNumber, Entry, Epoch, Slot};

/// A message body and the epoch in which it was sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Message {
    /// The newest membership that the sender knows. A receiver with an older one asks the sender
    /// for the log.
    pub epoch: Epoch,
    pub body: Body,
}

/// The kind and contents of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body {
    /// A candidate asks for a promise.
    Prepare(Prepare),
    /// An acceptor promises, and describes its log.
    Promise(Promise),
    /// A candidate asks for entries of the log that it adopts.
    Fetch(Fetch),
    /// The entries asked for.
    Entries(Entries),
    /// A leader brings a follower's log under its ballot.
    Sync(Sync),
    /// A leader appends to a follower's log; empty, it is a heartbeat.
    Accept(Accept),
    /// A follower reports its progress under the leader's ballot.
    Accepted(Accepted),
    /// A higher ballot was promised.
    Reject(Reject),
    /// A replica without a leader asks its peers how they are.
    Ping(Ping),
    /// The answer to a [`Ping`].
    Pong(Pong),
    /// The entries that the receiver lacks are not in the sender's memory; it may ask with `Learn`.
    Behind(Behind),
    /// A replica that is behind, or has no vote, or whose disk damaged something, asks for decided
    /// entries.
    Learn(Learn),
    Learned(Learned),
    /// The requested entries have been cut off the log; this snapshot covers them.
    Offer(Offer),
    /// Asks for a part of a snapshot.
    FetchChunk(FetchChunk),
    /// A part of a snapshot.
    Chunk(Chunk),
    /// The receiver is not a member any more.
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Behind {
    /// The last slot that the sender knows to be decided.
    pub decided: Slot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Learn {
    /// The first slot wanted.
    pub first: Slot,
    /// The last slot wanted. The answer may end before it.
    pub last: Slot,
    /// Up to here the asker has the decided log durably.
    pub durable: Slot,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Learned {
    /// Contiguous from the first slot asked for, all decided. None if there are none yet.
    pub entries: Vec<Entry>,
    /// The last slot that the sender knows to be decided.
    pub decided: Slot,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Offer {
    /// The sender's newest snapshot.
    pub meta: SnapshotMeta,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FetchChunk {
    pub slot: Slot,
    /// The snapshot's checksum: snapshots of the same slot may differ in their bytes.
    pub crc: u32,
    /// Where the part begins, bytes.
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Chunk {
    pub slot: Slot,
    pub crc: u32,
    /// Where the part begins, bytes.
    pub offset: u64,
    /// The part. None if the sender has another snapshot by now: ask again from the log.
    pub bytes: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Prepare {
    /// The candidate's ballot, which it has itself durably promised.
    pub ballot: Ballot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// The promised ballot. No lower one will be accepted.
    pub ballot: Ballot,
    /// The ballot of the acceptor's log.
    pub accepted: Ballot,
    /// The last slot of the acceptor's log, which is durable.
    pub end: Slot,
    /// The last slot that the acceptor knows to be decided.
    pub decided: Slot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    pub ballot: Ballot,
    /// The ballot of the log that the promise spoke of; another log is not sent.
    pub accepted: Ballot,
    /// The first slot wanted.
    pub first: Slot,
    /// The last slot wanted. The answer may end before it.
    pub last: Slot,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entries {
    pub ballot: Ballot,
    /// Contiguous, beginning with the first slot asked for.
    pub entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Sync {
    pub ballot: Ballot,
    /// The slot of the first entry.
    pub first: Slot,
    /// A contiguous part of the leader's log.
    pub entries: Vec<Entry>,
    /// With everything up to here the follower's log comes under the ballot, at once.
    pub end: Slot,
    /// The last slot that the leader knows to be decided.
    pub decided: Slot,
    /// The newest confirm round of this leadership.
    pub confirm: ConfirmNumber,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accept {
    pub ballot: Ballot,
    /// The slot of the first entry; in a heartbeat, of the entry that would be sent next.
    pub first: Slot,
    /// A contiguous part of the leader's log.
    pub entries: Vec<Entry>,
    /// The last slot that the leader knows to be decided.
    pub decided: Slot,
    /// The newest confirm round of this leadership.
    pub confirm: ConfirmNumber,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// The leader's ballot, promised.
    pub ballot: Ballot,
    /// The follower's progress under `ballot`.
    pub standing: SyncState,
    /// Whether entries are missing between the follower's log and the entries sent.
    pub gap: bool,
    /// The newest confirm round seen of this leadership.
    pub confirm: ConfirmNumber,
}

/// A follower's progress under a leader's ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SyncState {
    /// Still under an older ballot.
    Unsynced {
        /// Up to here the leader's entries are decided and known, or wait for the rest.
        received: Slot,
    },
    /// Under the leader's ballot, durably.
    Synced {
        /// The last durable slot.
        persisted: Slot,
        /// The last slot in memory.
        received: Slot,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Reject {
    pub ballot: Ballot,
    /// The higher ballot that the sender has promised.
    pub promised: Ballot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ping {
    /// Echoed in the answer, so that a late answer is not mistaken for a new one.
    pub round: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pong {
    /// The round of the [`Ping`].
    pub round: u64,
    /// The sender's promise, so that a candidate can begin above it.
    pub promised: Ballot,
    /// The ballot of the sender's log.
    pub accepted: Ballot,
    /// The last slot of the sender's log. A node with a better log is given precedence.
    pub end: Slot,
    /// Whether the sender leads or hears a leader.
    pub happy: bool,
    /// Whether the sender could promise: its disk is responsive and has lost no acknowledged entry.
    pub can_vote: bool,
}

/// Why a message could not be decoded.
#[derive(Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input exceeds the size limit and was not parsed.
    #[error("message of {bytes} bytes; at most {MESSAGE_BYTES_MAX} are allowed")]
    TooLong { bytes: usize },
    /// The bytes do not follow the encoding.
    #[error("malformed message: {0}")]
    Malformed(postcard::Error),
    /// The message ended before the bytes did.
    #[error("{bytes} bytes follow the end of the message")]
    Trailing { bytes: usize },
}

impl Message {
    /// Appends the encoded message. A message that a replica gave out is never longer than
    /// [`MESSAGE_BYTES_MAX`].
    pub fn encode(&self, into: &mut Vec<u8>) {
        let writer = std::mem::take(into);
        *into = postcard::to_extend(self, writer)
            .expect("data made of numbers, bytes and sequences has an encoding");
    }

    /// Decodes a message that fills `bytes` exactly. Its entries are not yet checked.
    ///
    /// # Errors
    ///
    /// If the bytes are too many, malformed, or not used up.
    pub fn decode(bytes: &[u8]) -> Result<Message, DecodeError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(DecodeError::TooLong { bytes: bytes.len() });
        }
        let (message, rest) = postcard::take_from_bytes(bytes).map_err(DecodeError::Malformed)?;
        if !rest.is_empty() {
            return Err(DecodeError::Trailing { bytes: rest.len() });
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests;
