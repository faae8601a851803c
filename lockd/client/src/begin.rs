//! [`LockGuard::begin`]: begins a database library's own transaction, and presents the tickets in
//! it. Nothing is wrapped. Each library has a submodule, behind its features.

mod answers;
mod sqlx;
#[cfg(feature = "tokio-postgres")]
mod tokio_postgres;

use std::error::Error;
use std::pin::Pin;

use crate::error::{ErrorKind, LostReason};
use crate::fence::FenceRefusal;
use crate::guard::LockGuard;

/// A function that finds a refusal in one library's error, without looking at its sources.
type Classifier = fn(&(dyn Error + 'static)) -> Option<FenceRefusal>;

const CLASSIFIERS: &[Classifier] = &[
    #[cfg(feature = "sqlx-postgres")]
    sqlx::postgres::refusal,
    #[cfg(feature = "sqlx-mysql")]
    sqlx::mysql::refusal,
    #[cfg(feature = "sqlx09-postgres")]
    sqlx::postgres09::refusal,
    #[cfg(feature = "sqlx09-mysql")]
    sqlx::mysql09::refusal,
    #[cfg(feature = "tokio-postgres")]
    tokio_postgres::refusal,
];

impl LockGuard {
    /// Begins a transaction, and presents this guard's [tickets](LockGuard::tickets) in it.
    /// [`Begin`] lists the types of `database`, and the crate's front page has
    /// [an example](crate#fence-a-write). Commit the transaction before you release the lock.
    ///
    /// The transaction cannot commit once the lock's next holder has presented its ticket to this
    /// database, as with `begin`. Until then it can commit, even after a loss.
    ///
    /// Only this transaction is fenced, and other statements on the same pool are not. In MariaDB
    /// and MySQL, DDL commits the transaction; later statements stay fenced, but commit one by one.
    ///
    /// With a lock of the test kit, this presents nothing and needs no gateway.
    ///
    /// # Errors
    /// [`BeginError`]. The transaction is then rolled back.
    pub fn begin<'a, D: Begin + 'a>(&'a self, database: D) -> Beginning<'a, D::Transaction> {
        Box::pin(async move {
            self.check()?;
            let tickets = self.tickets();
            if tickets.is_empty() {
                return Err(BeginError::NoTicket);
            }
            let is_simulated = self.handle.session.shared.clock.is_manual();
            let tickets = (!is_simulated).then_some(Tickets(&tickets));
            let begun = database.begin_fenced(tickets).await;
            // Check the lock again: it may have been lost during the wait for a connection, and a
            // loss is the better explanation of a broken connection.
            self.check()?;
            begun
        })
    }

    /// Returns whether the lock is lost, given the error of a statement or a commit.
    ///
    /// The error alone does not always tell: the fence ends the connection of a stale holder that
    /// has an open transaction, which looks like a restart of the server. If that happens during a
    /// commit, the transaction may have committed before the next holder began.
    ///
    /// `false` does not prove that the lock is held: after a break "at once", the connection can
    /// end before this client learns of the loss.
    #[must_use]
    pub fn is_lost_after(&self, error: &(dyn Error + 'static)) -> bool {
        self.check().is_err() || FenceRefusal::of(error) == Some(FenceRefusal::Stale)
    }
}

impl FenceRefusal {
    /// Finds the gateway's refusal in an error of sqlx or tokio-postgres, or among the sources of
    /// any other error. Needs the library's feature: see [`Begin`].
    #[must_use]
    pub fn of(error: &(dyn Error + 'static)) -> Option<FenceRefusal> {
        let mut chain = std::iter::successors(Some(error), |&error| error.source());
        chain.find_map(|error| CLASSIFIERS.iter().find_map(|classify| classify(error)))
    }
}

/// A pool, connection or new transaction that [`LockGuard::begin`] accepts.
///
/// | library | features | types |
/// |---|---|---|
/// | sqlx 0.8 | `sqlx-postgres`, `sqlx-mysql` | `&Pool`, `&mut` a connection, `Transaction` |
/// | sqlx 0.9 | `sqlx09-postgres`, `sqlx09-mysql` | the same |
/// | tokio-postgres 0.7 | `tokio-postgres` | `&mut Client`, `Transaction` |
///
/// To choose an isolation level, begin the transaction yourself, and pass it before its first
/// statement. Only this crate implements the trait.
#[diagnostic::on_unimplemented(
    message = "`LockGuard::begin` does not accept `{Self}`",
    note = "pass `&pool` or `&mut connection`, and enable the library's feature of lockd-client: \
            `sqlx-postgres` or `sqlx-mysql` for sqlx 0.8, `sqlx09-postgres` or `sqlx09-mysql` for \
            sqlx 0.9, or `tokio-postgres`"
)]
pub trait Begin: Send {
    /// The library's own transaction.
    type Transaction: Send;

    /// Begins the transaction, and presents the tickets, if any.
    #[doc(hidden)]
    fn begin_fenced<'a>(self, tickets: Option<Tickets<'a>>) -> Beginning<'a, Self::Transaction>
    where
        Self: 'a;
}

/// The future of [`LockGuard::begin`]. It is boxed, because the compiler often cannot prove that an
/// opaque future with sqlx's lifetimes is `Send`.
pub type Beginning<'a, T> = Pin<Box<dyn Future<Output = Result<T, BeginError>> + Send + 'a>>;

/// A guard's tickets. The type is not exported, which seals [`Begin`].
#[derive(Clone, Copy)]
pub struct Tickets<'a>(#[allow(dead_code, reason = "only the libraries' modules read it")] &'a str);

/// Why [`LockGuard::begin`] returned no transaction.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BeginError {
    /// The guard has lost its lock.
    #[error("cannot begin a transaction, because the lock is lost: {0}")]
    Lost(LostReason),
    /// The guard has only shared locks, or was acquired without a ticket.
    #[error(
        "this guard has no ticket that fences a transaction: acquire the lock exclusively or as a \
         permit, and without `without_ticket`"
    )]
    NoTicket,
    /// The connection bypasses the gateway, or the gateway fences only guarded tables.
    #[error(
        "no gateway that fences whole transactions has accepted the tickets: connect to the \
         gateway's port; if you do, upgrade the gateway and run `gateway install`"
    )]
    NoGateway,
    /// The gateway refused the tickets.
    #[error("the gateway refused the tickets: {refusal}")]
    Refused {
        /// The gateway's reason. [`FenceRefusal::Stale`] means that the lock is lost.
        refusal: FenceRefusal,
        /// The library's error, with the gateway's own message.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The library failed for another reason, such as a broken connection.
    #[error("cannot begin a transaction: {0}")]
    Database(#[source] Box<dyn Error + Send + Sync>),
}

impl BeginError {
    /// Returns whether the lock is lost. Stop the work then, and acquire the lock again.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        match self {
            BeginError::Lost(_) => true,
            BeginError::Refused { refusal, .. } => *refusal == FenceRefusal::Stale,
            _ => false,
        }
    }

    /// Classifies the error. Never returns [`ErrorKind::Unknown`], because nothing was written.
    ///
    /// - Retry: `Database`, and `Refused { refusal: Unavailable, .. }`, which is the error FN004.
    /// - Definite: all others.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            BeginError::Refused { refusal, .. } => refusal.kind(),
            BeginError::Database(_) => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}

impl From<LostReason> for BeginError {
    fn from(reason: LostReason) -> BeginError {
        BeginError::Lost(reason)
    }
}
