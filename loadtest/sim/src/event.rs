//! The simulation's events and their targets.

use lockd_core::node::compaction::Compact;
use lockd_core::node::{Chunk, ChunkLoad};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::client::ClientFrame;
use paxos::store::Read;
use paxos::{LoadId, Message, PersistId};

use super::database::{Call, Denied, Pid, Reply, Write};

/// A scheduled event.
#[derive(Debug)]
pub(super) enum Event {
    Turn {
        node: usize,
        life: u64,
    },
    Message {
        node: usize,
        from: usize,
        message: Message,
    },
    Persisted {
        node: usize,
        life: u64,
        id: PersistId,
    },
    Loaded {
        node: usize,
        life: u64,
        id: LoadId,
        read: Read,
    },
    Files {
        node: usize,
        life: u64,
        work: FileWork,
    },
    Scrub {
        node: usize,
        life: u64,
    },
    Timer {
        node: usize,
        life: u64,
    },
    ToNode {
        stream: usize,
        frame: ClientFrame,
    },
    Left {
        stream: usize,
    },
    NodeWakes {
        node: usize,
    },
    NodeStarts {
        node: usize,
    },
    ToClient {
        stream: usize,
        bytes: Vec<u8>,
    },
    Broken {
        stream: usize,
    },
    Dialled {
        client: usize,
        life: u64,
        dial: u64,
        node: usize,
    },
    ClientTimer {
        client: usize,
        life: u64,
    },
    ClientWakes {
        client: usize,
        late: bool,
    },
    ClientStarts {
        client: usize,
    },
    Task {
        client: usize,
        life: u64,
        task: usize,
        stamp: u64,
    },
    FromDatabase {
        client: usize,
        life: u64,
        task: usize,
        session: SessionKey,
        answer: Answer,
    },
    AtGateway {
        gateway: usize,
        life: u64,
        session: SessionKey,
        message: FromApp,
    },
    Statement {
        pid: Pid,
        gateway: usize,
        session: SessionKey,
        message: FromApp,
    },
    Commit {
        pid: Pid,
        /// The gateway and session that wait for this event's result, if any.
        asked_by: Option<(usize, SessionKey)>,
    },
    HungUp {
        pid: Pid,
    },
    BackendDies {
        pid: Pid,
    },
    BackendGone {
        gateway: usize,
        session: SessionKey,
    },
    StatementDone {
        gateway: usize,
        session: SessionKey,
        answer: Answer,
    },
    AdminCall {
        gateway: usize,
        life: u64,
        link: u64,
        number: u64,
        call: Call,
        patient_until: u64,
    },
    AdminAnswer {
        gateway: usize,
        life: u64,
        link: u64,
        number: u64,
        answer: Reply,
    },
    AdminBreaks {
        gateway: usize,
        life: u64,
    },
    CellTimeout {
        gateway: usize,
        life: u64,
        session: SessionKey,
        round: u64,
    },
    GatewayWakes {
        gateway: usize,
    },
    GatewayStarts {
        gateway: usize,
    },
    DatabaseStarts,
    Flush,
    Fault,
    Flap,
    ReplaceLost,
}

/// A background file operation of a node: making a snapshot, or loading or storing a chunk of one.
#[derive(Debug)]
pub(super) enum FileWork {
    Compact(Box<Compact>),
    LoadChunk(ChunkLoad),
    StoreChunk(Chunk),
}

/// Identifies an application's connection, uniquely across all gateways.
pub(super) type SessionKey = u64;

/// A message from an application to its gateway.
#[derive(Clone, Debug)]
pub(super) enum FromApp {
    Open {
        client: usize,
        life: u64,
        task: usize,
    },
    Show {
        set: Vec<VerifiedTicket>,
        tickets: Option<Vec<String>>,
    },
    Write {
        write: Write,
        explicit: bool,
    },
    Commit,
    Close,
}

#[derive(Clone, Debug)]
pub(super) enum Answer {
    Admitted,
    Stale(String),
    Unavailable,
    /// The database has executed the write, but has not committed it yet.
    Executed,
    Written,
    Denied(Denied),
    Broken,
}
