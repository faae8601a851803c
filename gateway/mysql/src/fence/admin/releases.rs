//! The two sides of a handover between binding registrations: an old holder's release, and its
//! successor's wait, which ends the connections that are not released in time. Also lets the
//! release of a closed login share a commit with the next admission.

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use gateway_core::admission::lingering;
use gateway_core::net::upstream::CallError;
use lockd_fence::set::TicketSet;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::{Admin, Request, Thread, Watch, listing, lists};
use crate::limits::{
    MYSQL_DEFER_TIME, MYSQL_DEFERRED_MAX, MYSQL_POLL_PAUSE, MYSQL_RELEASE_GRACE, MYSQL_RETRY_PAUSE,
};
use crate::wire::connection::{field, first, no_row};

/// The releases that wait for an admission, each with the channel that reports its success.
#[derive(Default)]
pub(super) struct Deferred(Mutex<Vec<(Request, oneshot::Sender<()>)>>);

impl Deferred {
    /// Returns the releases that have not timed out.
    fn waiting(&self) -> MutexGuard<'_, Vec<(Request, oneshot::Sender<()>)>> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|(_, done)| !done.is_closed());
        waiting
    }
}

impl Admin {
    /// Begins to watch a connection's binding registration.
    pub(crate) fn watch(&self, thread: Thread) -> Watch {
        self.watches.add(thread)
    }

    /// Tries once to release a registration whose admission was answered, and returns whether it is
    /// gone. Pauses after a failure. A backup blocks all releases, so only one at a time waits in
    /// the server, on a connection that logins do not need.
    pub(crate) async fn try_release(&self, thread: Thread, registration: i64) -> bool {
        if let Ok(Some(_)) = self.in_batch(Request::release(thread, registration)).await {
            return true;
        }
        let Ok(mut link) = timeout(MYSQL_RETRY_PAUSE, self.releaser.lock()).await else {
            return false;
        };
        let sql = "call fence.give_back(?, ?, ?, false)";
        let parameters = (thread.connection, thread.boot, registration).into();
        let Err(error) = self.links.call(&mut link, sql, parameters).await else {
            return true;
        };
        tracing::debug!(%error, "cannot release a session's tickets yet; retrying");
        sleep(MYSQL_RETRY_PAUSE).await;
        false
    }

    /// Offers the release of a closed connection to the next admission's batch, and returns whether
    /// that batch has done it in time. A successor does not wait for this: it unbinds a connection
    /// that is gone.
    pub(crate) async fn defer_release(&self, thread: Thread, registration: i64) -> bool {
        let (done, released) = oneshot::channel();
        {
            let mut waiting = self.deferred.waiting();
            if waiting.len() >= MYSQL_DEFERRED_MAX {
                return false;
            }
            waiting.push((Request::release(thread, registration), done));
        }
        timeout(MYSQL_DEFER_TIME, released).await == Ok(Ok(()))
    }

    /// Queues the deferred releases at the first poll, so that they can share a batch with an
    /// admission.
    pub(super) async fn release_deferred(&self) {
        let waiting = std::mem::take(&mut *self.deferred.waiting());
        all(waiting.into_iter().map(|(request, done)| async move {
            if let Ok(Some(_)) = self.in_batch(request).await {
                // The wait for this release may have timed out.
                let _ = done.send(());
            }
        }))
        .await;
    }

    /// Releases this gateway's kept registrations with lower tokens. All requests are queued at the
    /// first poll, so they can share a batch with the admission. If one fails, its session is told
    /// by its watch.
    pub(super) async fn release_kept_below(&self, set: &TicketSet) {
        let release = |(thread, number)| self.in_batch(Request::release(thread, number));
        all(self.watches.displace(set).into_iter().map(release)).await;
    }

    /// Waits until no other connection is bound by a lower token. The marks must have been raised.
    /// The admission's timeout bounds the wait.
    pub(super) async fn await_older(
        &self,
        thread: Thread,
        set: &TicketSet,
    ) -> Result<(), CallError> {
        self.watches.hurry();
        let (begun, (locks, tokens, count)) = (Instant::now(), lists(set));
        let (mut pause, mut counted) = (Duration::from_millis(1), 0);
        loop {
            sleep(pause).await;
            let ends = begun.elapsed() >= MYSQL_RELEASE_GRACE;
            let sql = "call fence.end_older(?, ?, ?, ?, ?)";
            let parameters = (&locks, &tokens, count, thread.connection, ends);
            let rows = self.call(thread.connection, sql, parameters).await?;
            listing::report_ended(&self.telemetry, &rows, 2);
            // A connection is killed in every round until it is gone.
            let ended: u64 = field(rows.first().ok_or_else(no_row)?, 1)?;
            if ended > counted {
                self.telemetry.metrics.evictions.inc();
                self.telemetry.count_ended_connections(ended - counted);
                tracing::info!(
                    ended,
                    ?set,
                    "terminated the sessions of old holders that blocked a newer ticket"
                );
                counted = ended;
            }
            if first::<u64>(&rows)? == 0 {
                return Ok(());
            }
            if ended > 0 && begun.elapsed() >= 2 * MYSQL_RELEASE_GRACE {
                lingering::pause(set).await;
            }
            pause = (begun.elapsed() / 4).min(MYSQL_POLL_PAUSE);
        }
    }
}

/// Runs calls concurrently, and discards their results.
fn all<F: Future>(calls: impl Iterator<Item = F>) -> impl Future<Output = ()> {
    let mut calls: Vec<_> = calls.map(Box::pin).collect();
    poll_fn(move |cx| {
        calls.retain_mut(|call| call.as_mut().poll(cx).is_pending());
        match calls.is_empty() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
}
