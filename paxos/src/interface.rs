//! The interface between a replica and its driver: configuration, inputs, outputs and status.
//!
//! The driver owns everything that this crate may not touch: the clock, the network, the disk.

use thiserror::Error;

use bytes::Bytes;

use crate::limits::{LEARNER_LAG_MAX, PATIENCE_TIMEOUTS_MAX, PAYLOAD_BYTES_MAX};
use crate::membership::{Membership, MembershipError};
use crate::message::{Message, Slowness, TakeOver};
use crate::stored::{Recovered, SnapshotMeta, WriteBatch};
use crate::types::{Ballot, ConfirmNumber, Entry, Epoch, LoadId, NodeId, PersistId, Slot, Time};
use crate::validate::is_whole;

/// The configuration of a Paxos replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    pub node: NodeId,
    /// Nodes to ask for the log, besides the known members, while this node is not a member.
    pub seeds: Vec<NodeId>,
    pub timing: Timing,
    /// The seed for the random delays of elections. Use a different one for every node and every
    /// start.
    pub seed: u64,
}

/// A replica's timeouts and intervals, all in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// A leader sends to every peer at least this often.
    pub heartbeat_micros: u64,
    /// A follower that has not heard its leader for this long starts an election, or after as
    /// little as half of it if the leader has long been punctual. A leader that has not heard a
    /// quorum for this long steps down. Both wait longer while the quorum answers late.
    pub leader_timeout_micros: u64,
    /// A follower's leader timeout shrinks to half after the leader's messages have had no long gap
    /// for this long; 0 keeps the timeout fixed.
    pub calm_micros: u64,
    /// The interval between the pings of a replica that has no leader, or a slow quorum.
    pub round_micros: u64,
    /// The longest random delay before a replica campaigns for leadership.
    pub jitter_micros: u64,
    /// A write that takes longer than this makes a leader step down.
    pub disk_timeout_micros: u64,
    /// How long work may be delayed for batching; 0 disables the delay. A follower that the quorum
    /// does not need gets entries only this often, so if a faster follower stalls, a decision is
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
    /// The node's number is 0, which is reserved for "none" in ballots.
    #[error("node: nodes are numbered from 1")]
    NodeZero,
    /// One of the configured timeouts or intervals is inconsistent with the others.
    #[error(
        "timing: heartbeat, round and disk timeout must be above 0, and the leader timeout at \
         least three heartbeats"
    )]
    Timing,
    /// The state recovered from the store contradicts itself.
    #[error(
        "the store is inconsistent: {what}; the data on this node's disk cannot be trusted, so \
         replace this node"
    )]
    Inconsistent { what: &'static str },
}

/// An event that the driver passes to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// The time returned by `Replica::next_timer` has come. A tick at any other time is harmless.
    Tick,
    /// A message arrived from the network. It may be late, duplicated or out of order, and from any
    /// node.
    Message {
        /// The message's sender, as authenticated by the transport.
        from: NodeId,
        message: Message,
    },
    /// The driver reports that a write batch is durable. If the write failed, it must end the
    /// process instead.
    Persisted(PersistId),
    /// The log entries that the driver has read from the store for [`Output::Load`].
    Loaded {
        id: LoadId,
        /// The entries read: contiguous from the first slot requested, but possibly incomplete.
        /// Empty if the first entry is compacted or damaged (also report damage with
        /// [`Input::Damaged`]).
        entries: Vec<Entry>,
    },
    /// The decided entry of this slot cannot be read from the store. Another node is asked for it;
    /// a [`WriteBatch`] puts it back.
    Damaged(Slot),
    /// The driver has written, synced and verified a snapshot, so the log before it may be
    /// compacted.
    SnapshotTaken(SnapshotMeta),
    /// The snapshot bytes that the driver has read for [`Output::LoadChunk`].
    ChunkLoaded {
        id: LoadId,
        /// The requested bytes of the snapshot; empty if that snapshot is gone or cannot be read.
        bytes: Bytes,
    },
    /// Reports how many bytes of the snapshot in [`Output::StoreChunk`] are stored, counted from
    /// its start. If that is less than before, the transfer resumes from there.
    ChunkStored {
        meta: SnapshotMeta,
        /// How many bytes of the incoming snapshot are stored.
        stored: u64,
    },
    /// A peer's snapshot is complete, durable and verified, and the driver can replace its own
    /// state with it.
    SnapshotReady(SnapshotMeta),
    /// The leader is stopping and asks this replica to take over without waiting for the leader
    /// timeout. Ignored if another node leads by now.
    TakeOver {
        /// The leader that is shutting down and hands over.
        from: NodeId,
    },
    /// This peer's machine reports that its process has ended. If the peer led, the replica need
    /// not wait for the leader timeout.
    PeerEnded(NodeId),
}

