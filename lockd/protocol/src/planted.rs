//! Bugs that can be planted in nodes, clients and gateways, to show that the simulator of the
//! whole system, or the model check of the leases, finds them.
//!
//! The bugs are listed here because every crate that can have one depends on this crate. The
//! `planted.rs` beside each crate's manifest contains the code changes. A bug is planted per
//! thread, since a simulation runs on one thread.

use std::cell::Cell;

/// A plausible programming mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Planted {
    /// State: a request that was executed is executed again when it is retried.
    RetryExecutedTwice,
    /// State: the answer of a request is forgotten before the client has acknowledged it.
    DedupEvicted,
    /// State: a release that matches no grant of the session releases its newest grant.
    ReleaseWithoutToken,
    /// State: an ended session stays in the queues, and is granted locks.
    GrantToEndedSession,
    /// State: the last of a queue is served first.
    UnfairQueue,
    /// State: a command's effects differ from node to node.
    NonDeterministicApply,
    /// State: each session has its own token counter.
    TokenPerSession,
    /// Node: a renewal is answered although its session has ended.
    RenewedAfterTheEnd,
    /// Node: a renewal is answered without waiting for a confirmation.
    NoConfirmRound,
    /// Node: a renewal is taken while the expiry of its session is queued.
    RenewedWhileExpiring,
    /// Node: a new leader does not give sessions their full TTL.
    TimersNotRestarted,
    /// Node: a follower answers renewals.
    FollowerAnswers,
    /// Client: the lease counts from the receipt of an answer.
    LeaseFromReceipt,
    /// Client: a repeated renewal has the number of the first, and counts from its own sending.
    RenewalNumberReused,
    /// Client: the lease is shortened by the drift of one clock only.
    MarginOfOneClock,
    /// Gateway: tokens are compared only in memory, not by the database.
    MemoryOnly,
    /// Gateway: admits while older writers are still busy.
    AdmitBeforeDrained,
    /// Gateway: after the database lost its memory, the cell is not asked.
    NoReseed,
    /// State: metadata is changed regardless of the expected version.
    MetadataOfAnyVersion,
    /// Node: a resumed watch skips the events that it missed.
    WatchSkipsAfterReconnect,
    /// Node: a gap in the history is not reported to a watch.
    GapUntold,
    /// Client: the lease of a new session counts from the answer to Open.
    LeaseFromOpened,
    /// Node: a renewal restarts its session's timer when it is answered, not when it comes.
    TimerFromAnswer,
    /// Node: a renewal gives a session half of its TTL.
    ExpiredTooSoon,
    /// Node: a decision to end a session outlives the leadership that took it, and goes into the
    /// log as soon as the next one is established.
    QueueOutlivesLeadership,
    /// State: an expiry counts whichever leadership decided it.
    ExpiryOfAnyLeadership,
    /// Node: a query is answered without waiting for a confirmation.
    AnsweredUnconfirmed,
    /// Node: a session recorded as silent is renewed without clearing that record in the log.
    SilentRenewed,
    /// Node: silent sessions are not recorded in the log. The only harm is that frequent leader
    /// changes keep dead sessions alive; models use this bug to shrink their state space.
    SilenceNotNoted,
    /// Client and node: leases are measured by a clock that a time daemon slews, and by no other.
    SlewedClock,
    /// Node: peers trust a node whose disk was rolled back.
    SetBackDiskVotes,
}

impl Planted {
    /// The bugs that the simulator of the whole system finds.
    pub const ALL: [Planted; 23] = [
        Planted::RetryExecutedTwice,
        Planted::DedupEvicted,
        Planted::ReleaseWithoutToken,
        Planted::GrantToEndedSession,
        Planted::UnfairQueue,
        Planted::NonDeterministicApply,
        Planted::TokenPerSession,
        Planted::RenewedAfterTheEnd,
        Planted::NoConfirmRound,
        Planted::RenewedWhileExpiring,
        Planted::TimersNotRestarted,
        Planted::FollowerAnswers,
        Planted::LeaseFromReceipt,
        Planted::RenewalNumberReused,
        Planted::MarginOfOneClock,
        Planted::MemoryOnly,
        Planted::AdmitBeforeDrained,
        Planted::NoReseed,
        Planted::MetadataOfAnyVersion,
        Planted::WatchSkipsAfterReconnect,
        Planted::GapUntold,
        Planted::SlewedClock,
        Planted::SetBackDiskVotes,
    ];

    /// The bugs that need so many coincidences that only the lease model check looks for them.
    pub const MODELLED: [Planted; 6] = [
        Planted::LeaseFromOpened,
        Planted::TimerFromAnswer,
        Planted::ExpiredTooSoon,
        Planted::QueueOutlivesLeadership,
        Planted::ExpiryOfAnyLeadership,
        Planted::AnsweredUnconfirmed,
    ];
}

thread_local! {
    /// A bit for each bug.
    static BUGS: Cell<u64> = const { Cell::new(0) };
    static NODE: Cell<u64> = const { Cell::new(0) };
}

/// Plants a bug in everything that runs on this thread; `None` removes all bugs.
pub fn plant(bug: Option<Planted>) {
    plant_all(bug.as_slice());
}

/// Plants exactly these bugs on this thread, for cases where one safeguard compensates for the loss
/// of another.
pub fn plant_all(bugs: &[Planted]) {
    let bits = bugs.iter().map(|bug| 1 << *bug as u64);
    BUGS.set(bits.fold(0, |all, bit| all | bit));
}

/// Records which node is about to run on this thread, for bugs that differ between nodes.
pub fn run_as(node: u64) {
    NODE.set(node);
}

/// Whether this bug is planted.
#[must_use]
pub fn has(bug: Planted) -> bool {
    BUGS.get() & 1 << bug as u64 != 0
}

/// Whether the running node has an odd number.
#[must_use]
pub fn is_odd_node() -> bool {
    NODE.get() % 2 == 1
}
