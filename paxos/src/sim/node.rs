//! One simulated node: its clock, its disk, and the driver around its replica.

use crate::interface::Role;
use crate::membership::Membership;
use crate::peer_memory::PeerMemory;
use crate::replica::Replica;
use crate::sim::event::Event;
use crate::sim::invariants::confirm::Question;
use crate::sim::machine::Machine;
use crate::sim::shadow::Shadow;
use crate::sim::storage::Storage;
use crate::stored::WriteBatch;
use crate::types::{Ballot, NodeId, PersistId, Time};

/// A simulated node, whether running or down.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) shadow: Shadow,
    pub(super) storage: Storage,
    /// The membership that the node's store was created with.
    pub(super) founding: Membership,
    pub(super) replica: Option<Replica>,
    /// Whether the node never starts again, because it was removed or its disk cannot be trusted.
    pub(super) gone: bool,
    /// Counts starts, so that events for an earlier run of the node are not delivered to this one.
    pub(super) boot: u32,
    pub(super) clock: Clock,
    pub(super) machine: Machine,
    /// The role that the replica last reported.
    pub(super) role: Role,
    /// Whether the node has fetched entries since it last became a candidate.
    pub(super) fetched: bool,
    /// The node's disk write that is in flight, if any.
    pub(super) writing: Option<WriteBatch>,
    /// A write that a crash interrupted, which may or may not be on disk.
    /// The number counts the store's frames before it.
    pub(super) torn: Option<(WriteBatch, u64)>,
    /// A copy of the state machine for which a snapshot is being written, if any.
    pub(super) snapshotting: Option<Machine>,
    pub(super) questions: Vec<Question>,
    /// The node's record of the disk states that its peers have reported, which reveals a rollback
    /// of their disks.
    pub(super) peers: PeerMemory,
    /// The time until which the node's process is paused.
    pub(super) paused_until: u64,
    /// Whether messages to the node are lost while it is paused.
    pub(super) suspended: bool,
    /// Events that arrived while the node was paused.
    held: Vec<Event>,
    /// Until this time, the network keeps some messages to the node in `late`.
    pub(super) held_back_until: u64,
    /// Messages that the network holds back, and delivers when the node becomes the leader again.
    pub(super) late: Vec<Event>,
    /// If the node starts before this time, it crashes again at once.
    pub(super) storm_until: u64,
    /// When the node's timer fires, in the simulation's true time and not by the node's clock.
    pub(super) timer: u64,
}

/// A simulated node's clock, with its own offset and rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// The simulation's true time at which the node's clock showed `shown`.
    pub(super) since: u64,
    pub(super) shown: u64,
    pub(super) rate_ppm: i64,
}

impl Clock {
    pub(super) fn local(self, now: u64) -> Time {
        let passed = (now - self.since) as i64;
        Time(self.shown + (passed + passed / 1000 * self.rate_ppm / 1000) as u64)
    }

    /// Converts a reading of the node's clock to the simulation's true time, rounded up so that the
    /// clock then shows at least `local`.
    pub(super) fn true_time(self, local: Time) -> u64 {
        let wanted = local.0.saturating_sub(self.shown) as i64;
        let rate = 1_000_000 + self.rate_ppm;
        let passed = wanted / rate * 1_000_000 + wanted % rate * 1_000_000 / rate;
        let rounding = 2 + self.rate_ppm.unsigned_abs() / 1000;
        self.since + passed as u64 + rounding
    }

    /// Changes the clock's rate from `now` on.
    pub(super) fn set_rate(&mut self, now: u64, rate_ppm: i64) {
        *self = Clock {
            since: now,
            shown: self.local(now).0,
            rate_ppm,
        };
    }
}

impl Node {
    pub(super) fn new(id: NodeId, shadow: Shadow, storage: Storage, clock: Clock) -> Node {
        Node {
            id,
            machine: Machine::new(shadow.membership().clone()),
            founding: shadow.membership().clone(),
            shadow,
            storage,
            replica: None,
            gone: false,
            boot: 0,
            clock,
            role: Role::Follower { leader: None },
            fetched: false,
            writing: None,
            torn: None,
            snapshotting: None,
            questions: Vec::new(),
            peers: PeerMemory::default(),
            paused_until: 0,
            suspended: false,
            held: Vec::new(),
            held_back_until: 0,
            late: Vec::new(),
            storm_until: 0,
            timer: u64::MAX,
        }
    }

    /// Crashes the node, which loses everything but its disk. Returns the write in flight; the
    /// caller decides whether it reached the disk.
    pub(super) fn crash(&mut self) -> Option<WriteBatch> {
        self.replica = None;
        self.snapshotting = None;
        self.role = Role::Follower { leader: None };
        // Unread messages are lost with the process.
        self.wake();
        self.timer = u64::MAX;
        self.writing.take()
    }

    /// Queues an event for a paused node.
    pub(super) fn hold(&mut self, event: Event) {
        if !(self.suspended && matches!(event, Event::Deliver { .. })) {
            self.held.push(event);
        }
    }

    /// Resumes the node, and returns the events that arrived meanwhile.
    pub(super) fn wake(&mut self) -> Vec<Event> {
        self.paused_until = 0;
        self.suspended = false;
        std::mem::take(&mut self.held)
    }

    pub(super) fn is_up(&self, boot: u32) -> bool {
        self.replica.is_some() && self.boot == boot
    }

    pub(super) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    /// Returns the ballot of this node's leadership, if that is established.
    pub(super) fn established(&self) -> Option<Ballot> {
        match self.role {
            Role::Leader {
                leadership,
                established: true,
            } => Some(leadership),
            _ => None,
        }
    }

    pub(super) fn is_writing(&self, id: PersistId) -> bool {
        self.writing.as_ref().is_some_and(|batch| batch.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_never_goes_off_before_its_clock_shows_the_time() {
        for rate_ppm in [-50_000, -10_000, -100, -1, 0, 1, 100, 10_000, 50_000] {
            let clock = Clock {
                since: 17,
                shown: 1 << 40,
                rate_ppm,
            };
            for passed in [0, 1, 999, 1_000, 123_456, 99_999_999, 5_000_000_000] {
                let local = Time(clock.shown + passed);
                let at = clock.true_time(local);
                assert!(clock.local(at) >= local, "{rate_ppm} {passed}");
                let early = at.saturating_sub(2_500 + passed / 10_000).max(17);
                assert!(clock.local(early) <= local, "{rate_ppm} {passed}");
            }
        }
    }
}
