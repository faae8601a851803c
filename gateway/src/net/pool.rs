//! The gateway's own idle connections to a server. While the server refuses new ones, because it is
//! full or the password has changed, all callers share the connections that are still open.
//!
//! The pool has no limit of its own: it never has more connections than it had concurrent callers.
//! Callers get the most recently used connection, so the others become idle and are closed.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits::{
    IDLE_SEARCH_PAUSE, OWN_CONNECTION_IDLE_MAX, PERIODIC_TURN_WAIT, RECONNECT_PAUSE,
};
use crate::net::upstream::CallError;

pub(crate) struct Pool<T> {
    /// The connections that are not in use, each with the time of its return, oldest first.
    idle: Mutex<Vec<(T, Instant)>>,
    /// The number of connections in use.
    lent: watch::Sender<usize>,
    /// The time until which callers wait for a connection in use instead of opening one. Callers
    /// hold this lock while they wait, so that they are served in order.
    shares_until: tokio::sync::Mutex<Option<Instant>>,
    periodic: tokio::sync::Mutex<()>,
}

/// The rule for closing idle connections.
#[derive(Clone, Copy)]
pub(crate) struct Retention {
    pub(crate) idle_max: Duration,
    /// The number of connections that stay open however long they are idle.
    pub(crate) reserve: usize,
}

impl Retention {
    /// Keeps one connection, for calls that must also work while the server is full.
    pub(crate) const RESERVE: Retention = Retention {
        idle_max: OWN_CONNECTION_IDLE_MAX,
        reserve: 1,
    };

    /// Keeps connections only while there is work.
    pub(crate) const ON_DEMAND: Retention = Retention {
        idle_max: OWN_CONNECTION_IDLE_MAX,
        reserve: 0,
    };

    /// Closes connections soon after their use, so that periodic maintenance keeps none open.
    pub(crate) const BRIEF: Retention = Retention {
        idle_max: IDLE_SEARCH_PAUSE,
        reserve: 0,
    };

    /// Returns this rule for the current configuration, and [`Retention::BRIEF`] for a replaced
    /// one, because any number of replaced configurations can have sessions left.
    pub(crate) fn if_current(self, is_current: bool) -> Retention {
        if is_current { self } else { Retention::BRIEF }
    }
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
            periodic: tokio::sync::Mutex::default(),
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

    /// Runs a periodic call after the others, unless those are slow. Overlapping calls would keep
    /// further connections open although no client works.
    pub(crate) async fn in_turn<R>(&self, call: impl Future<Output = R>) -> R {
        let _turn = timeout(PERIODIC_TURN_WAIT, self.periodic.lock()).await;
        call.await
    }

    /// Returns a connection to the pool. No call may be in flight on it.
    pub(crate) fn put(&self, connection: T, loan: Loan) {
        self.idle().push((connection, Instant::now()));
        drop(loan);
    }

    /// Closes the idle connections for which the predicate is false.
    pub(crate) fn retain(&self, keeps: impl Fn(&T) -> bool) {
        self.idle().retain(|(connection, _)| keeps(connection));
    }

    /// Closes the connections that have been idle for too long, except for the reserve.
    pub(crate) fn close_idle(&self, retention: Retention) {
        let mut idle = self.idle();
        let expired = idle.partition_point(|(_, since)| since.elapsed() >= retention.idle_max);
        let spare = idle.len().saturating_sub(retention.reserve);
        idle.drain(..expired.min(spare));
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
        let (connection, _) = self.idle().pop()?;
        Some((connection, loan))
    }

    fn loan(&self) -> Loan {
        self.lent.send_modify(|lent| *lent += 1);
        Loan(self.lent.clone())
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(T, Instant)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    fn refused() -> impl Future<Output = Result<u8, CallError>> {
        ready(Err(CallError::coded("too many clients", "53300")))
    }

    #[tokio::test]
    async fn a_refused_caller_gets_the_connection_in_use() {
        let pool = Pool::default();
        let (first, loan) = pool.take(|| ready(Ok(1))).await.unwrap();
        let returning = async { pool.put(first, loan) };
        let (second, ()) = tokio::join!(biased; pool.take(refused), returning);
        assert_eq!(second.unwrap().0, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed_except_for_the_reserve() {
        let pool = Pool::default();
        (1..=3).for_each(|connection| pool.put(connection, pool.loan()));
        pool.close_idle(Retention::ON_DEMAND);
        assert_eq!(pool.idle_count(), 3);
        tokio::time::advance(OWN_CONNECTION_IDLE_MAX).await;
        pool.close_idle(Retention::RESERVE);
        let (kept, loan) = pool.take(refused).await.unwrap();
        assert_eq!((kept, pool.idle_count()), (3, 0));
        pool.put(kept, loan);
        tokio::time::advance(IDLE_SEARCH_PAUSE).await;
        pool.close_idle(Retention::RESERVE.if_current(false));
        assert!(pool.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn periodic_calls_share_a_connection_unless_they_are_slow() {
        for (duration, connections) in [(PERIODIC_TURN_WAIT / 2, 1), (PERIODIC_TURN_WAIT * 2, 2)] {
            let pool = Pool::default();
            let call = async || {
                let (connection, loan) = pool.take(|| ready(Ok(1))).await.unwrap();
                tokio::time::sleep(duration).await;
                pool.put(connection, loan);
            };
            tokio::join!(pool.in_turn(call()), pool.in_turn(call()));
            assert_eq!(pool.idle_count(), connections);
        }
    }

    #[tokio::test]
    async fn a_refused_caller_fails_once_the_last_connection_is_gone() {
        let pool = Pool::default();
        let first = pool.take(|| ready(Ok(1))).await.unwrap();
        let (second, ()) = tokio::join!(biased; pool.take(refused), async { drop(first) });
        assert!(second.is_err() && pool.is_empty());
    }
}
