//! The I/O that a turn of the core requests from its driver.

use bytes::Bytes;
use lockd_protocol::NodeId;
use paxos::{Entry, LoadId, Message, Output, Slot, SnapshotMeta, WriteBatch};

#[cfg(doc)]
use super::Core;
use super::clients::ConnectionId;
use super::compaction::Compact;
use crate::state::State;

/// The result of a turn, for the driver to carry out.
#[derive(Debug, Default)]
pub struct Work {
    /// To be made durable, in order; each is answered by [`Core::persisted`].
    pub writes: Vec<WriteBatch>,
    /// To be read from the log; each is answered by [`Core::loaded`].
    pub loads: Vec<Load>,
    /// To be read from snapshots; each is answered by [`Core::chunk_loaded`].
    pub chunk_loads: Vec<ChunkLoad>,
    /// Parts of a peer's snapshot to be kept, in order; each is answered by
    /// [`Core::chunk_stored`], and the last one by [`Core::snapshot_ready`] too.
    pub chunks: Vec<Chunk>,
    /// A snapshot to be made; answered by [`Core::snapshot_taken`] or [`Core::compact_failed`].
    pub compact: Option<Compact>,
    /// Other nodes are to be dialled now: see [`Core::peers`].
    pub peers_changed: bool,
    /// An obsolete state, handed over because dropping it is slow.
    pub discarded: Option<Box<State>>,
    /// To be sent to peers.
    pub messages: Vec<(NodeId, Message)>,
    /// Connections with something to write: see [`Core::take_outgoing`].
    pub clients: Vec<ConnectionId>,
    /// Entries that were decided and applied, for a driver that inspects them.
    pub applied: Vec<Entry>,
    /// The leader has missed heartbeats. The driver should probe its machine, and call
    /// [`Core::peer_ended`] if the process is gone.
    pub doubtful_leader: Option<NodeId>,
}

/// Entries to be read from the log.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Given back with the entries.
    pub id: LoadId,
    pub first: Slot,
    pub last: Slot,
    /// At most this many bytes of payload (but at least one entry).
    pub bytes_max: usize,
}

/// Bytes to be read from a snapshot of this node.
#[derive(Clone, Copy, Debug)]
pub struct ChunkLoad {
    /// Given back with the bytes.
    pub id: LoadId,
    pub slot: Slot,
    pub offset: u64,
    pub bytes: usize,
}

/// A part of a peer's snapshot: see [`paxos::Output::StoreChunk`].
#[derive(Clone, Debug)]
pub struct Chunk {
    pub meta: SnapshotMeta,
    /// Where the part begins.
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
            // Dealt with by the core itself.
            Output::Apply(_)
            | Output::Persist(_)
            | Output::Confirmed { .. }
            | Output::RoleChanged(_)
            | Output::Install(_)
            | Output::Membership(_)
            | Output::Repaired(_)
            | Output::Removed(_)
            | Output::Retired => {}
        }
    }
}
