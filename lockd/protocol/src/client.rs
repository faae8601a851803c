//! The conversation between a client and a node (ALPN `lockd/1`), on one bidirectional stream.
//! `lockd/PROTOCOL.md` describes it for authors of clients.
//!
//! The client speaks first, with [`ClientFrame::Hello`]; the node answers [`NodeFrame::Welcome`]
//! or [`NodeFrame::Bye`]. Afterwards both sides send frames as they like. Several sessions may
//! share one connection. Only the leader of the cell serves sessions; any other node answers
//! [`NodeFrame::Redirect`], upon which the client sends everything that is still unanswered,
//! under the same nonces and sequence numbers, to the leader.
//!
//! **Exactly once.** A session is opened under a nonce, and each of its requests carries a
//! sequence number. A retry repeats nonce or number and gets the first answer. `acknowledged`
//! tells the node below which number every request has been answered (a
//! [`Outcome::Queued`] counts), so that it can forget those answers.
//!
//! **Renewal.** Each [`ClientFrame::KeepAlive`] has a fresh number; its answer extends the lease
//! from the time at which that number was *sent*. A holder whose lock is being broken receives
//! [`NodeFrame::Lost`] before any later renewal of its session is answered on that stream.
//!
//! **Identity.** A session belongs to the identity in the certificate that sent its `Open`. Frames
//! from another identity that name the session are refused.
//!
//! * [`about`]: a session's description and labels.
//! * [`operation`]: requests that change the state.
//! * [`outcome`]: results of requests.
//! * [`query`]: queries and their answers.
//! * [`runs`]: the records of scheduled jobs.
//! * [`watch`]: the holders of locks, and each change.

pub mod about;
mod explained;
pub mod operation;
pub mod outcome;
pub mod query;
pub mod runs;
mod unknown;
pub mod watch;

use serde::{Deserialize, Serialize};

use crate::ticket::TicketText;
use crate::types::{CellId, EventNumber, Millis, NodeId, Nonce, Sequence, SessionId};

pub use about::{About, InvalidAbout, Labels};
pub use explained::Dismissal;
pub use operation::{Acquire, Operation, Owner, Wait, Want, Wants};
pub use outcome::{EndReason, Grant, InCircle, Outcome, Quota, Refusal};
pub use query::{
    Age, Answer, HolderSummary, LOST_PREFIX, LockDetail, LockSummary, MemberChange, NodeStanding,
    Query, REPORT_NO_LEADER, REPORT_PAUSE_MS, ReconfigureRefusal, Report, SessionSummary, Stale,
    Status, WaiterSummary,
};
pub use unknown::refusal_of_unknown;
pub use watch::{Change, Event, Holder, Metadata, MetadataTooLong, News, Scope, Value};

/// A frame from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ClientFrame {
    /// The client's first frame on a connection, which names its protocol version and the cell that
    /// it expects.
    Hello {
        /// The highest version of the protocol that the client speaks.
        version: u16,
        /// The cell that the client means to talk to.
        cell: CellId,
    },
    /// Asks to open a session. A retry with the same nonce opens no second one.
    Open {
        /// A random number that identifies this attempt to open a session; a retry repeats it.
        nonce: Nonce,
        /// The session's TTL.
        ttl: Millis,
        /// The session's description and labels, for operators.
        about: About,
    },
    /// Renews a session.
    KeepAlive {
        /// The session to renew.
        session: SessionId,
        /// Identifies this renewal. Every send with a new send time has a new number, so that the
        /// client knows from when its lease counts.
        number: u64,
    },
    /// Asks for a change of the replicated state, exactly once.
    Request {
        /// The session that makes the request.
        session: SessionId,
        /// The sequence number of this request within its session.
        sequence: Sequence,
        /// Every request up to this number has been answered, and the client has the answer.
        acknowledged: Sequence,
        /// The requested change to the replicated state.
        operation: Operation,
    },
    /// Queries the cell's state. Queries are linearizable, except [`Query::Status`].
    Query {
        /// A query id that the client chooses, and that the node repeats in its answer.
        id: u64,
        /// The question for the node to answer.
        query: Query,
        /// Whether the node should answer at once from its applied state, even if it is not the
        /// leader.
        stale: bool,
    },
    /// Starts watching a lock or a prefix of lock names; see [`watch`].
    Watch {
        /// A number that the client chooses for the watch, never used before on this connection.
        watch: u64,
        /// The lock or prefix that the watch covers.
        scope: Scope,
        /// The last event that the client has seen, to resume after it; `None` starts from the
        /// current state.
        after: Option<EventNumber>,
    },
    /// Tells the node to stop a watch that the client started.
    Unwatch {
        /// The number under which the client started the watch.
        watch: u64,
    },
    /// Asks for a [`NodeFrame::Pong`], which any node sends at once. Since version 5.
    Ping,
}