/// A request or notification from a replica to its driver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Asks the driver to send a message to a peer. Delivery need not be reliable.
    Send { to: NodeId, message: Message },
    /// Write the batch atomically and durably, then report [`Input::Persisted`]. At most one is in
    /// flight.
    Persist(WriteBatch),
    /// These entries are decided: apply them. Each is given once, in order of slots.
    Apply(Vec<Entry>),
    /// Requests that got a number up to this one from `Replica::confirm` may be answered. This
    /// replica was still the leader at some time after the number was issued, and all earlier
    /// decisions have been handed out by [`Output::Apply`].
    Confirmed {
        /// The ballot of the leadership that a quorum has confirmed.
        leadership: Ballot,
        /// The highest number from `Replica::confirm` that a quorum has acknowledged.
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
        /// The offset of the chunk within the snapshot, in bytes.
        offset: u64,
        bytes: Bytes,
    },
    /// Read bytes of a local snapshot for a peer, then report [`Input::ChunkLoaded`].
    LoadChunk {
        /// The ID of this read, which the driver repeats in its answer.
        id: LoadId,
        slot: Slot,
        /// The offset of the chunk within the snapshot, in bytes.
        offset: u64,
        bytes: usize,
    },
    /// Tells the driver that the cell's membership has changed.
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
        /// The ID of this read, which the driver repeats in its answer.
        id: LoadId,
        first: Slot,
        /// The last slot to read; the driver may return fewer entries.
        last: Slot,
        /// The most bytes of entries to read, as `LogStore::read` counts them. At least one entry
        /// is read.
        bytes_max: usize,
    },
    /// Tells the driver that the replica's role has changed.
    RoleChanged(Role),
    /// For the driver's log: this leader is slow, and has begun to ask for a successor.
    AskedToTakeOver(Slowness),
    /// For the driver's log: this leader is slow, but stays, because it has replaced a slow leader
    /// too recently.
    SlowDuringProbation(Slowness),
    /// For the driver's log: this replica campaigns at the request of its slow leader.
    TakingOver(TakeOver),
}

/// A replica's role in the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The replica learns decided entries but does not vote, before it joins or after its removal.
    Learner,
    /// The replica votes and follows a leader.
    Follower {
        /// The leader that this follower has heard recently, if any.
        leader: Option<NodeId>,
    },
    /// The replica is asking its peers for promises, to become the leader.
    Candidate,
    /// The replica is the leader and takes proposals.
    Leader {
        leadership: Ballot,
        /// Whether the leader's first entry, `NewLeader`, is decided. Only then can its leadership
        /// be confirmed.
        established: bool,
    },
}

/// A replica's status, for operators and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// The highest ballot that the replica has promised.
    pub promised: Ballot,
    /// The ballot under which the replica's log was accepted.
    pub ballot: Ballot,
    pub membership: Membership,
    /// The replica's newest snapshot, if there is one.
    pub snapshot: Option<SnapshotMeta>,
    /// The last slot that the disk damaged and that is not repaired yet.
    pub damaged: Option<Slot>,
    /// On a leader, each non-voting node that asks for the log, with its last durable slot, ordered
    /// by node.
    pub learners: Vec<(NodeId, Slot)>,
    /// The first log slot that is held in memory; older ones are in the store.
    pub first: Slot,
    /// The last slot of the log.
    pub end: Slot,
    /// The last slot up to which the log is known to be decided.
    pub decided: Slot,
    /// On a leader, the progress of each follower, ordered by node.
    pub peers: Vec<PeerStatus>,
    /// Whether a disk write has been requested and is not durable yet.
    pub write_in_flight: bool,
}

