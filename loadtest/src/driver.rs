//! The interface between workloads and lock services, so that any workload can run on any service.
//!
//! A driver is one client, usually with a session of its own. It is called by one task at a time,
//! and dispatched statically: the harness must cost less than what it measures.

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

    /// Returns how many times per TTL the library renews an idle session, or 0 if it has no
    /// sessions.
    fn renewals_per_ttl(&self) -> f64 {
        0.0
    }

    /// Takes the lock, waiting for it as long as it takes.
    ///
    /// # Errors
    /// [`DriverError`], if the lock was not acquired. The caller may retry.
    fn acquire(&mut self, lock: &str) -> impl Future<Output = Result<Self::Guard, DriverError>>;

    /// Acquires any [`Want`]. By default, only exclusive locks are supported.
    ///
    /// # Errors
    /// [`DriverError`], also if the service does not support this kind of lock.
    fn take(&mut self, want: Want<'_>) -> impl Future<Output = Result<Self::Guard, DriverError>> {
        async move {
            match want {
                Want::Exclusive(lock) => self.acquire(lock).await,
                other => Err(DriverError::new(format!(
                    "this service's driver cannot acquire {other:?}: choose another workload"
                ))),
            }
        }
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// [`DriverError`], if the outcome is unknown.
    fn release(
        &mut self,
        guard: Self::Guard,
    ) -> impl Future<Output = Result<Released, DriverError>>;

    /// Watches a lock or a prefix, and passes each event to a callback until the watch fails.
    fn watch(
        &mut self,
        _scope: Scope,
        _name: &str,
        _told: impl FnMut(Told),
    ) -> impl Future<Output = DriverError> {
        async {
            DriverError::new("this service's driver cannot watch locks: choose another workload")
        }
    }

    /// Ends the session.
    fn close(self) -> impl Future<Output = ()>;
}

/// A request for one or more locks.
#[derive(Clone, Debug)]
pub enum Want<'a> {
    /// A lock in exclusive mode.
    Exclusive(&'a str),
    /// A lock in shared mode.
    Shared(&'a str),
    /// A permit of a semaphore.
    Permit {
        lock: &'a str,
        /// The semaphore's number of permits.
        of: u32,
    },
    /// All of these locks at once.
    All(Vec<&'a str>),
}

/// The scope of a watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// The watch covers one lock.
    #[default]
    Lock,
    /// The watch covers all locks with a common name prefix.
    Prefix,
}

/// An event delivered to a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// The watch is established, and reports every later change.
    Begun,
    /// A lock was granted.
    Granted,
    /// A grant has ended.
    Ended,
    /// Events may have been missed.
    Missed,
}

/// A lock that is held.
pub trait Guard {
    /// Returns the grant's token, if the service has tokens. Tokens rise from grant to grant.
    fn token(&self) -> Option<u64>;

    /// Returns the token of one of several locks acquired at once, by its index in the request.
    fn token_of(&self, _lock: usize) -> Option<u64> {
        self.token()
    }

    /// Returns the index of the semaphore permit, from 0.
    fn slot(&self) -> usize {
        0
    }

    /// Returns how much longer the client may rely on the lock without a renewal.
    fn valid_for(&self) -> Duration;

    /// Returns the ticket to present to a gateway, if the service has tickets.
    fn ticket(&self) -> Option<String> {
        None
    }
}

/// The validity of a lock that has no lease and lasts as long as its connection: longer than any
/// run.
pub const WHILE_CONNECTED: Duration = Duration::from_secs(24 * 60 * 60);

/// The cluster member that each client first connects to, which also tells the driver whether to
/// expect member failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// All clients connect to the first member, which is not expected to fail.
    First,
    /// Clients spread over the members, which are expected to fail.
    Spread,
}

impl Start {
    /// Returns the index of the cluster member that this client connects to first, to be taken
    /// modulo the cluster size.
    fn of(self, client: usize) -> usize {
        match self {
            Start::First => 0,
            Start::Spread => client,
        }
    }
}

/// A lock service's answer to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The lock was held and is now released.
    Yes,
    /// The service reported that the released lock was not held, or no longer held.
    NotHeld,
}

/// A failed operation. The report counts errors by their message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DriverError(pub String);

impl DriverError {
    pub fn new(what: impl fmt::Display) -> DriverError {
        DriverError(what.to_string())
    }
}

/// Returns a unique owner ID, for recipes in which the client supplies one.
fn random_owner() -> String {
    format!("{:032x}", rand::random::<u128>())
}
