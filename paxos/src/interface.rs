//! The interface between a replica and its driver: configuration, inputs, outputs and status.
//!
//! The driver owns everything that this crate may not touch: the clock, the network, the disk.

use thiserror::Error;

use bytes::Bytes;

use crate::limits::{LEARNER_LAG_MAX, PAYLOAD_BYTES_MAX};
use crate::membership::{Membership, MembershipError};
use crate::message::Message;
use crate::stored::{Recovered, SnapshotMeta, WriteBatch};
use crate::types::{Ballot, ConfirmNumber, Entry, Epoch, LoadId, NodeId, PersistId, Slot};
use crate::validate::is_whole;

/// How a replica is set up.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    pub node: NodeId,
    /// Nodes to ask for the log, besides the known members, while this node is not a member.
    pub seeds: Vec<NodeId>,
    pub timing: Timing,
    /// Seeds the jitter of elections. Give every node and every start another one.
    pub seed: u64,
}

/// A replica's timeouts and intervals, all in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// A leader sends to every peer at least this often.
    pub heartbeat_micros: u64,
    /// A follower that has not heard its leader for this long is unhappy, or after as little as
    /// half of it if the leader has long been punctual. A leader that has not heard a quorum for
    /// this long steps down.
    pub leader_timeout_micros: u64,
    /// After so long without a long gap between the leader's messages, a follower's timeout has
    /// shrunk to half; 0 for a fixed timeout.
    pub calm_micros: u64,
    /// How long a replica without a leader waits for the answers to its pings.
    pub round_micros: u64,
    /// A campaign begins up to this much later than it could, at random.
    pub jitter_micros: u64,
    /// A write that takes longer than this makes a leader step down.
    pub disk_timeout_micros: u64,
    /// How long work may wait to be done together with more; 0 for not at all. A follower that the
    /// quorum does not need gets entries only this often. So if another one stalls, a decision is
    /// late by this much.
    pub batch_micros: u64,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat_micros: 50_000,
            leader_timeout_micros: 500_000,
            calm_micros: 60_000_000,
            round_micros: 100_000,
            jitter_micros: 100_000,
            disk_timeout_micros: 3_000_000,
            batch_micros: 0,
        }
    }
}

/// Why a configuration was refused.
#[derive(Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigError {
    /// The stored membership is invalid.
    #[error("the store's membership: {0}")]
    Membership(#[from] MembershipError),
    /// Node 0 stands for "none" in ballots.
    #[error("node: nodes are numbered from 1")]
    NodeZero,
    /// A duration does not fit the others.
    #[error(
        "timing: heartbeat, round and disk timeout must be above 0, and the leader timeout at \
         least three heartbeats"
    )]
    Timing,
    /// The recovered state contradicts itself.
    #[error("the store is inconsistent: {what}; replace this node")]
    Inconsistent { what: &'static str },
}

/// An event that the driver passes to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// The time that `Replica::next_timer` named has come (harmless at any other time).
    Tick,
    /// A message came. It may be late, repeated or out of order, and from anyone.
    Message {
        /// The peer, as the transport authenticated it.
        from: NodeId,
        message: Message,
    },
    /// The batch is durable. If the write failed, end the process instead.
    Persisted(PersistId),
    /// The entries asked for by [`Output::Load`].
    Loaded {
        id: LoadId,
        /// Contiguous from the first slot requested, but possibly incomplete. Empty if the first
        /// entry is cut off or damaged (also report damage with [`Input::Damaged`]).
        entries: Vec<Entry>,
    },
    /// The decided entry of this slot cannot be read from the store. Another node is asked for it;
    /// a [`WriteBatch`] puts it back.
    Damaged(Slot),
    /// The driver has a snapshot: written, synced, read again and found right. The log may be cut.
    SnapshotTaken(SnapshotMeta),
    /// The bytes asked for by [`Output::LoadChunk`].
    ChunkLoaded {
        id: LoadId,
        /// As many as were asked for; empty if that snapshot is gone or cannot be read.
        bytes: Bytes,
    },
    /// Reports how many bytes of the snapshot in [`Output::StoreChunk`] are stored, counted from
    /// its start. If that is less than before, the transfer resumes from there.
    ChunkStored {
        meta: SnapshotMeta,
        /// The number of bytes stored.
        stored: u64,
    },
    /// A peer's snapshot is complete, durable and verified, and the driver can replace its own
    /// state with it.
    SnapshotReady(SnapshotMeta),
    /// The leader is stopping and asks this replica to take over without waiting for the leader
    /// timeout. Ignored if another node leads by now.
    TakeOver {
        /// The leader that stops.
        from: NodeId,
    },
    /// This peer's machine reports that its process has ended. If the peer led, the replica need
    /// not wait for the leader timeout.
    PeerEnded(NodeId),
}