/// A follower's progress, as known to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub node: NodeId,
    /// Whether the follower has accepted its log under the leader's ballot.
    pub synced: bool,
    /// The follower's last slot known to be durable under the leader's ballot.
    pub persisted: Slot,
    /// The next slot to send to the follower.
    pub next: Slot,
    /// Microseconds since the follower was last heard, or since the leadership began.
    pub silent_micros: u64,
}

/// A peer's answer to a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAnswer {
    /// When the answer arrived.
    pub at: Time,
    pub round_trip_micros: u64,
    /// Whether the peer was a leader or a candidate, or heard one.
    pub happy: bool,
    /// Whether the peer's disk was responsive and intact.
    pub can_vote: bool,
}

/// Why a proposal was refused. A refused proposal never takes effect.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// This node is not the leader: another node is, or no node is.
    #[error("not the leader (which is {leader:?})")]
    NotLeader {
        /// The current leader, if this replica knows it.
        leader: Option<NodeId>,
    },
    /// The membership is being changed. Retry with the leader of the next one.
    #[error("the membership is being changed; retry in a moment")]
    Stopping,
    /// Too many proposals are still undecided. Retry when entries have been applied.
    #[error("too many undecided proposals; retry when some have been decided")]
    Busy,
    /// The payload is larger than [`PAYLOAD_BYTES_MAX`].
    #[error("payload of {bytes} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")]
    TooLarge { bytes: usize },
}

/// The error for a request that only the leader can serve, made to a replica that is not the
/// leader.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("not the leader (which is {leader:?})")]
pub struct NotLeader {
    /// The current leader, if this replica knows it.
    pub leader: Option<NodeId>,
}

/// Why a change of the membership was refused. A refused change never takes effect.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReconfigureError {
    /// This replica does not lead, or its leadership is not established yet.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// Another change of the membership is already in progress.
    #[error("the membership is being changed already; retry when that is done")]
    Stopping,
    /// The new membership is invalid.
    #[error(transparent)]
    Invalid(#[from] MembershipError),
    /// The new membership equals the present one.
    #[error("nothing would change")]
    Unchanged,
    /// A joining node has a node number that was already used.
    #[error(
        "node {node}: numbers up to {newest} have been given, each for good; prepare the node \
         with a higher one"
    )]
    NumberUsed {
        node: NodeId,
        /// The highest node number that any member has had.
        newest: NodeId,
    },
    /// A joining node has not contacted the leader, or has not caught up with the log yet.
    #[error(
        "node {node} has {durable} of {decided} entries; it may join when it is at most \
         {LEARNER_LAG_MAX} behind: start it and wait"
    )]
    NotCaughtUp {
        node: NodeId,
        /// The last log slot that the joining node is known to have.
        durable: Slot,
        /// The last log slot that the cell has decided.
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
    /// Returns the longest wait for a slow quorum, in microseconds.
    #[must_use]
    pub fn longest_patience(&self) -> u64 {
        self.timeouts(PATIENCE_TIMEOUTS_MAX)
    }

    /// Returns the length of `count` leader timeouts, in microseconds.
    #[must_use]
    pub fn timeouts(&self, count: u64) -> u64 {
        self.leader_timeout_micros.saturating_mul(count)
    }

    /// Whether a round trip or a write exceeds half the leader timeout.
    pub(crate) fn is_late(&self, micros: u64) -> bool {
        micros > self.leader_timeout_micros / 2
    }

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
            return inconsistent(
                "its log is from a later leader election (ballot) than its last vote",
            );
        }
        if self.promised.epoch > self.membership.epoch {
            return inconsistent(
                "it voted in a leader election (ballot) of a membership that it does not know",
            );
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
                return inconsistent("a log entry does not match its checksum");
            }
        }
        if self.claimed < slot {
            return inconsistent("its log has more entries than it has recorded as accepted");
        }
        Ok(())
    }
}
