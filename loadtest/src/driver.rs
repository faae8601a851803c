//! What a workload needs of a lock service, so that the same work can be put on any of them.
//!
//! A driver is one client with a session of its own. It is called by one task at a time, and
//! dispatched statically: the harness must cost less than what it measures.

mod any;
pub mod etcd;
pub mod lockd;
pub mod mariadb;
pub mod polling;
pub mod postgres;
pub mod redis;
pub mod redlock;
pub mod zookeeper;

use std::fmt;
use std::future::Future;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

pub use any::{AnyDriver, AnyGuard};

/// A client of a lock service.
pub trait Driver {
    /// A lock that is held.
    type Guard: Guard;

    /// How often its library renews a session in each TTL while it has nothing else to say; 0:
    /// there are no sessions that are renewed.
    fn renewals_per_ttl(&self) -> f64 {
        0.0
    }

    /// Takes the lock, waiting for it as long as it takes.
    ///
    /// # Errors
    /// [`DriverError`], when it was not acquired. The caller may ask again.
    fn acquire(&mut self, lock: &str) -> impl Future<Output = Result<Self::Guard, DriverError>>;

    /// The same of what not every lock service has.
    ///
    /// # Errors
    /// [`DriverError`], also when this one does not have it.
    fn take(&mut self, want: Want<'_>) -> impl Future<Output = Result<Self::Guard, DriverError>> {
        async move {
            match want {
                Want::Exclusive(lock) => self.acquire(lock).await,
                other => Err(DriverError::new(format!("cannot acquire {other:?} here"))),
            }
        }
    }

    /// Gives the lock back.
    ///
    /// # Errors
    /// [`DriverError`], when it is not known whether it was given back.
    fn release(
        &mut self,
        guard: Self::Guard,
    ) -> impl Future<Output = Result<Released, DriverError>>;

    /// Watches a lock, or all whose names begin so, and tells what happens to them until that
    /// fails.
    fn watch(
        &mut self,
        _scope: Scope,
        _name: &str,
        _told: impl FnMut(Told),
    ) -> impl Future<Output = DriverError> {
        async { DriverError::new("cannot watch locks here") }
    }

    /// Ends the session.
    fn close(self) -> impl Future<Output = ()>;
}

/// What a client wants to hold.
#[derive(Clone, Debug)]
pub enum Want<'a> {
    /// A lock in exclusive mode.
    Exclusive(&'a str),
    /// A lock in shared mode.
    Shared(&'a str),
    /// A permit of a semaphore.
    Permit {
        lock: &'a str,
        /// How many it has.
        of: u32,
    },
    /// All of these locks at once.
    All(Vec<&'a str>),
}

/// What is watched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// One lock.
    #[default]
    Lock,
    /// All locks whose names begin alike.
    Prefix,
}

/// An event delivered to a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// Everything that happens from now on will be told.
    Begun,
    /// A lock was granted.
    Granted,
    /// A grant has ended.
    Ended,
    /// Something may have happened that was not told.
    Missed,
}

/// A lock that is held.
pub trait Guard {
    /// Number of the grant, of a service that gives one. It rises from grant to grant.
    fn token(&self) -> Option<u64>;

    /// The same of one of several locks that were acquired at once, in the order in which they were
    /// named.
    fn token_of(&self, _lock: usize) -> Option<u64> {
        self.token()
    }

    /// Which permit of a semaphore this is, counted from 0.
    fn slot(&self) -> usize {
        0
    }

    /// For how long from now the client may rely on holding the lock, if it hears nothing more.
    fn valid_for(&self) -> Duration;

    /// What a gateway wants to see, of a service that gives such a thing.
    fn ticket(&self) -> Option<String> {
        None
    }
}

/// How long a lock may be relied on that has no lease, and is held for as long as its connection
/// lives: longer than any run.
pub const WHILE_CONNECTED: Duration = Duration::from_secs(24 * 60 * 60);

/// Which member of a cluster each client connects to at first, and so whether any is expected to
/// fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// All of them to the first. It stays.
    First,
    /// Each to another one, for members will fail.
    Spread,
}

impl Start {
    /// Number of the member to which this client connects, before it is wrapped around.
    fn of(self, client: usize) -> usize {
        match self {
            Start::First => 0,
            Start::Spread => client,
        }
    }
}

/// What a lock service answered to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The lock was held, and is not any more.
    Yes,
    /// The lock was not held (any more).
    NotHeld,
}

/// An operation that did not come to its end, as counted in the report.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DriverError(pub String);

impl DriverError {
    /// DriverError of this description.
    pub fn new(what: impl fmt::Display) -> DriverError {
        DriverError(what.to_string())
    }
}

/// What tells a holder from all others, where the client has to say it.
fn random_owner() -> String {
    format!("{:032x}", rand::random::<u128>())
}