/// A frame from a node to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NodeFrame {
    /// The node's acceptance of a connection, in answer to [`ClientFrame::Hello`].
    Welcome {
        /// The protocol version for this connection: the highest that both sides speak.
        version: u16,
        /// The id of the cell that the answering node belongs to.
        cell: CellId,
        /// The number of the node that answers the client's Hello.
        node: NodeId,
    },
    /// The node is closing this connection because of an error.
    Bye {
        /// A human-readable explanation of why the node closes the connection.
        reason: String,
    },
    /// This node is not the leader. The client must resend all unanswered frames to the leader.
    Redirect {
        /// The leader, as far as this node knows, with its address for clients (`host:port`).
        leader: Option<(NodeId, String)>,
    },
    /// The result of opening a session, in answer to [`ClientFrame::Open`].
    Opened {
        /// The nonce with which the client asked to open the session.
        nonce: Nonce,
        /// The opened session's id, or the reason why the opening was refused.
        result: Result<SessionId, Refusal>,
    },
    /// Answer to [`ClientFrame::KeepAlive`]: the lease counts from the send time of `number`.
    KeptAlive {
        /// The id of the session that was renewed.
        session: SessionId,
        /// The number of the KeepAlive that this frame answers.
        number: u64,
    },
    /// The session has ended, along with all its holds and waits.
    SessionEnded {
        /// The id of the session that has ended.
        session: SessionId,
        /// Why the session ended.
        reason: EndReason,
    },
    /// Answer to [`ClientFrame::Request`]. An acquisition that was [`Outcome::Queued`] gets a
    /// second reply, pushed, when its wait ends.
    Reply {
        /// The session that made the request being answered.
        session: SessionId,
        /// The sequence number of the request being answered.
        sequence: Sequence,
        /// The outcome of the client's request, such as a grant or a refusal.
        outcome: Outcome,
        /// One ticket per grant, in order, with [`Outcome::Granted`] and [`Outcome::Downgraded`] if
        /// the client requested tickets.
        tickets: Vec<TicketText>,
    },
    /// A lock is being taken from its holder, which must stop using it and release it.
    Lost {
        /// The session whose lock an operator is breaking.
        session: SessionId,
        /// The sequence number of the acquisition whose lock is being broken.
        acquire: Sequence,
        /// The reason that the operator gave for breaking the lock.
        reason: String,
    },
    /// The members of the cell: sent after [`NodeFrame::Welcome`], and whenever they change.
    Members {
        /// The epoch (version number) of this membership. A node that was removed may not know of a
        /// newer one.
        epoch: u32,
        /// The members with their addresses for clients (`host:port`).
        members: Vec<(NodeId, String)>,
    },
    /// Answer to [`ClientFrame::Query`].
    Answer {
        /// The id that the client gave the query being answered.
        id: u64,
        /// The result of the query.
        answer: Answer,
        /// Set if the answer comes from this node's own state, which may lag behind the cell.
        stale: Option<Stale>,
    },
    /// A node's message for one of the client's watches, such as a lock event or a page of holders.
    News {
        /// The number under which the client started the watch.
        watch: u64,
        /// The content of the watch's next message, such as a lock event or a page of holders.
        news: News,
    },
    /// Answer to [`ClientFrame::Ping`].
    Pong,
    /// The node is closing this connection because of an error. Replaces [`NodeFrame::Bye`] since
    /// protocol version 5.
    Dismissed {
        /// A machine-readable category of the error for which the node closes the connection.
        kind: Dismissal,
        /// A human-readable explanation of why the node closes the connection.
        reason: String,
    },
    /// The node refuses to open a session. Since protocol version 5, this replaces a
    /// [`NodeFrame::Opened`] that contains a refusal.
    OpenRefused {
        /// The nonce with which the client asked to open the session.
        nonce: Nonce,
        /// Whether the client should try again to open the session after a delay.
        retry: bool,
        /// A human-readable explanation of why the node refused.
        text: String,
        /// The structured reason for the refusal. It comes last in the frame, so that a client can
        /// skip its fields.
        refusal: Refusal,
    },
    /// The node refuses a request. Since protocol version 5, this replaces a [`NodeFrame::Reply`]
    /// that contains a refusal.
    RequestRefused {
        /// The session that made the request being answered.
        session: SessionId,
        /// The sequence number of the request being answered.
        sequence: Sequence,
        /// Whether to send the request again after a delay.
        retry: bool,
        /// A human-readable explanation of why the node refused.
        text: String,
        /// The structured reason for the refusal. It comes last in the frame, so that a client can
        /// skip its fields.
        refusal: Refusal,
    },
}

#[cfg(test)]
mod tests;
