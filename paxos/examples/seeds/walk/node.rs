//! One node of a walk: the production replica, its disk, and the state of its driver.

use std::collections::VecDeque;

use bytes::Bytes;
use lockd_models::checker::Disk;
use paxos::limits::Bounds;
use paxos::{
    Ballot, Config, Entry, EntryKind, Input, LoadId, Membership, NodeId, Replica, Role, Slot,
    SnapshotMeta, Time, Timing, WriteBatch,
};

/// The time of every step. Timers fire only when the walk says so.
pub(super) const NOW: Time = Time(1_000_000);

/// The contents of every snapshot. The checksum in its description stands for the state.
const SNAPSHOT: &[u8] = b"state";

#[derive(Clone)]
pub(super) struct Node {
    pub(super) replica: Replica,
    pub(super) disk: Disk,
    pub(super) writing: Option<WriteBatch>,
    /// The results of reads and of work on snapshots that the replica has not received yet.
    pub(super) results: VecDeque<Input>,
    pub(super) state: State,
    pub(super) is_retired: bool,
    /// The entries that the node has fetched in its present campaign.
    pub(super) fetched: Vec<Entry>,
    /// The index of the node that sent `fetched`.
    pub(super) source: usize,
}

/// The replicated state: a hash of all applied entries.
#[derive(Clone)]
pub(super) struct State {
    pub(super) slot: Slot,
    pub(super) hash: u32,
    pub(super) membership: Membership,
    origin: Ballot,
}

impl State {
    pub(super) fn of(meta: &SnapshotMeta) -> State {
        State {
            slot: meta.slot,
            hash: meta.crc,
            origin: meta.origin,
            membership: meta.membership.clone(),
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        assert_eq!(entry.slot, self.slot.next(), "entries are applied in order");
        self.hash = (self.hash ^ entry.crc).wrapping_mul(0x9e37_79b9);
        (self.slot, self.origin) = (entry.slot, entry.origin);
        if entry.kind == EntryKind::Stop {
            self.membership = Membership::decode(&entry.payload).expect("a sound stop entry");
        }
    }
}

impl Node {
    /// Starts a node from its disk. Returns it with the decided entries that it has to replay.
    pub(super) fn start(
        id: NodeId,
        disk: Disk,
        first: &Membership,
        bounds: Bounds,
    ) -> (Node, Vec<Entry>) {
        let recovered = disk.recovered();
        let replayed = disk.read(disk.covered().next(), recovered.decided);
        let empty = || State {
            slot: Slot::NONE,
            hash: 0,
            origin: Ballot::NONE,
            membership: first.clone(),
        };
        let config = Config {
            node: id,
            seeds: first.members.clone(),
            timing: Timing::default(),
            seed: id.0,
        };
        let mut replica = Replica::new(config, recovered, NOW).expect("a consistent disk");
        replica.tighten(bounds);
        let node = Node {
            replica,
            state: disk.snapshot.as_ref().map_or_else(empty, State::of),
            disk,
            writing: None,
            results: VecDeque::new(),
            is_retired: false,
            fetched: Vec::new(),
            source: 0,
        };
        (node, replayed)
    }

    /// Whether the node leads or campaigns.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.replica.role(), Role::Leader { .. } | Role::Candidate)
    }

    /// Returns the result of the node's oldest piece of disk work, if there is any.
    pub(super) fn finish_work(&mut self) -> Option<Input> {
        self.results.pop_front().or_else(|| {
            let batch = self.writing.take()?;
            self.disk.write(&batch);
            Some(Input::Persisted(batch.id))
        })
    }

    pub(super) fn load(&mut self, id: LoadId, first: Slot, last: Slot) {
        if self.disk.damaged.contains(&first) {
            self.results.push_back(Input::Damaged(first));
        }
        let entries = self.disk.read(first, last);
        self.results.push_back(Input::Loaded { id, entries });
    }

    pub(super) fn load_chunk(&mut self, id: LoadId) {
        let bytes = Bytes::from_static(SNAPSHOT);
        self.results.push_back(Input::ChunkLoaded { id, bytes });
    }

    pub(super) fn store_chunk(&mut self, meta: SnapshotMeta, bytes: &[u8]) {
        let (stored, whole) = (bytes.len() as u64, meta.clone());
        self.results.push_back(Input::ChunkStored { meta, stored });
        if stored == whole.bytes {
            self.results.push_back(Input::SnapshotReady(whole));
        }
    }

    /// Copies the state from memory, whether its last entry is durable here or not.
    pub(super) fn take_snapshot(&mut self) {
        if self.state.slot > Slot::NONE {
            self.results.push_back(Input::SnapshotTaken(SnapshotMeta {
                slot: self.state.slot,
                origin: self.state.origin,
                membership: self.state.membership.clone(),
                bytes: SNAPSHOT.len() as u64,
                crc: self.state.hash,
            }));
        }
    }
}
