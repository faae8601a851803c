//! The systems under test: each way of taking a lock, used to guard a row as its users would.

use lockd_harness::names::Named as _;

use crate::peer::Peer;

/// A way of guarding a database row: a lock implementation and a route to the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct System {
    /// How the lock is taken.
    pub peer: Peer,
    /// The route by which a lock holder reaches its database row.
    pub way: Way,
}

/// The route by which a lock holder reaches its database row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Way {
    /// The holder writes its row on a separate connection, which knows nothing of the lock.
    Apart,
    /// The holder writes its row through the gateway, under the lock's ticket.
    Gateway,
    /// The holder writes its row on the connection that holds the lock.
    SameConnection,
}

impl System {
    /// Returns every way of guarding a row with this lock implementation.
    #[must_use]
    pub fn of(peer: Peer) -> Vec<System> {
        let ways: &[Way] = match peer {
            Peer::Lockd | Peer::Etcd | Peer::ZookeeperCurator => &[Way::Gateway, Way::Apart],
            Peer::PostgresAdvisory => &[Way::Apart, Way::SameConnection],
            // `SELECT ... FOR UPDATE` locks the written row itself, so the write must use the
            // connection that holds the lock.
            Peer::PostgresForUpdate => &[Way::SameConnection],
            _ => &[Way::Apart],
        };
        ways.iter().map(|&way| System { peer, way }).collect()
    }

    /// Returns the system's name in reports.
    #[must_use]
    pub fn name(self) -> String {
        let name = self.peer.name();
        match self.way {
            Way::Apart => name,
            Way::Gateway => format!("{name}+gateway"),
            Way::SameConnection => format!("{name}, same connection"),
        }
    }

    /// Whether the lock is stored in the same database server as the guarded row.
    #[must_use]
    pub fn lock_is_with_the_row(self) -> bool {
        matches!(self.peer, Peer::PostgresAdvisory | Peer::PostgresForUpdate)
    }
}

/// A fault that hits a holder between reading the row and writing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Accident {
    /// The holder's process is paused (SIGSTOP) for longer than its lease.
    Pause,
    /// The holder is partitioned from the lock service, but can still reach its database row.
    Partition,
    /// The wall clocks of the lock service's servers jump ahead by an hour.
    ServerClock,
    /// The holder's wall clock is an hour behind.
    HolderClock,
    /// The lock service's leader, or its one server, is killed and started again.
    Failover,
}

impl Accident {
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Accident::Pause => "the holder is paused (SIGSTOP) past its lease",
            Accident::Partition => "the holder is cut off from the lock service, not from the row",
            Accident::ServerClock => "the lock servers' wall clocks jump an hour ahead",
            Accident::HolderClock => "the holder's wall clock is an hour behind",
            Accident::Failover => "the lock service's leader or only server is killed",
        }
    }

    /// Returns whether, under this fault, the next holder waits for the lease to end. Under the
    /// other faults it waits less, so that any grant must be due to the fault.
    #[must_use]
    pub fn outlasts_the_lease(self) -> bool {
        matches!(self, Accident::Pause | Accident::Partition)
    }

    /// Returns the reason why this fault cannot be injected into the lock system, if there is one.
    #[must_use]
    pub fn impossible(self, system: System) -> Option<&'static str> {
        match (self, system.peer) {
            (Accident::ServerClock, Peer::Etcd) => {
                Some("libfaketime cannot move etcd's clock, because etcd bypasses the C library")
            }
            (Accident::ServerClock, Peer::ZookeeperHerd | Peer::ZookeeperCurator) => {
                Some("ZooKeeper's Java virtual machine does not start under libfaketime")
            }
            _ => None,
        }
    }
}
