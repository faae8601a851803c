//! Sends admissions of single tickets, and releases, to `fence.admit_many`, where they share a
//! commit. A request that its batch does not complete goes over the session's own connection.
//!
//! A session's calls thus use two connections, and must still take effect in order. So once a
//! request is abandoned or its batch has failed, no other call is made for any session until that
//! batch has been answered or its connection has been ended.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use gateway_core::admission::batch::{self, Batching, Queue};
use gateway_core::admission::lingering;
use gateway_core::limits::BATCH_REQUESTS_MAX;
use gateway_core::net::upstream::CallError;
use lockd_fence::admission::Admitted;
use lockd_fence::set::VerifiedTicket;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Admin, Link, Links, Thread, signed};
use crate::limits::MYSQL_BATCH_PAUSE;
use crate::wire::connection::first;

/// A batched request to register a ticket for one client connection, or to release that
/// connection's tickets.
pub(super) struct Request {
    pub(super) thread: Thread,
    pub(super) registration: i64,
    /// The ticket to register for the client connection, or `None` to release the connection's
    /// tickets.
    pub(super) ticket: Option<VerifiedTicket>,
}

impl Request {
    pub(super) fn release(thread: Thread, registration: i64) -> Request {
        Request {
            thread,
            registration,
            ticket: None,
        }
    }
}

/// The outcome of one admission or release in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Done,
    /// The ticket was admitted, and its token raised the lock's mark.
    Advanced,
    /// The batch did not execute the request, and cannot execute it later.
    Skipped,
    /// The batch's call to the database failed, but the request may still take effect.
    InDoubt,
}

/// The database connection for batches of admissions and releases, and the requests that wait for
/// the next batch.
pub(super) struct Batches {
    pub(super) links: Links,
    queue: Queue<Request, Reply>,
    caller: Mutex<Caller>,
    /// Counts the batched requests whose outcome is unknown, because they were cancelled or their
    /// batch failed.
    doubts: AtomicU64,
    /// The number of requests with an unknown outcome (counted in `doubts`) that are known to be
    /// unable to take effect any more.
    resolved: AtomicU64,
}

#[derive(Default)]
struct Caller {
    link: Link,
    /// No batch is sent before this time. It is set when a batch fails.
    paused_until: Option<Instant>,
}

/// A drop guard that counts a batched request as having an unknown outcome, unless a definite reply
/// has cleared the guard.
struct Doubt<'a>(Option<&'a AtomicU64>);

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        if let Some(doubts) = self.0 {
            doubts.fetch_add(1, Ordering::SeqCst);
        }
    }
}

impl Batches {
    pub(super) fn new(links: Links) -> Batches {
        Batches {
            links,
            queue: Queue::default(),
            caller: Mutex::default(),
            doubts: AtomicU64::new(0),
            resolved: AtomicU64::new(0),
        }
    }
}

impl Admin {
    /// Sends an admission or release with the next batch. Returns `None` if the batch did not
    /// complete the request, which then needs a separate call.
    pub(super) async fn in_batch(&self, request: Request) -> Result<Option<Admitted>, CallError> {
        lingering::repeat(|| self.resolve_doubts(request.thread.connection)).await?;
        let mut doubt = Doubt(Some(&self.batches.doubts));
        let reply = batch::submit(&self.batches, request).await;
        if reply != Some(Reply::InDoubt) {
            doubt.0 = None;
        }
        Ok(match reply {
            Some(Reply::Done) => Some(Admitted::Done),
            Some(Reply::Advanced) => Some(Admitted::Advanced),
            Some(Reply::Skipped | Reply::InDoubt) | None => None,
        })
    }

    /// Waits until no batched request that was cancelled, or whose batch failed, can take effect
    /// any more.
    pub(super) async fn resolve_doubts(&self, connection: u64) -> Result<(), CallError> {
        let batches = &self.batches;
        let doubts = batches.doubts.load(Ordering::SeqCst);
        if doubts <= batches.resolved.load(Ordering::SeqCst) {
            return Ok(());
        }
        batches.queue.wait_for_calls().await;
        let link = &mut batches.caller.lock().await.link;
        if let Some(broken) = link.broken() {
            let mut own = super::place(&self.sessions, connection)?.lock().await;
            self.links.retire(&mut own, broken).await?;
            *link = Link::default();
        }
        batches.resolved.fetch_max(doubts, Ordering::SeqCst);
        Ok(())
    }
}

impl Batching for Batches {
    type Request = Request;
    type Reply = Reply;

    fn queue(&self) -> &Queue<Request, Reply> {
        &self.queue
    }

    fn conflict(first: &Request, second: &Request) -> bool {
        let compete = match (&first.ticket, &second.ticket) {
            (Some(first), Some(second)) => first.lock == second.lock && first.token != second.token,
            _ => false,
        };
        compete || first.thread.boot != second.thread.boot
    }

    async fn call(&self, requests: &[Request]) -> Vec<Reply> {
        let mut caller = self.caller.lock().await;
        let is_paused = caller.paused_until.is_some_and(|end| Instant::now() < end);
        let Some(boot) = requests
            .first()
            .map(|it| it.thread.boot)
            .filter(|_| !is_paused)
        else {
            return vec![Reply::Skipped; requests.len()];
        };
        let (sql, parameters) = ("call fence.admit_many(?, ?)", (lines(requests), boot));
        // Batches keep no idle connection. If none opens soon, the requests use the open ones.
        let (error, reply) = match Box::pin(self.links.reserve()).await {
            Err(error) => (error, Reply::Skipped),
            Ok(()) => {
                let rows = self.links.call(&mut caller.link, sql, parameters.into());
                match rows.await.and_then(|rows| first::<Vec<u8>>(&rows)) {
                    Ok(answers) => return replies(&answers, requests.len()),
                    Err(error) => (error, Reply::InDoubt),
                }
            }
        };
        tracing::debug!(
            %error,
            "cannot admit several tickets in one batch; they are admitted one at a time for a \
             while, which is only slower"
        );
        caller.paused_until = Some(Instant::now() + MYSQL_BATCH_PAUSE);
        vec![reply; requests.len()]
    }
}

/// Encodes requests for `fence.admit_many`. Lock names contain no line ends.
fn lines(requests: &[Request]) -> String {
    let mut lines = String::new();
    for request in requests {
        let ticket = request.ticket.as_ref();
        let (lock, token) = ticket.map_or(("", 0), |it| (it.lock.as_str(), signed(it.token)));
        let (connection, number) = (request.thread.connection, request.registration);
        // Formatting into a `String` cannot fail, so the result is ignored.
        let _ = writeln!(lines, "{connection:020}{number:020}{token:020}{lock}");
    }
    lines
}

/// Decodes the answer of `fence.admit_many`, which is empty if the batch was rolled back.
fn replies(answers: &[u8], count: usize) -> Vec<Reply> {
    let reply = |at| match answers.get(at) {
        Some(b'o') => Reply::Done,
        Some(b'a') => Reply::Advanced,
        _ => Reply::Skipped,
    };
    (0..count).map(reply).collect()
}

// A batch must fit `fence.admit_many`, which takes its requests as one BLOB and returns at most 255
// letters, one for each request.
const _: () = assert!(BATCH_REQUESTS_MAX * (60 + 256 + 1) < 1 << 16 && BATCH_REQUESTS_MAX < 256);
