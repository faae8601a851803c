//! Checks with `fence.check_kept` that kept registrations are still current.
//!
//! A check changes nothing, so it needs no order among a session's calls, and does not wait for the
//! commit of a batch. Several calls are in flight at once, and the checks that arrive meanwhile
//! share the next one. No check joins a call that was already sent, which could miss a successor.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::{Link, Links, Thread};
use crate::backend::mysql::wire::connection::field;
use crate::limits::{BATCH_REQUESTS_MAX, MYSQL_BATCH_PAUSE};

pub(super) struct Checks {
    links: Arc<Links>,
    calls: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: Vec<Check>,
    /// No check is sent before this time, because each failed call costs a connection.
    paused_until: Option<Instant>,
}

struct Check {
    thread: Thread,
    tickets: usize,
    is_current: oneshot::Sender<bool>,
}

impl Checks {
    pub(super) fn new(links: Arc<Links>, calls_max: usize) -> Checks {
        Checks {
            links,
            calls: Semaphore::new(calls_max),
            state: Mutex::default(),
        }
    }

    /// Whether the connection is registered with this many tickets, all of them current. Returns
    /// `false` if the call fails, so that an admission decides.
    pub(super) async fn is_current(self: &Arc<Checks>, thread: Thread, tickets: usize) -> bool {
        let (is_current, answer) = oneshot::channel();
        self.state().waiting.push(Check {
            thread,
            tickets,
            is_current,
        });
        // A task makes the call, so that one session's timeout interrupts no other session's check.
        tokio::spawn(Arc::clone(self).call());
        answer.await.unwrap_or(false)
    }

    async fn call(self: Arc<Checks>) {
        let _permit = self.calls.acquire().await;
        let (checks, paused_until) = {
            let mut state = self.state();
            let count = state.waiting.len().min(BATCH_REQUESTS_MAX);
            let checks: Vec<_> = state.waiting.drain(..count).collect();
            (checks, state.paused_until)
        };
        if checks.is_empty() || paused_until.is_some_and(|end| Instant::now() < end) {
            return;
        }
        let (sql, parameters) = ("call fence.check_kept(?)", (json(&checks),).into());
        match self.links.call(&mut Link::default(), sql, parameters).await {
            Ok(rows) => {
                let current: Vec<usize> = rows.iter().flat_map(|row| field(row, 0)).collect();
                for (check, place) in checks.into_iter().zip(1..) {
                    // The session may have timed out.
                    let _ = check.is_current.send(current.contains(&place));
                }
            }
            Err(error) => {
                tracing::debug!(%error, "cannot check kept registrations: admitting them again");
                self.state().paused_until = Some(Instant::now() + MYSQL_BATCH_PAUSE);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn json(checks: &[Check]) -> String {
    let one = |it: &Check| {
        format!(
            "[{},{},{}]",
            it.thread.connection, it.thread.boot, it.tickets
        )
    };
    format!("[{}]", checks.iter().map(one).collect::<Vec<_>>().join(","))
}
