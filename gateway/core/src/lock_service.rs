//! The gateway's queries to the lock service: check that a token is still granted, and obtain a
//! fresh one. They are made only to clean up old marks, for a ticket whose mark may have been lost
//! or cleaned up, and for a fenced login. A gateway that has to be the only active one also holds a
//! lock in that service.
//!
//! etcd and ZooKeeper assign a token when a client begins to wait, not at the grant. So a fresh
//! token is the service's next revision or transaction number, never that of a holder's key or
//! node.
//!
//! How a ticket proves that its token was granted is another matter: see
//! [`crate::lock_service::tickets`].

mod etcd;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod lockd;
mod member;
mod place;
mod ticket;
pub mod tickets;
mod zookeeper;

use std::collections::HashSet;

use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};
use lockd_runtime::dates::in_tls_error;

pub use self::etcd::EtcdCell;
pub use self::lockd::LockdCell;
pub use self::zookeeper::ZookeeperCell;
use crate::net::tasks::Boxed;

/// A pending response of the lock service.
pub type Answer<'a, T, E = CellError> = Boxed<'a, Result<T, E>>;

/// The lock service does not answer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the lock service cannot be asked: {}", in_tls_error(.0))]
pub struct CellError(pub String);

/// The operations that a gateway needs from a lock service. `grants` and `draw` must be
/// linearizable: true at some moment between the request and the response.
pub trait Cell: Send + Sync {
    /// Whether the lock is granted under exactly this token now.
    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool>;

    /// Succeeds if a ticket for this claim of a login would allow writes: the lock is granted under
    /// this token now, exclusively or as exactly this permit.
    fn confirm_claim<'a>(&'a self, claim: &'a VerifiedTicket) -> Answer<'a, (), Refusal> {
        Box::pin(async move {
            match self.grants(&claim.lock, claim.token).await {
                Ok(true) => Ok(()),
                Ok(false) => Err(ended(claim)),
                Err(error) => Err(Refusal::Unavailable(error.to_string())),
            }
        })
    }

    /// Given sorted marks, returns their locks that had no holder at some moment during this call.
    /// The result may be incomplete: it only saves calls of [`Cell::grants`] for services that can
    /// list locks.
    fn free_among<'a>(&'a self, _marks: &'a [VerifiedTicket]) -> Answer<'a, HashSet<LockName>> {
        Box::pin(async { Ok(HashSet::new()) })
    }

    /// Returns a token that is higher than every token granted before this call.
    fn draw(&self) -> Answer<'_, Token>;

    /// Waits for a lock for as long as it takes, and holds it for the gateway itself.
    fn hold<'a>(&'a self, lock: &'a LockName) -> Answer<'a, Box<dyn OwnLock>>;
}

/// Returns the refusal of a claim that the lock service does not confirm.
fn ended(claim: &VerifiedTicket) -> Refusal {
    Refusal::Stale {
        lock: claim.lock.clone(),
        presented: claim.token,
        needed: None,
    }
}

/// A lock service that signs no tickets, and so must confirm each presented ticket.
pub trait Witness: Send + Sync {
    /// Returns the service's name, for messages.
    fn name(&self) -> &'static str;

    /// Returns the ticket's lock and token, if the ticket belongs to the lock's holder at some
    /// moment during this call.
    fn confirm<'a>(&'a self, ticket: &'a str) -> Answer<'a, VerifiedTicket, Refusal>;
}

/// A lock that the gateway itself holds. Released on drop.
pub trait OwnLock: Send + Sync {
    /// Returns a token no lower than any granted before this lock: usually the grant's own.
    fn token(&self) -> Token;

    /// Whether the lock is held at this moment.
    ///
    /// # Errors
    /// The reason why the lock can no longer be relied on. The error is permanent.
    fn check(&self) -> Result<(), String>;

    /// Resolves with the reason once the lock can no longer be relied on.
    fn lost(&self) -> Boxed<'_, String>;
}

/// A lock service with fixed responses, for tests.
#[derive(Debug, Clone, Default)]
pub struct StaticCell {
    pub granted: HashSet<(LockName, Token)>,
    /// The token that this test double reports as the lock service's newest, when `draw` is called.
    pub newest: Token,
}

impl Cell for StaticCell {
    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool> {
        let granted = self.granted.contains(&(lock.clone(), token));
        Box::pin(async move { Ok(granted) })
    }

    fn draw(&self) -> Answer<'_, Token> {
        Box::pin(async move { Ok(self.newest) })
    }

    fn hold<'a>(&'a self, _lock: &'a LockName) -> Answer<'a, Box<dyn OwnLock>> {
        let hold: Box<dyn OwnLock> = Box::new(StaticLock(self.newest));
        Box::pin(async move { Ok(hold) })
    }
}

/// A lock that is never lost, for tests.
struct StaticLock(Token);

impl OwnLock for StaticLock {
    fn token(&self) -> Token {
        self.0
    }

    fn check(&self) -> Result<(), String> {
        Ok(())
    }

    fn lost(&self) -> Boxed<'_, String> {
        Box::pin(std::future::pending())
    }
}
