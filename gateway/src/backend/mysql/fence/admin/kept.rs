//! Checks with `fence.check_kept` that kept registrations are still current.
//!
//! A check changes nothing, so it needs no order among a session's calls, and does not wait for the
//! commit of a batch. Several calls are in flight at once, and the checks that arrive meanwhile
//! share the next one. No check joins a call that was already sent, which could miss a successor.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Link, Links, Thread};
use crate::admission::batch::{self, Batching, Queue};
use crate::backend::mysql::wire::connection::field;
use crate::limits::{MYSQL_BATCH_PAUSE, MYSQL_CHECK_CALLS_MAX};

pub(super) struct Checks {
    links: Arc<Links>,
    queue: Queue<Check, bool>,
    /// No check is sent before this time, because each failed call costs a connection.
    paused_until: Mutex<Option<Instant>>,
}

pub(super) struct Check {
    thread: Thread,
    tickets: usize,
}

impl Checks {
    pub(super) fn new(links: Arc<Links>) -> Checks {
        Checks {
            links,
            queue: Queue::default(),
            paused_until: Mutex::default(),
        }
    }

    /// Whether the connection is registered with this many tickets, all of them current. Returns
    /// `false` if the call fails, so that an admission decides.
    pub(super) async fn is_current(self: &Arc<Checks>, thread: Thread, tickets: usize) -> bool {
        batch::submit(self, Check { thread, tickets }).await == Some(true)
    }
}

impl Batching for Checks {
    type Request = Check;
    type Reply = bool;

    const CALLS_MAX: usize = MYSQL_CHECK_CALLS_MAX;

    fn queue(&self) -> &Queue<Check, bool> {
        &self.queue
    }

    fn conflict(_: &Check, _: &Check) -> bool {
        false
    }

    async fn call(&self, checks: &[Check]) -> Vec<bool> {
        let paused_until = *self.paused_until.lock().await;
        if paused_until.is_some_and(|end| Instant::now() < end) {
            return vec![false; checks.len()];
        }
        let (sql, parameters) = ("call fence.check_kept(?)", (json(checks),).into());
        match self.links.call(&mut Link::default(), sql, parameters).await {
            Ok(rows) => {
                let current: Vec<usize> = rows.iter().flat_map(|row| field(row, 0)).collect();
                (1..=checks.len())
                    .map(|place| current.contains(&place))
                    .collect()
            }
            Err(error) => {
                tracing::debug!(
                    %error,
                    "cannot check whether tickets that were admitted earlier are still current; \
                     they are admitted again, which is only slower"
                );
                *self.paused_until.lock().await = Some(Instant::now() + MYSQL_BATCH_PAUSE);
                vec![false; checks.len()]
            }
        }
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
