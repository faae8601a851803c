//! The safety violations that the checker looks for.

use lockd_models::checker::Disk;
use paxos::NodeId;
use paxos::message::{Body, SyncState};

use crate::node::SetUp;

/// A safety property that a state of the model violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fault {
    /// Two values were applied for one slot.
    TwoValues,
    /// A node applied an entry that is not durable on a quorum of disks.
    NotDurable,
    /// An entry of an older ballot was applied after the first entry of a later ballot's leader.
    Ghost,
    /// A log or a fetch has an entry after an undecided one that it was not proposed after.
    Spliced,
    /// A leader removed an entry from its log.
    LeaderTruncated,
    /// A node's promise is lower than one that it has sent.
    PromiseLowered,
    /// A promise was sent before it was on disk.
    PromiseNotDurable,
    /// An acceptance was sent before it was on disk.
    AcceptanceNotDurable,
    /// A node promised or accepted in an epoch in which it is not a member.
    NotAMember,
    /// A leader confirmed its leadership although a higher ballot had led before the request, or
    /// without knowing all entries applied by then.
    StaleConfirm,
    /// An assertion failed in the replica, or on its contract with the driver.
    Panicked,
}

impl Fault {
    /// Returns the name of the safety property, phrased as a statement that must hold.
    pub(crate) const fn property(self) -> &'static str {
        match self {
            Fault::TwoValues => "one value for each slot",
            Fault::NotDurable => "what is applied is durable at a quorum",
            Fault::Ghost => "nothing of an older ballot comes behind a later leader's entry",
            Fault::Spliced => "undecided entries are a piece of one log",
            Fault::LeaderTruncated => "a leader only appends",
            Fault::PromiseLowered => "a promise is never lowered",
            Fault::PromiseNotDurable => "a promise is durable before it is spoken of",
            Fault::AcceptanceNotDurable => "an acceptance is durable before it is spoken of",
            Fault::NotAMember => "only members promise and accept",
            Fault::StaleConfirm => "a confirm is current",
            Fault::Panicked => "no assertion fails",
        }
    }

    /// Whether users would notice the fault without inspecting disks and messages.
    pub(crate) fn is_outcome(self) -> bool {
        matches!(self, Fault::TwoValues | Fault::Ghost | Fault::StaleConfirm)
    }

    /// Returns the violation, if a message claims a promise or an acceptance that is not on its
    /// sender's disk.
    pub(crate) fn of_message(
        node: NodeId,
        body: &Body,
        disk: &Disk,
        set_up: &SetUp,
    ) -> Option<Fault> {
        let voted = match body {
            Body::Prepare(prepare) => Some(prepare.ballot.epoch),
            Body::Promise(promise) => Some(promise.ballot.epoch),
            Body::Accepted(accepted) => Some(accepted.ballot.epoch),
            _ => None,
        };
        if voted.is_some_and(|epoch| !set_up.votes(node, epoch)) {
            return Some(Fault::NotAMember);
        }
        match body {
            Body::Prepare(prepare) if disk.promised < prepare.ballot => {
                Some(Fault::PromiseNotDurable)
            }
            Body::Promise(promise) if disk.promised < promise.ballot => {
                Some(Fault::PromiseNotDurable)
            }
            Body::Accepted(accepted) => match accepted.standing {
                // A log shorter than acknowledged is allowed after a higher promise, because
                // decided entries may then replace the end of the older log.
                SyncState::Synced { persisted, .. }
                    if disk.promised <= accepted.ballot && disk.end() < persisted
                        || disk.accepted < accepted.ballot =>
                {
                    Some(Fault::AcceptanceNotDurable)
                }
                _ => None,
            },
            _ => None,
        }
    }
}
