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
    /// The epoch of the newest membership that the sender knows. A receiver in an older epoch asks
    /// the sender for the log.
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
    /// An acceptor sends the log entries that a candidate asked for.
    Entries(Entries),
    /// A leader sends entries that replace a follower's undecided ones, so that the follower
    /// accepts the log under the leader's ballot.
    Sync(Sync),
    /// A leader appends entries to a follower's log. Without entries, this message is a heartbeat.
    Accept(Accept),
    /// A follower reports its progress under the leader's ballot.
    Accepted(Accepted),
    /// An acceptor rejects a message because it has promised a higher ballot.
    Reject(Reject),
    /// A replica that hears no leader asks its peers whether they hear one, and whether they can
    /// vote.
    Ping(Ping),
    /// A peer answers an election [`Ping`] with its own state.
    Pong(Pong),
    /// The entries that the receiver lacks are not in the sender's memory; it may ask with `Learn`.
    Behind(Behind),
    /// A replica that lags, has no vote, or has damaged entries asks a peer for decided entries.
    Learn(Learn),
    Learned(Learned),
    /// A replica offers its snapshot, because the requested entries have been compacted out of its
    /// log.
    Offer(Offer),
    /// A lagging replica asks a peer for a chunk of its snapshot.
    FetchChunk(FetchChunk),
    /// A replica sends a requested chunk of its snapshot.
    Chunk(Chunk),
    /// Tells the receiver that it has been removed from the cell.
    Removed,
    /// A slow leader asks a follower to campaign.
    TakeOver(TakeOver),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TakeOver {
    /// The slow leader's ballot. The request is void once the follower has promised another.
    pub ballot: Ballot,
    pub cause: Slowness,
}

/// The measurement for which a leader wants to be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Slowness {
    /// The leader's quorum answers late. The follower first verifies that it is faster.
    Link { round_trip_micros: u64 },
    /// The leader writes much more slowly than its followers. Both times are means.
    Disk {
        write_micros: u64,
        followers_micros: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Behind {
    /// The last slot that the sender knows to be decided.
    pub decided: Slot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Learn {
    /// The first log slot that the sender requests.
    pub first: Slot,
    /// The last log slot that the sender requests. The answer may end before it.
    pub last: Slot,
    /// The last slot up to which the requesting node has the decided log on disk.
    pub durable: Slot,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Learned {
    /// Decided entries, contiguous from the first slot requested. Empty if that slot is not decided
    /// yet.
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
    /// The offset of the chunk within the snapshot, in bytes.
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Chunk {
    pub slot: Slot,
    pub crc: u32,
    /// The offset of the chunk within the snapshot, in bytes.
    pub offset: u64,
    /// The chunk's bytes. Empty if the sender has another snapshot by now; the receiver then asks
    /// for the log again.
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
    /// The ballot under which the acceptor's log was accepted.
    pub accepted: Ballot,
    /// The last slot of the acceptor's log, which is durable.
    pub end: Slot,
    /// The last slot that the acceptor knows to be decided.
    pub decided: Slot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    pub ballot: Ballot,
    /// The accepted ballot that the acceptor reported in its promise. The acceptor sends entries
    /// only if its log still has this ballot.
    pub accepted: Ballot,
    /// The first log slot that the sender requests.
    pub first: Slot,
    /// The last log slot that the sender requests. The answer may end before it.
    pub last: Slot,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entries {
    pub ballot: Ballot,
    /// The requested log entries, contiguous from the first slot asked for.
    pub entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Sync {
    pub ballot: Ballot,
    /// The slot of the first entry in this message.
    pub first: Slot,
    /// A contiguous part of the leader's log.
    pub entries: Vec<Entry>,
    /// Once the follower has all entries up to this slot, it accepts them under the leader's ballot
    /// in one write.
    pub end: Slot,
    /// The last slot that the leader knows to be decided.
    pub decided: Slot,
    /// The number of the leader's newest leadership check, for the follower to acknowledge.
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
    /// The number of the leader's newest leadership check, for the follower to acknowledge.
    pub confirm: ConfirmNumber,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// The leader's ballot, which the follower has promised.
    pub ballot: Ballot,
    /// The follower's progress under `ballot`.
    pub standing: SyncState,
    /// Whether entries are missing between the follower's log and the entries sent.
    pub gap: bool,
    /// The number of the newest leadership check that the follower has seen from this leader.
    pub confirm: ConfirmNumber,
}

/// A follower's progress under a leader's ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SyncState {
    /// The follower's log is not yet durably accepted under the leader's ballot.
    Unsynced {
        /// The last slot up to which the follower has the leader's entries, either decided or
        /// buffered until the rest arrives.
        received: Slot,
    },
    /// The follower has durably accepted its log under the leader's ballot.
    Synced {
        /// The last slot of the follower's log that is durable.
        persisted: Slot,
        /// The last slot of the follower's log in memory.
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
    /// The time at which the ping was sent, by its sender's clock. The receiver only repeats it.
    pub round: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pong {
    /// The `round` of the [`Ping`] that this message answers.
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
    /// The bytes are not a valid encoding of a message.
    #[error("malformed message: {0:?}")]
    Malformed(postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>),
    /// The input has trailing bytes after the end of the message.
    #[error("malformed message: {bytes} bytes follow the end of the message")]
    Trailing { bytes: usize },
}

impl Message {
    /// Appends the encoded message. A message that a replica gave out is never longer than
    /// [`MESSAGE_BYTES_MAX`].
    pub fn encode(&self, into: &mut Vec<u8>) {
        postcard::to_extend(self, into)
            .expect("data made of numbers, bytes and sequences has an encoding");
    }

    /// Decodes a message that fills `bytes` exactly. Its entries are not yet checked.
    ///
    /// # Errors
    ///
    /// If the input is too long, is malformed, or has trailing bytes.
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
