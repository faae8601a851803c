//! The situations that the model check must reach, so that a vacuous check is not trusted.

use lockd_models::checker;

/// A coverage goal that some explored run must reach, or the model check proves little.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Two nodes lead at the same time.
    TwoLeaders,
    /// A candidate fetches a better log than its own, and leads with it.
    LongerLogAdopted,
    /// Undecided entries of an older ballot are accepted again under a newer one.
    Reaccepted,
    /// A leader's message takes effect after another node has led under a higher ballot.
    LateMessage,
    /// A node's crash loses its disk write in flight.
    WriteLost,
    /// A node crashes after a write became durable, but before the node learnt of that.
    WriteKept,
    LeaderCrashed,
    /// A node reads log entries from its disk for a peer.
    Loaded,
    /// An entry of a deposed leader is replaced on a node's disk.
    EntryReplaced,
    /// A node applies a decided command.
    CommandApplied,
    Confirmed,
    /// A leader with the highest ballot confirms its leadership after it took over from another
    /// leader.
    ConfirmedBySuccessor,
    /// A leader learns decided entries that contradict its log.
    LeaderContradicted,
    /// A node installs a snapshot whose last entry is in its log.
    SnapshotMatched,
    /// A node installs a snapshot whose last entry differs from its own in that slot.
    SnapshotContradicted,
    /// An entry is decided in the second epoch, after the change of membership.
    SecondEpochDecided,
    /// The old and the new epoch each have a leader at the same time.
    BothEpochsLed,
    /// A new leader adopts a log whose last entry ends the epoch.
    StopAdopted,
    /// An entry that would have ended the epoch was not decided, and was replaced.
    StopReplaced,
    /// A node that was not an initial member votes.
    JoinerVotes,
    /// A leader that was removed from the membership steps down.
    LeaderRemoved,
}

impl checker::Goal for Goal {
    const ALL: &'static [Goal] = &[
        Goal::TwoLeaders,
        Goal::LongerLogAdopted,
        Goal::Reaccepted,
        Goal::LateMessage,
        Goal::WriteLost,
        Goal::WriteKept,
        Goal::LeaderCrashed,
        Goal::Loaded,
        Goal::EntryReplaced,
        Goal::CommandApplied,
        Goal::Confirmed,
        Goal::ConfirmedBySuccessor,
        Goal::LeaderContradicted,
        Goal::SnapshotMatched,
        Goal::SnapshotContradicted,
        Goal::SecondEpochDecided,
        Goal::BothEpochsLed,
        Goal::StopAdopted,
        Goal::StopReplaced,
        Goal::JoinerVotes,
        Goal::LeaderRemoved,
    ];

    fn index(self) -> u32 {
        self as u32
    }
}

impl Goal {
    pub(crate) fn needs_two_memberships(&self) -> bool {
        *self as u32 >= Goal::SecondEpochDecided as u32
    }
}
