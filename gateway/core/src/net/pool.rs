//! The gateway's own idle connections to a server. While new ones hang, or the server refuses them
//! because it is full or the password has changed, all callers share the open connections.
//!
//! The pool has no limit of its own: it opens a connection only for a caller that finds none idle.
//! Callers get the most recently used connection, so the others become idle and are closed.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::limits::{
    ADMIN_CALL_TIMEOUT, BORROW_AFTER, IDLE_SEARCH_PAUSE, OWN_CONNECTION_IDLE_MAX,
    PERIODIC_TURN_WAIT, RECONNECT_PAUSE,
};
use crate::net::tasks::{self, Boxed};
use crate::net::upstream::CallError;

pub struct Pool<T> {
    /// The connections that are not in use, each with the time of its return, oldest first.
    idle: Mutex<Vec<(T, Instant)>>,
    /// The number of connections in use.
    lent: watch::Sender<usize>,
    /// The time until which callers wait for a connection in use instead of opening one. Callers
    /// hold this lock while they wait, so that they are served in order.
    shares_until: tokio::sync::Mutex<Option<Instant>>,
    late_attempts: AtomicUsize,
    periodic: tokio::sync::Mutex<()>,
}

/// The rule for closing idle connections.
#[derive(Clone, Copy)]
pub struct Retention {
    pub idle_max: Duration,
    /// The number of connections that stay open however long they are idle.
    pub reserve: usize,
}

impl Retention {
    /// Keeps one connection, for calls that must also work while the server is full.
    pub const RESERVE: Retention = Retention {
        idle_max: OWN_CONNECTION_IDLE_MAX,
        reserve: 1,
    };

    /// Keeps connections only while there is work.
    pub const ON_DEMAND: Retention = Retention {
        idle_max: OWN_CONNECTION_IDLE_MAX,
        reserve: 0,
    };

    /// Closes connections soon after their use, so that periodic maintenance keeps none open.
    pub const BRIEF: Retention = Retention {
        idle_max: IDLE_SEARCH_PAUSE,
        reserve: 0,
    };

    /// Returns this rule for the current configuration, and [`Retention::BRIEF`] for a replaced
    /// one, because any number of replaced configurations can have sessions left.
    pub fn if_current(self, is_current: bool) -> Retention {
        if is_current { self } else { Retention::BRIEF }
    }
}

/// Counts a connection as in use until it is dropped.
pub struct Loan(watch::Sender<usize>);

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
            late_attempts: AtomicUsize::new(0),
            periodic: tokio::sync::Mutex::default(),
        }
    }
}

