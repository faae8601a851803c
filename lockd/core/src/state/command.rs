//! What the log holds: batches of commands, one batch per entry.

use lockd_protocol::client::{About, Operation, Refusal};
use lockd_protocol::{LockName, Millis, Nonce, Sequence, SessionId, Token};
use paxos::Ballot;
use serde::{Deserialize, Serialize};

/// One change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a session, once per nonce.
    Open {
        /// The client's random number.
        nonce: Nonce,
        ttl: Millis,
        /// The identity in the client's certificate. The session belongs to it.
        identity: String,
        /// What it says of itself.
        about: About,
    },
    Request {
        session: SessionId,
        /// Its number in the session.
        sequence: Sequence,
        /// Answers up to this number may be forgotten.
        acknowledged: Sequence,
        operation: Operation,
    },
    /// A client's request that the leader refuses by its own configuration. It goes through the log
    /// because an earlier copy may be in it: then that one's answer is repeated.
    Refuse {
        session: SessionId,
        /// Its number in the session.
        sequence: Sequence,
        /// Answers up to this number may be forgotten.
        acknowledged: Sequence,
        refusal: Refusal,
    },
    /// The leader's clock says that the session was not renewed for its TTL.
    Expire {
        session: SessionId,
        leadership: Ballot,
    },
    /// The leader's clock says that an acquisition has waited as long as it wanted to.
    TimeOut {
        session: SessionId,
        /// Number of its acquisition.
        acquire: Sequence,
        leadership: Ballot,
    },
    /// The leader's clock says that a lock has been closed for as long as it was to be.
    Reopen {
        lock: LockName,
        /// Token of the grant whose end closed it.
        token: Token,
        leadership: Ballot,
    },
    /// The leader's clock says that the holder of a lock that is being broken knows of it, or
    /// has given up by itself.
    FinishBreak {
        lock: LockName,
        /// Token of the grant that ends.
        token: Token,
        leadership: Ballot,
    },
    /// The leader's clock says that the session has been silent for so long: a later leadership
    /// counts from there.
    Silent {
        session: SessionId,
        /// For how long, over all leaderships since it was last heard.
        spent: Millis,
        leadership: Ballot,
    },
    /// A session that the log calls silent was heard again.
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

    /// Whether there is nothing in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Encoded size, bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn push(&mut self, command: &Command) {
        let start = self.bytes.len();
        if postcard::to_io(command, &mut self.bytes).is_err() {
            // Writing to memory fails only for a type that cannot be encoded, which no command is.
            self.bytes.truncate(start);
        }
    }

    /// Adds an encoded command.
    pub fn append(&mut self, encoded: &[u8]) {
        self.bytes.extend_from_slice(encoded);
    }

    /// The payload of a log entry; the batch is empty afterwards.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

/// The commands of a log entry's payload, in order.
///
/// # Errors
/// The payload is not what any node of this version would have written.
pub fn decode(payload: &[u8]) -> Result<Vec<Command>, postcard::Error> {
    decode_each(payload).collect()
}

/// The same, one by one. Nothing follows an error.
pub(crate) fn decode_each(
    mut payload: &[u8],
) -> impl Iterator<Item = Result<Command, postcard::Error>> {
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
