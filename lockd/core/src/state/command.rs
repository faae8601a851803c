//! The contents of the log: batches of commands, one batch per entry.

use lockd_protocol::client::{About, Operation, Refusal};
use lockd_protocol::{LockName, Millis, Nonce, Sequence, SessionId, Token};
use paxos::Ballot;
use serde::{Deserialize, Serialize};

/// One change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a session. A retry with the same nonce opens no second one.
    Open {
        /// The random number that the client chose for opening the session, which its retries
        /// repeat.
        nonce: Nonce,
        ttl: Millis,
        /// The identity in the client's certificate. The session belongs to it.
        identity: String,
        about: About,
    },
    Request {
        session: SessionId,
        sequence: Sequence,
        /// The client has received the answers up to this sequence number, so the cell may forget
        /// them.
        acknowledged: Sequence,
        operation: Operation,
    },
    /// A request that the leader refuses because of its own configuration. The refusal goes through
    /// the log because an earlier copy of the request may be there, whose answer is then repeated.
    Refuse {
        session: SessionId,
        sequence: Sequence,
        /// The client has received the answers up to this sequence number, so the cell may forget
        /// them.
        acknowledged: Sequence,
        refusal: Refusal,
    },
    /// Expires a session that was not renewed within its TTL, by the leader's clock, or whose
    /// client has reported its process dead.
    Expire {
        session: SessionId,
        leadership: Ballot,
    },
    /// An acquisition's wait has timed out, by the leader's clock.
    TimeOut {
        session: SessionId,
        /// The sequence number of the acquisition whose wait timed out.
        acquire: Sequence,
        leadership: Ballot,
    },
    /// Makes a lock available again once the delay after its holder's expiry has passed, by the
    /// leader's clock.
    Reopen {
        lock: LockName,
        /// The token of the expired grant that made the lock unavailable.
        token: Token,
        leadership: Ballot,
    },
    /// Completes an operator's break of a lock: by the leader's clock, the holder has either learnt
    /// of the break or lost its lease.
    FinishBreak {
        lock: LockName,
        /// The token of the grant that the operator's break ends.
        token: Token,
        leadership: Ballot,
    },
    /// Records how long a session has gone without a renewal, by the leader's clock. A later leader
    /// continues counting from `spent`.
    Silent {
        session: SessionId,
        /// The total time since the session's last renewal, summed over all leaderships.
        spent: Millis,
        leadership: Ballot,
    },
    /// Records that a session which the log lists as not renewing has renewed again.
    Heard {
        session: SessionId,
        leadership: Ballot,
    },
}

/// Commands that go into the log as one entry.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone, Hash))]
pub struct Batch {
    bytes: Vec<u8>,
}

impl Batch {
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the encoded size of the batch of commands, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn push(&mut self, command: &Command) {
        let start = self.bytes.len();
        if postcard::to_extend(command, &mut self.bytes).is_err() {
            // Drop the partial encoding. This should not happen: writing to memory fails only for a
            // type that cannot be encoded, and every command can be.
            self.bytes.truncate(start);
        }
    }

    /// Appends an already encoded command to the batch.
    pub fn append(&mut self, encoded: &[u8]) {
        self.bytes.extend_from_slice(encoded);
    }

    /// Returns the batch's encoded commands as the payload of a log entry, and leaves the batch
    /// empty.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

/// Why bytes are not the encoding of a value.
pub type Undecodable =
    postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// The commands of a log entry's payload, in order.
///
/// # Errors
/// If no node of this version could have written the payload.
pub fn decode(payload: &[u8]) -> Result<Vec<Command>, Undecodable> {
    decode_each(payload).collect()
}

/// Decodes a payload's commands lazily. The iterator ends after an error.
pub(crate) fn decode_each(
    mut payload: &[u8],
) -> impl Iterator<Item = Result<Command, Undecodable>> {
    std::iter::from_fn(move || {
        (!payload.is_empty()).then(|| {
            let (command, rest) = postcard::take_from_bytes(std::mem::take(&mut payload))?;
            payload = rest;
            Ok(command)
        })
    })
}

impl From<Vec<u8>> for Batch {
    fn from(bytes: Vec<u8>) -> Batch {
        Batch { bytes }
    }
}
