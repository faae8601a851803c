//! Admits single tickets in batches, with `fence.admit_many` over a connection of its own.
//!
//! A session's other calls use another connection, and must not overtake a batch that may still
//! register the session. So the batch has to be answered, or its backend terminated, before them.

use std::fmt::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use gateway_core::admission::batch::{Batching, Queue};
use gateway_core::admission::lingering;
use gateway_core::net::upstream::CallError;
use lockd_fence::set::VerifiedTicket;
use tokio_postgres::types::ToSql;

use super::{Admin, Call, ELSEWHERE, get, signed};
use crate::fence::incarnation::{Backend, Incarnation};
use crate::limits::BATCH_FAILURE_PAUSE;

/// The admission requests that wait for the next batch, and the time at which a batch last failed.
#[derive(Default)]
pub(super) struct Batches {
    queue: Queue<Request, Option<Reply>>,
    /// The time at which a batch of admissions last failed.
    failed_at: Mutex<Option<Instant>>,
}

/// A request to admit one ticket as part of a batch.
pub struct Request {
    pub(crate) presented: VerifiedTicket,
    /// The PostgreSQL server that the client's session is connected to.
    pub(crate) server: Option<Incarnation>,
    /// The client session to register as the ticket's holder, or `None` to request a pass for the
    /// ticket instead.
    pub(crate) session: Option<Registration>,
}

/// The backend and the sequence number under which the fence will record a client session's new
/// ticket.
#[derive(Clone, Copy)]
pub(crate) struct Registration {
    pub(crate) backend: Backend,
    pub(crate) number: i64,
    /// The sequence number under which the session last registered tickets successfully. That call
    /// removed all of the session's rows with lower numbers.
    pub(crate) first: i64,
}

/// The result for a ticket that a batch has admitted.
pub struct Reply {
    /// Whether admitting the ticket raised the lock's mark, and so shut out an older token.
    pub(crate) has_advanced: bool,
    /// The admitted ticket's pass, in the format that `fence.admit` returns, if the request asked
    /// for a pass.
    pub(crate) passes: Option<String>,
}

impl Batching for Admin {
    type Request = Request;
    type Reply = Option<Reply>;

    fn queue(&self) -> &Queue<Request, Option<Reply>> {
        &self.batches.queue
    }

    fn conflict(first: &Request, second: &Request) -> bool {
        let kinds_differ_or_backend_repeats = match (first.session, second.session) {
            (Some(one), Some(other)) => one.backend.pid == other.backend.pid,
            (one, other) => one.is_some() || other.is_some(),
        };
        let share_a_pass = first.session.is_none() && first.presented == second.presented;
        kinds_differ_or_backend_repeats
            || (first.presented.lock == second.presented.lock && !share_a_pass)
            || first.server != second.server
    }

    async fn call(&self, requests: &[Request]) -> Vec<Option<Reply>> {
        self.admit_many(requests).await.unwrap_or_else(|error| {
            tracing::info!(
                %error,
                "cannot admit several tickets in one batch; they are admitted one by one for a \
                 while, which is only slower"
            );
            *self.batch_failed_at() = Some(Instant::now());
            Vec::new()
        })
    }
}

impl Admin {
    /// Returns whether admissions may be batched now. Batching pauses for a while after a batch has
    /// failed.
    pub(crate) fn takes_batches(&self) -> bool {
        let failed_at = *self.batch_failed_at();
        failed_at.is_none_or(|at| at.elapsed() > BATCH_FAILURE_PAUSE)
    }

    /// Waits until no batch of admissions that was already sent can still take effect on the given
    /// server.
    pub(crate) async fn wait_for_batches(&self, server: Incarnation) -> Result<(), CallError> {
        self.batches.queue.wait_for_calls().await;
        self.end_broken_batch(server).await
    }

    /// If a batch's connection broke or timed out, terminates that connection's PostgreSQL backend,
    /// so that the batch cannot take effect later.
    pub(crate) async fn end_broken_batch(&self, server: Incarnation) -> Result<(), CallError> {
        let link = self.link(0, Call::AdmitMany)?;
        let is_there = |backend: &Backend| backend.server == server;
        let was_there = link.lock().await.previous.iter().any(is_there);
        // Reconnecting terminates the broken connection's backend, but only if the new connection
        // reaches the same server.
        if was_there && lingering::repeat(|| self.connected(link)).await?.server != server {
            return Err(CallError::Unsupported(ELSEWHERE.into()));
        }
        Ok(())
    }

    async fn admit_many(&self, requests: &[Request]) -> Result<Vec<Option<Reply>>, CallError> {
        // Equal tickets share one element of the call. Only the first of them gets its position, so
        // that one raised mark is counted once.
        let (mut locks, mut tokens, mut positions) = (Vec::new(), Vec::new(), Vec::new());
        for Request { presented, .. } in requests {
            let is_first = !locks.contains(&presented.lock.as_str());
            if is_first {
                locks.push(presented.lock.as_str());
                tokens.push(signed(presented.token));
            }
            positions.push(i32::try_from(locks.len()).ok().filter(|_| is_first));
        }
        let pids = column(requests, |session| session.backend.pid);
        let starts = column(requests, |session| session.backend.started);
        let numbers = column(requests, |session| session.number);
        let firsts = column(requests, |session| session.first);
        let server = requests.first().and_then(|request| request.server);
        let parameters: [&(dyn ToSql + Sync); 6] =
            [&locks, &tokens, &pids, &starts, &numbers, &firsts];
        let row = self.row_on(server, 0, Call::AdmitMany, &parameters).await?;
        self.note_stamp(&row)?;
        let admitted = get::<Option<Vec<&str>>>(&row, 0)?.unwrap_or_default();
        let passes = get::<Option<Vec<&str>>>(&row, 1)?.unwrap_or_default();
        let advanced = get::<Option<Vec<i32>>>(&row, 2)?.unwrap_or_default();
        let reply = |(
            Request {
                presented, session, ..
            },
            position,
        ): (&Request, Option<i32>)| {
            let at = admitted
                .iter()
                .position(|it| *it == presented.lock.as_str())?;
            Some(Reply {
                has_advanced: position.is_some_and(|it| advanced.contains(&it)),
                passes: match session {
                    Some(_) => None,
                    None => Some(with_ticket(passes.get(at)?, presented)),
                },
            })
        };
        Ok(requests.iter().zip(positions).map(reply).collect())
    }

    fn batch_failed_at(&self) -> MutexGuard<'_, Option<Instant>> {
        let failed_at = self.batches.failed_at.lock();
        failed_at.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Formats a pass as `fence.admit` does: `{pass} token:lock`, with the lock in hexadecimal.
fn with_ticket(pass: &str, ticket: &VerifiedTicket) -> String {
    let mut text = format!("{{{pass}}} {}:", ticket.token);
    for byte in ticket.lock.as_str().bytes() {
        // Formatting into a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Collects one field of every request's session into an array parameter for SQL. Returns `None` if
/// the batch asks for passes, and so has no sessions.
fn column<T>(requests: &[Request], field: fn(Registration) -> T) -> Option<Vec<T>> {
    requests.iter().map(|it| it.session.map(field)).collect()
}