/// A request or notification from a replica to its driver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Send this message. It may be lost.
    Send { to: NodeId, message: Message },
    /// Write the batch atomically and durably, then report [`Input::Persisted`]. At most one is in
    /// flight.
    Persist(WriteBatch),
    /// These entries are decided: apply them. Each is given once, in order of slots.
    Apply(Vec<Entry>),
    /// Requests that got a number up to this one from `Replica::confirm` may be answered. This
    /// replica led at some time after the number was issued, and all earlier decisions have been
    /// handed out by [`Output::Apply`].
    Confirmed {
        /// The leadership that was confirmed.
        leadership: Ballot,
        /// The highest number confirmed.
        number: ConfirmNumber,
    },
    /// Replace the driver's state with the peer's snapshot reported by [`Input::SnapshotReady`].
    /// The next entries to apply follow that snapshot.
    Install(SnapshotMeta),
    /// Write these bytes of a peer's snapshot to a file, and report [`Input::ChunkStored`]. Once
    /// the whole snapshot is durable and verified, also report [`Input::SnapshotReady`]; if it is
    /// invalid, report [`Input::ChunkStored`] with 0. A driver that still has part of this snapshot
    /// may report its length at once, whatever the offset. Empty bytes at offset 0 ask only for
    /// that length.
    StoreChunk {
        /// The snapshot being fetched. If it changes, discard the parts of the previous one.
        meta: SnapshotMeta,
        /// Where the bytes begin.
        offset: u64,
        bytes: Bytes,
    },
    /// Read bytes of a local snapshot for a peer, then report [`Input::ChunkLoaded`].
    LoadChunk {
        /// Echoed in the answer.
        id: LoadId,
        slot: Slot,
        /// Where the bytes begin.
        offset: u64,
        bytes: usize,
    },
    /// The membership has changed.
    Membership(Membership),
    /// This node has been removed from the cell, which is now in this epoch. The node may be the
    /// only one that knows, so it serves its peers until [`Output::Retired`], also after a restart.
    Removed(Epoch),
    /// No peer needs this removed node any more: end the process.
    Retired,
    /// Damage in this node's store has been repaired from peers' copies.
    Repaired(Slot),
    /// Read entries of the decided log from the store, then report [`Input::Loaded`].
    Load {
        /// Echoed in the answer.
        id: LoadId,
        first: Slot,
        /// The last slot; fewer entries may be given.
        last: Slot,
        /// Bytes of entries at most, as `LogStore::read` counts them, but one entry in any case.
        bytes_max: usize,
    },
    /// The role has changed.
    RoleChanged(Role),
}

/// A replica's role in the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Learns decided entries without a vote, before joining or after removal.
    Learner,
    /// Votes and follows a leader.
    Follower {
        /// The leader, if it has been heard lately.
        leader: Option<NodeId>,
    },
    /// Asks for promises.
    Candidate,
    /// Leads and takes proposals.
    Leader {
        leadership: Ballot,
        /// Whether the `NewLeader` entry is decided, so that confirms can be given.
        established: bool,
    },
}

/// A view of a replica for people and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The ballot of the log.
    pub ballot: Ballot,
    pub membership: Membership,
    /// The newest snapshot, if there is one.
    pub snapshot: Option<SnapshotMeta>,
    /// The last slot that the disk damaged and that is not repaired yet.
    pub damaged: Option<Slot>,
    /// On a leader, nodes without a vote that ask for the log, by node: the last slot that each
    /// has durably.
    pub learners: Vec<(NodeId, Slot)>,
    /// The first slot that is held in memory; older ones are in the store.
    pub first: Slot,
    /// The last slot of the log.
    pub end: Slot,
    /// Everything up to here is known to be decided.
    pub decided: Slot,
    /// On a leader, the progress of each follower, ordered by node.
    pub peers: Vec<PeerStatus>,
    /// A write has been given out and is not durable yet.
    pub write_in_flight: bool,
}

