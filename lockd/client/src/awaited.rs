//! Awaiting a [`LockBuilder`] itself, with an error that names the locks.

use std::fmt;
use std::pin::Pin;

use lockd_protocol::LockName;

use crate::error::{AcquireError, ErrorKind};
use crate::guard::LockGuard;
use crate::lock::LockBuilder;

/// How many lock names a message shows.
const NAMES_SHOWN: usize = 4;

/// Acquires the locks as [`LockBuilder::acquire`] does, but the error also names them.
impl IntoFuture for LockBuilder {
    type Output = Result<LockGuard, NotAcquired>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let locks = self.names();
        let named = |error| NotAcquired { locks, error };
        Box::pin(async move { self.acquire().await.map_err(named) })
    }
}

/// An [`AcquireError`] with the names of the locks. `?` converts it to that error.
///
/// It is a type of its own, because programs match on variants such as [`AcquireError::TimedOut`],
/// which therefore cannot gain a field.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotAcquired {
    /// The requested locks; empty if a name was invalid.
    pub locks: Vec<LockName>,
    /// Why the locks were not acquired.
    pub error: AcquireError,
}

impl NotAcquired {
    /// See [`AcquireError::is_busy`].
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.error.is_busy()
    }

    /// See [`AcquireError::kind`].
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.error.kind()
    }
}

impl fmt::Display for NotAcquired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("cannot acquire")?;
        for (place, name) in self.locks.iter().take(NAMES_SHOWN).enumerate() {
            write!(f, "{} {name:?}", if place == 0 { "" } else { "," })?;
        }
        match self.locks.len() {
            0 => f.write_str(" the lock")?,
            1..=NAMES_SHOWN => {}
            all => write!(f, " and {} more", all - NAMES_SHOWN)?,
        }
        write!(f, ": {}", self.error)
    }
}

impl std::error::Error for NotAcquired {}

impl From<NotAcquired> for AcquireError {
    fn from(named: NotAcquired) -> AcquireError {
        named.error
    }
}
