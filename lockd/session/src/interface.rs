//! The inputs and outputs of a session's core.

use std::time::Duration;

use lockd_protocol::client::{About, ClientFrame, EndReason, Operation, Outcome, Refusal};
use lockd_protocol::ticket::TicketText;
use lockd_protocol::{Millis, Nonce, Sequence, SessionId};

use super::requests::RequestId;
use super::time::Time;

/// The options for opening a session.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// A random value, drawn once per session.
    pub nonce: Nonce,
    /// The session's TTL.
    pub ttl: Millis,
    /// The normal interval between renewals. Must be shorter than the lease.
    pub keepalive: Duration,
    /// The session's description and labels, for operators.
    pub about: About,
    /// Spreads the retries of clients that were refused together.
    pub seed: u64,
}

/// An input to a session.
#[derive(Debug)]
pub enum Input<W> {
    /// There is a connection to a node that may be the leader: resend unanswered requests.
    Connected,
    /// The connection is gone, or its node does not lead.
    Disconnected,
    /// Time has passed.
    Tick,
    /// Submit an operation. An acquisition can be cancelled by its `request` id.
    Submit {
        /// The caller's id for the request.
        request: RequestId,
        /// The requested change to the replicated state.
        operation: Operation,
        /// Handed back with the outcome.
        waiter: W,
    },
    /// Cancel an acquisition, because its caller has stopped waiting.
    TakeBack {
        /// The id under which the acquisition was submitted.
        request: RequestId,
    },
    /// Release the locks of an acquisition.
    Release {
        /// Number of the acquisition.
        acquire: Sequence,
        /// Handed back with the outcome.
        waiter: W,
    },
    /// Downgrade the locks of an acquisition from exclusive to shared.
    Downgrade {
        /// Number of the acquisition.
        acquire: Sequence,
        /// Whether the answer should contain tickets for the shared mode.
        ticket: bool,
        /// Handed back with the outcome.
        waiter: W,
    },
    /// The cell's answer to Open.
    Opened {
        /// The session, or why there is none.
        result: Result<SessionId, Refusal>,
    },
    /// The cell's answer to a KeepAlive.
    KeptAlive {
        /// Number of the KeepAlive.
        number: u64,
    },
    /// The cell reports that the session has ended.
    SessionEnded {
        /// Why the session ended.
        reason: EndReason,
    },
    /// The cell's answer to a request.
    Reply {
        /// Number of the request.
        sequence: Sequence,
        /// The result of the request.
        outcome: Outcome,
        /// One ticket per grant, in the same order, if tickets were requested.
        tickets: Vec<TicketText>,
    },
    /// End the session locally for this reason, because the user no longer relies on it.
    Abandon(Ended),
    /// A lock is being taken from this session.
    Lost {
        /// Number of the acquisition.
        acquire: Sequence,
        /// The operator's reason.
        reason: String,
    },
}

/// An action or notification that a session emits.
#[derive(Debug, PartialEq)]
#[cfg_attr(feature = "model", derive(Clone))]
pub enum Output<W> {
    /// Send this frame to the node.
    Send(ClientFrame),
    /// The session is open, and valid up to the deadline.
    Opened {
        /// The id that the cell gave the session.
        session: SessionId,
        /// When the lease ends unless it is renewed.
        deadline: Time,
    },
    /// A renewal has moved the deadline to this time.
    Deadline(Time),
    /// An acquisition is waiting. Reported again by each new leader to which it is resent.
    Queued {
        /// Sequence number of the request.
        sequence: Sequence,
        /// The number of waiters ahead of the acquisition.
        ahead: u32,
    },
    /// A request has completed.
    Done {
        /// The waiter that was submitted with the request.
        waiter: W,
        /// Sequence number of the request.
        sequence: Sequence,
        /// The result of the request.
        outcome: Outcome,
        /// One ticket per grant, in the same order, if tickets were requested.
        tickets: Vec<TicketText>,
    },
    /// A request will not be answered, because its session is over.
    Failed {
        /// The waiter that was submitted with the request.
        waiter: W,
        /// Why the session is over.
        ended: Ended,
    },
    /// This grant must no longer be relied on. It ends when its holder releases it; otherwise the
    /// cell takes it once the lease known to this client must have ended.
    GrantLost {
        /// Number of the acquisition.
        acquire: Sequence,
        /// The operator's reason.
        reason: String,
    },
    /// The node does not answer, although it is connected: try another.
    Suspect,
    /// The session has ended, and all its grants with it. Only `Failed` outputs can follow.
    Ended(Ended),
}

/// Why a session is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The session was not renewed in time.
    LeaseRanOut,
    /// The cell ended the session, or does not know it.
    ByCell(EndReason),
    /// This client closed the session.
    Closed,
    /// The cell refused to open the session.
    NotOpened(Refusal),
    /// The user abandoned the session, because it could not be opened in time.
    GivenUp,
}
