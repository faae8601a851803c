//! The inputs and outputs of a client session's state machine.

use std::time::Duration;

use lockd_protocol::client::{About, ClientFrame, EndReason, Operation, Outcome, Refusal};
use lockd_protocol::ticket::TicketText;
use lockd_protocol::{Millis, Nonce, Sequence, SessionId};

use super::requests::RequestId;
use super::time::Time;

/// The options for opening a session.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// A random value, drawn once per session, so that a retried Open does not create a second
    /// session.
    pub nonce: Nonce,
    /// The session's TTL.
    pub ttl: Millis,
    /// The normal interval between renewals. Must be shorter than the lease.
    pub keepalive: Duration,
    /// The session's description and labels, for operators.
    pub about: About,
    /// The seed for retry jitter, which spreads the retries of clients that were refused together.
    pub seed: u64,
}

/// An input to a session.
#[derive(Debug)]
pub enum Input<W> {
    /// Tells the session that it is connected to a node that may be the leader, so that it resends
    /// its unanswered requests.
    Connected,
    /// Tells the session that its connection is gone, or that the connected node is not the leader.
    Disconnected,
    /// Tells the session that time has passed, so that it runs its due timers.
    Tick,
    /// Submits an operation to the cell. An acquisition can later be cancelled by its `request` id.
    Submit {
        /// The caller's id for the request.
        request: RequestId,
        /// The requested change to the replicated state.
        operation: Operation,
        /// A value of the caller's, which the session returns together with the request's outcome.
        waiter: W,
    },
    /// Cancel an acquisition, because its caller has stopped waiting.
    TakeBack {
        /// The id under which the acquisition was submitted.
        request: RequestId,
    },
    /// Release the locks of an acquisition.
    Release {
        /// The sequence number of the request that made the acquisition.
        acquire: Sequence,
        /// A value of the caller's, which the session returns together with the request's outcome.
        waiter: W,
    },
    /// Downgrade the locks of an acquisition from exclusive to shared.
    Downgrade {
        /// The sequence number of the request that made the acquisition.
        acquire: Sequence,
        /// Whether the answer should contain tickets for the shared mode.
        ticket: bool,
        /// A value of the caller's, which the session returns together with the request's outcome.
        waiter: W,
    },
    /// The cell's answer to the request to open the session.
    Opened {
        /// The opened session's id, or the reason why the opening was refused.
        result: Result<SessionId, Refusal>,
    },
    /// The cell's answer to a KeepAlive.
    KeptAlive {
        /// The number of the KeepAlive that the cell has answered.
        number: u64,
    },
    /// The cell reports that the session has ended.
    SessionEnded {
        /// Why the session ended.
        reason: EndReason,
    },
    /// The cell's answer to a request.
    Reply {
        /// The sequence number of the request that the cell has answered.
        sequence: Sequence,
        /// The outcome of the request, such as a grant or a refusal.
        outcome: Outcome,
        /// One ticket per grant, in the same order, if tickets were requested.
        tickets: Vec<TicketText>,
    },
    /// Ends the session locally for this reason, because the user no longer relies on it.
    Abandon(Ended),
    /// The cell reports that an operator is breaking one of this session's locks.
    Lost {
        /// The sequence number of the request that made the acquisition.
        acquire: Sequence,
        /// The reason that the operator gave for breaking the lock.
        reason: String,
    },
}

/// An action or notification that a session emits.
#[derive(Debug, PartialEq)]
#[cfg_attr(feature = "model", derive(Clone))]
pub enum Output<W> {
    /// Asks the caller to send this frame to the connected node.
    Send(ClientFrame),
    /// Reports that the session is open, and valid up to the deadline.
    Opened {
        /// The id that the cell gave the session.
        session: SessionId,
        /// When the lease ends unless it is renewed.
        deadline: Time,
    },
    /// Reports that a renewal has extended the session's lease to this time.
    Deadline(Time),
    /// Reports that an acquisition waits in a queue. Reported again for each new leader to which
    /// the acquisition is resent.
    Queued {
        /// The sequence number of the request that this output reports on.
        sequence: Sequence,
        /// The number of waiters ahead of the acquisition.
        ahead: u32,
    },
    /// Reports that a request has completed, with its outcome.
    Done {
        /// The caller's value that was submitted with the request, returned now with the request's
        /// outcome.
        waiter: W,
        /// The sequence number of the request that this output reports on.
        sequence: Sequence,
        /// The outcome of the request, such as a grant or a refusal.
        outcome: Outcome,
        /// One ticket per grant, in the same order, if tickets were requested.
        tickets: Vec<TicketText>,
    },
    /// A request will not be answered, because its session is over.
    Failed {
        /// The caller's value that was submitted with the request, returned now with the request's
        /// outcome.
        waiter: W,
        /// Why the session is over.
        ended: Ended,
    },
    /// Reports that an operator is breaking a grant, which must no longer be relied on. The grant
    /// ends when its holder releases it, or else once the lease known to this client must have
    /// ended.
    GrantLost {
        /// The sequence number of the request that made the acquisition.
        acquire: Sequence,
        /// The reason that the operator gave for breaking the lock.
        reason: String,
    },
    /// Reports that the connected node does not answer, so the caller should try another node.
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
