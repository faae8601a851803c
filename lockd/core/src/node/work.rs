//! The I/O that one run of the node's core requests from its driver.

use bytes::Bytes;
use lockd_protocol::NodeId;
use paxos::{Entry, LoadId, Message, Output, Slot, SnapshotMeta, WriteBatch};

#[cfg(doc)]
use super::Core;
use super::clients::ConnectionId;
use super::compaction::Compact;
use crate::state::State;

/// The I/O that the driver must perform after one run of the node's core.
#[derive(Debug, Default)]
pub struct Work {
    /// Writes that the driver must make durable, in order; it answers each with
    /// [`Core::persisted`].
    pub writes: Vec<WriteBatch>,
    /// Entries that the driver must read from the log; it answers each request with
    /// [`Core::loaded`].
    pub loads: Vec<Load>,
    /// Chunks that the driver must read from snapshots; it answers each request with
    /// [`Core::chunk_loaded`].
    pub chunk_loads: Vec<ChunkLoad>,
    /// Chunks of a peer's snapshot that the driver must store, in order; it answers each with
    /// [`Core::chunk_stored`], and the last one also with [`Core::snapshot_ready`].
    pub chunks: Vec<Chunk>,
    /// A snapshot to be made; answered by [`Core::snapshot_taken`] or [`Core::compact_failed`].
    pub compact: Option<Compact>,
    /// True if the set of nodes that the driver must dial has changed: see [`Core::peers`].
    pub peers_changed: bool,
    /// An obsolete lock state, handed to the driver because dropping it is slow.
    pub discarded: Option<Box<State>>,
    /// Paxos messages that the driver must send, each with its recipient.
    pub messages: Vec<(NodeId, Message)>,
    /// Connections with something to write: see [`Core::take_outgoing`].
    pub clients: Vec<ConnectionId>,
    /// Entries that were decided and applied, for a driver that inspects them.
    pub applied: Vec<Entry>,
    /// The leader has missed heartbeats. The driver should probe its machine, and call
    /// [`Core::peer_ended`] if the process is gone.
    pub doubtful_leader: Option<NodeId>,
}

/// A request for the driver to read entries from the log.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The id of this read, which the driver returns with the entries.
    pub id: LoadId,
    pub first: Slot,
    pub last: Slot,
    /// The maximum bytes of payload to read from the log; at least one entry is read anyway.
    pub bytes_max: usize,
}

/// A request for the driver to read bytes from one of this node's snapshots.
#[derive(Clone, Copy, Debug)]
pub struct ChunkLoad {
    /// The id of this read, which the driver returns with the snapshot's bytes.
    pub id: LoadId,
    pub slot: Slot,
    pub offset: u64,
    pub bytes: usize,
}

/// A part of a peer's snapshot: see [`paxos::Output::StoreChunk`].
#[derive(Clone, Debug)]
pub struct Chunk {
    pub meta: SnapshotMeta,
    /// The byte offset of this chunk within the snapshot.
    pub offset: u64,
    pub bytes: Bytes,
}

impl Work {
    /// Adds a replica output that the driver must carry out.
    pub(super) fn take_order(&mut self, order: Output) {
        match order {
            Output::Send { to, message } => self.messages.push((NodeId(to.0), message)),
            Output::Load {
                id,
                first,
                last,
                bytes_max,
            } => self.loads.push(Load {
                id,
                first,
                last,
                bytes_max,
            }),
            Output::LoadChunk {
                id,
                slot,
                offset,
                bytes,
            } => self.chunk_loads.push(ChunkLoad {
                id,
                slot,
                offset,
                bytes,
            }),
            Output::StoreChunk {
                meta,
                offset,
                bytes,
            } => self.chunks.push(Chunk {
                meta,
                offset,
                bytes,
            }),
            // The core handles these outputs of the replica itself, so the driver never sees them.
            Output::Apply(_)
            | Output::Persist(_)
            | Output::Confirmed { .. }
            | Output::RoleChanged(_)
            | Output::Install(_)
            | Output::Membership(_)
            | Output::Repaired(_)
            | Output::Removed(_)
            | Output::AskedToTakeOver(_)
            | Output::SlowDuringProbation(_)
            | Output::TakingOver(_)
            | Output::Retired => {}
        }
    }
}