/// A follower's progress, as known to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub node: NodeId,
    /// Whether the follower's log is under the leader's ballot.
    pub synced: bool,
    /// The follower's last slot known to be durable under the leader's ballot.
    pub persisted: Slot,
    /// The next slot to send to the follower.
    pub next: Slot,
    /// Microseconds since the follower was last heard, or since the leadership began.
    pub silent_micros: u64,
}

/// Why a proposal was not taken. It has no effect then, now or later.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// Another node leads, or none does.
    #[error("not the leader (which is {leader:?})")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The membership is being changed. Retry with the leader of the next one.
    #[error("the membership is being changed; retry in a moment")]
    Stopping,
    /// Too much is proposed and not decided. Retry when entries have been applied.
    #[error("too many undecided proposals; retry when some have been decided")]
    Busy,
    /// The payload is larger than [`PAYLOAD_BYTES_MAX`].
    #[error("payload of {bytes} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")]
    TooLarge { bytes: usize },
}

/// This replica does not lead.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("not the leader (which is {leader:?})")]
pub struct NotLeader {
    /// The leader, if known.
    pub leader: Option<NodeId>,
}

/// Why a change of the membership was not begun. It has no effect then, now or later.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReconfigureError {
    /// This replica does not lead, or its leadership is not established yet.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// Another change has begun.
    #[error("the membership is being changed already; retry when that is done")]
    Stopping,
    /// The new membership is invalid.
    #[error(transparent)]
    Invalid(#[from] MembershipError),
    /// The new membership equals the present one.
    #[error("nothing would change")]
    Unchanged,
    /// A node that is to join has a number that was given before.
    #[error(
        "node {node}: numbers up to {newest} have been given, each for good; prepare the node \
         with a higher one"
    )]
    NumberUsed {
        node: NodeId,
        /// The highest number given.
        newest: NodeId,
    },
    /// A node that is to join has not shown up, or is still learning.
    #[error(
        "node {node} has {durable} of {decided} entries; it may join when it is at most \
         {LEARNER_LAG_MAX} behind: start it and wait"
    )]
    NotCaughtUp {
        node: NodeId,
        /// The last slot that the node is known to have.
        durable: Slot,
        /// The last slot decided.
        decided: Slot,
    },
}

impl Config {
    /// Checks the configuration by itself and against the recovered state.
    pub(crate) fn validate(&self, recovered: &Recovered) -> Result<(), ConfigError> {
        if self.node == NodeId(0) {
            return Err(ConfigError::NodeZero);
        }
        if recovered.membership != Membership::none() {
            recovered.membership.validate()?;
        }
        self.timing.validate()?;
        recovered.validate()
    }
}

impl Timing {
    fn validate(&self) -> Result<(), ConfigError> {
        let positive =
            self.heartbeat_micros > 0 && self.round_micros > 0 && self.disk_timeout_micros > 0;
        let patient = self.leader_timeout_micros / 3 >= self.heartbeat_micros;
        if positive && patient {
            Ok(())
        } else {
            Err(ConfigError::Timing)
        }
    }
}

impl Recovered {
    fn validate(&self) -> Result<(), ConfigError> {
        let inconsistent = |what| Err(ConfigError::Inconsistent { what });
        if self.accepted > self.promised {
            return inconsistent("its log is of a higher ballot than it promised");
        }
        if self.promised.epoch > self.membership.epoch {
            return inconsistent("it promised a ballot of a membership that it does not know");
        }
        let base = self.snapshot.as_ref().map_or(Slot::NONE, |meta| meta.slot);
        if base > self.decided || self.first > base.next() {
            return inconsistent("its log does not follow its snapshot");
        }
        let mut slot = self.decided;
        for entry in &self.entries {
            slot = slot.next();
            if entry.slot != slot {
                return inconsistent("its log has a gap");
            }
            if !is_whole(entry) {
                return inconsistent("an entry's checksum does not fit");
            }
        }
        if self.claimed < slot {
            return inconsistent("it accepted less than it holds");
        }
        Ok(())
    }
}
