//! The gateway's own idle connections to a server. While the server refuses new ones, because it is
//! full or the password has changed, all callers share the connections that are still open.
//!
//! The pool has no limit of its own: it never has more connections than it had concurrent callers.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::limits::RECONNECT_PAUSE;
use crate::net::upstream::CallError;

pub(crate) struct Pool<T> {
    idle: Mutex<Vec<T>>,
    /// The number of connections in use.
    lent: watch::Sender<usize>,
    /// The time until which callers wait for a connection in use instead of opening one. Callers
    /// hold this lock while they wait, so that they are served in order.
    shares_until: tokio::sync::Mutex<Option<Instant>>,
}

/// Counts a connection as in use until it is dropped.
pub(crate) struct Loan(watch::Sender<usize>);

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.send_modify(|lent| *lent = lent.saturating_sub(1));
    }
}

impl<T> Default for Pool<T> {
    fn default() -> Pool<T> {
        Pool {
            idle: Mutex::default(),
            lent: watch::Sender::default(),
            shares_until: tokio::sync::Mutex::default(),
        }
    }
}

impl<T> Pool<T> {
    /// Returns an idle connection, or else opens one. If that fails, waits for a connection in use.
    /// The caller must apply a timeout.
    ///
    /// # Errors
    /// The error of `open`, if the pool has no connection at all.
    pub(crate) async fn take<F>(&self, open: impl Fn() -> F) -> Result<(T, Loan), CallError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let mut is_refused = false;
        loop {
            if let Some(taken) = self.take_open(is_refused).await {
                return Ok(taken);
            }
            match open().await {
                Ok(connection) => return Ok((connection, self.loan())),
                Err(error) if self.is_empty() => return Err(error),
                Err(error) => tracing::debug!(
                    %error,
                    "cannot open another connection to the server; waiting for one that is in use"
                ),
            }
            is_refused = true;
        }
    }

    /// Returns a connection to the pool. No call may be in flight on it.
    pub(crate) fn put(&self, connection: T, loan: Loan) {
        self.idle().push(connection);
        drop(loan);
    }

    /// Closes the idle connections for which the predicate is false.
    pub(crate) fn retain(&self, keeps: impl Fn(&T) -> bool) {
        self.idle().retain(keeps);
    }

    /// Returns the number of idle connections. Each may have broken unnoticed, and then costs a
    /// call one attempt.
    pub(crate) fn idle_count(&self) -> usize {
        self.idle().len()
    }

    /// Whether no connection is open, idle or in use.
    pub(crate) fn is_empty(&self) -> bool {
        *self.lent.borrow() == 0 && self.idle_count() == 0
    }

    /// Takes an idle connection. Shortly after a refused connection, waits for one.
    async fn take_open(&self, is_refused: bool) -> Option<(T, Loan)> {
        let mut shares_until = self.shares_until.lock().await;
        if is_refused {
            *shares_until = Some(Instant::now() + RECONNECT_PAUSE);
        }
        if let Some(until) = shares_until.filter(|until| Instant::now() < *until) {
            let mut lent = self.lent.subscribe();
            let is_settled = |lent: &usize| *lent == 0 || self.idle_count() > 0;
            drop(timeout_at(until, lent.wait_for(is_settled)).await);
        }
        // Count the loan first, so that the pool does not look empty in between.
        let loan = self.loan();
        let connection = self.idle().pop()?;
        Some((connection, loan))
    }

    fn loan(&self) -> Loan {
        self.lent.send_modify(|lent| *lent += 1);
        Loan(self.lent.clone())
    }

    fn idle(&self) -> MutexGuard<'_, Vec<T>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    fn refused() -> impl Future<Output = Result<u8, CallError>> {
        ready(Err(CallError::Server("too many clients".into())))
    }

    #[tokio::test]
    async fn a_refused_caller_gets_the_connection_in_use() {
        let pool = Pool::default();
        let (first, loan) = pool.take(|| ready(Ok(1))).await.unwrap();
        let returning = async { pool.put(first, loan) };
        let (second, ()) = tokio::join!(biased; pool.take(refused), returning);
        assert_eq!(second.unwrap().0, 1);
    }

    #[tokio::test]
    async fn a_refused_caller_fails_once_the_last_connection_is_gone() {
        let pool = Pool::default();
        let first = pool.take(|| ready(Ok(1))).await.unwrap();
        let (second, ()) = tokio::join!(biased; pool.take(refused), async { drop(first) });
        assert!(second.is_err() && pool.is_empty());
    }
}