impl<T: Send + 'static> Pool<T> {
    /// Returns an idle connection, or else opens one. If that fails or is late, waits for a
    /// connection in use. The caller must apply a timeout.
    ///
    /// # Errors
    /// The error of `open`, if the pool has no connection at all.
    pub async fn take<F>(self: &Arc<Self>, open: impl Fn() -> F) -> Result<(T, Loan), CallError>
    where
        F: Future<Output = Result<T, CallError>> + Send + 'static,
    {
        let mut is_refused = false;
        loop {
            if let Some(taken) = self.take_open(is_refused).await {
                return Ok(taken);
            }
            let (sender, opened) = oneshot::channel();
            tasks::spawn(Arc::clone(self).attempt(Box::pin(open()), sender));
            let opened = tokio::select! {
                biased;
                opened = opened => opened.unwrap_or(Err(CallError::Timeout)),
                taken = self.borrow_later() => return Ok(taken),
            };
            match opened {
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

    /// Opens a connection for a caller, or for the pool if the caller has stopped waiting.
    ///
    /// The attempt outlives its caller. Otherwise the pool could never grow on a distant server,
    /// and MariaDB would block the gateway's machine for its abandoned handshakes.
    async fn attempt(
        self: Arc<Self>,
        opening: Boxed<'static, Result<T, CallError>>,
        caller: oneshot::Sender<Result<T, CallError>>,
    ) {
        let mut opening = pin!(timeout(ADMIN_CALL_TIMEOUT, opening));
        let opened = match timeout(BORROW_AFTER, &mut opening).await {
            Ok(opened) => opened,
            Err(_) => {
                self.late_attempts.fetch_add(1, Ordering::Relaxed);
                let opened = opening.await;
                self.late_attempts.fetch_sub(1, Ordering::Relaxed);
                opened
            }
        };
        if let Err(Ok(connection)) = caller.send(opened.unwrap_or(Err(CallError::Timeout))) {
            self.put(connection, self.loan());
        }
    }

    /// Gives a new connection its time, and then waits for any other.
    async fn borrow_later(&self) -> (T, Loan) {
        sleep(BORROW_AFTER).await;
        let mut lent = self.lent.subscribe();
        loop {
            if let Some(taken) = self.take_open(false).await {
                return taken;
            }
            drop(lent.wait_for(|_| self.idle_count() > 0).await);
        }
    }

    /// Whether an attempt to open a connection has already taken [`BORROW_AFTER`].
    pub fn has_late_attempt(&self) -> bool {
        self.late_attempts.load(Ordering::Relaxed) > 0
    }

    /// Runs a periodic call after the others, unless those are slow. Overlapping calls would keep
    /// further connections open although no client works.
    pub async fn in_turn<R>(&self, call: impl Future<Output = R>) -> R {
        let _turn = timeout(PERIODIC_TURN_WAIT, self.periodic.lock()).await;
        call.await
    }

    /// Returns a connection to the pool. No call may be in flight on it.
    pub fn put(&self, connection: T, loan: Loan) {
        self.idle().push((connection, Instant::now()));
        drop(loan);
    }

    /// Closes the idle connections for which the predicate is false.
    pub fn retain(&self, keeps: impl Fn(&T) -> bool) {
        self.idle().retain(|(connection, _)| keeps(connection));
    }

    /// Closes the connections that have been idle for too long, except for the reserve.
    pub fn close_idle(&self, retention: Retention) {
        let mut idle = self.idle();
        let expired = idle.partition_point(|(_, since)| since.elapsed() >= retention.idle_max);
        let spare = idle.len().saturating_sub(retention.reserve);
        idle.drain(..expired.min(spare));
    }

    /// Returns the number of idle connections. Each may have broken unnoticed, and then costs a
    /// call one attempt.
    pub fn idle_count(&self) -> usize {
        self.idle().len()
    }

    /// Whether no connection is open, idle or in use.
    pub fn is_empty(&self) -> bool {
        *self.lent.borrow() == 0 && self.idle_count() == 0
    }

    /// Takes an idle connection. Shortly after a refused connection, or while one is late, waits
    /// for a connection in use.
    async fn take_open(&self, is_refused: bool) -> Option<(T, Loan)> {
        let paused_until = Instant::now() + RECONNECT_PAUSE;
        let mut shares_until = self.shares_until.lock().await;
        if is_refused {
            *shares_until = Some(Instant::now() + RECONNECT_PAUSE);
        }
        let until = (*shares_until).max(self.has_late_attempt().then_some(paused_until));
        if let Some(until) = until.filter(|until| Instant::now() < *until) {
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
    use std::future::{pending, ready};

    use super::*;

    fn refused() -> impl Future<Output = Result<u8, CallError>> {
        ready(Err(CallError::coded("too many clients", "53300")))
    }

    #[tokio::test]
    async fn a_refused_caller_gets_the_connection_in_use() {
        let pool = Arc::new(Pool::default());
        let (first, loan) = pool.take(|| ready(Ok(1))).await.unwrap();
        let returning = async { pool.put(first, loan) };
        let (second, ()) = tokio::join!(biased; pool.take(refused), returning);
        assert_eq!(second.unwrap().0, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_the_connection_in_use_while_one_attempt_hangs() {
        let pool = Arc::new(Pool::default());
        pool.put(1, pool.loan());
        let (attempts, begun) = (AtomicUsize::new(0), Instant::now());
        let open = || {
            attempts.fetch_add(1, Ordering::Relaxed);
            pending()
        };
        let work = async || {
            for _ in 0..20 {
                let (connection, loan) = pool.take(open).await.unwrap();
                sleep(BORROW_AFTER / 16).await;
                pool.put(connection, loan);
            }
        };
        tokio::join!(work(), work());
        assert!(begun.elapsed() < 4 * BORROW_AFTER);
        assert_eq!(attempts.into_inner(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_connection_serves_an_empty_pool_or_else_joins_it_later() {
        let pool = Arc::new(Pool::default());
        let open = |connection: u8| async move {
            sleep(3 * BORROW_AFTER).await;
            Ok(connection)
        };
        let (first, loan) = pool.take(|| open(1)).await.unwrap();
        let returning = async { pool.put(first, loan) };
        let (second, ()) = tokio::join!(biased; pool.take(|| open(2)), returning);
        assert_eq!(second.unwrap().0, 1);
        sleep(3 * BORROW_AFTER).await;
        assert_eq!(pool.take(refused).await.unwrap().0, 2);
        assert!(!pool.has_late_attempt());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed_except_for_the_reserve() {
        let pool = Arc::new(Pool::default());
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
            let pool = Arc::new(Pool::default());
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
        let pool = Arc::new(Pool::default());
        let first = pool.take(|| ready(Ok(1))).await.unwrap();
        let (second, ()) = tokio::join!(biased; pool.take(refused), async { drop(first) });
        assert!(second.is_err() && pool.is_empty());
    }
}
