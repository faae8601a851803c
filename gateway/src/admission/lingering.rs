//! Lets an authenticated login wait beyond its timeouts for killed connections that linger, as
//! during a long rollback. Only extends a wait: the fence decides when a connection is gone.
//!
//! A login runs in a [`scope`]. Each time its admission finds lingering connections, it calls
//! [`pause`], which restarts every [`timeout`] of that login. So a server that stops answering
//! still causes the usual timeout, and a client that has not authenticated gets no extension. The
//! state belongs to the login's task, because its timeouts are nested across all layers. Outside a
//! scope nothing is extended, as for a transaction's ticket.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::limits::{LINGERING_PAUSE, RELAY_BUFFER_BYTES};
use crate::net::phase;
use crate::net::stream::Stream;

/// The explanation of the wait, for the log and for a refusal.
pub(crate) const REASON: &str = "an older holder's connection was killed and has not ended yet; \
                                 the server may be rolling its transaction back";

tokio::task_local! {
    static LOGIN: Login;
}

struct Login {
    begun: Instant,
    /// The time after `begun` of the last possible restart. The admission's timeout then still
    /// ends before the handshake's, so that the client is told the reason.
    limit: Duration,
    /// The last time at which the admission found lingering connections.
    seen: watch::Sender<Option<Instant>>,
}

/// Runs a login whose timeouts may be restarted until `limit` has passed.
pub(crate) fn scope<F: Future>(limit: Duration, login: F) -> impl Future<Output = F::Output> {
    let (begun, seen) = (Instant::now(), watch::Sender::new(None));
    LOGIN.scope(Login { begun, limit, seen }, login)
}

/// Like [`tokio::time::timeout`], but each [`pause`] restarts the time.
pub(crate) async fn timeout<F: Future + Unpin>(
    duration: Duration,
    mut work: F,
) -> Result<F::Output, Elapsed> {
    let mut left = duration;
    loop {
        let result = tokio::time::timeout(left, &mut work).await;
        left = LOGIN
            .try_with(|login| login.left_of(duration))
            .unwrap_or_default();
        if result.is_ok() || left.is_zero() {
            return result;
        }
    }
}

/// Records that killed connections keep these tickets from being admitted. A login then pauses, to
/// leave the gateway's own connections to other locks.
pub(crate) async fn pause(set: &TicketSet) {
    let Ok(earlier) = LOGIN.try_with(|login| login.seen.send_replace(Some(Instant::now()))) else {
        return;
    };
    if earlier.is_none() {
        tracing::warn!(?set, "a login waits, because {REASON}");
    }
    sleep(LINGERING_PAUSE).await;
}

/// Whether the current login has found lingering connections.
pub(crate) fn is_waiting() -> bool {
    LOGIN
        .try_with(|login| login.seen.borrow().is_some())
        .unwrap_or(false)
}

/// Runs a login's admission. From its first [`pause`] on, cancels it if the client leaves or the
/// gateway stops. Appends the client's early input to `ahead`.
pub(crate) async fn attend<T>(
    client: &mut Stream,
    ahead: &mut Vec<u8>,
    admission: impl Future<Output = T>,
) -> Result<T, Refusal> {
    let interrupted = pin!(async {
        let mut seen = LOGIN.try_with(|login| login.seen.subscribe()).ok()?;
        seen.wait_for(Option::is_some).await.ok()?;
        let phases = client.wire_mut().phases()?;
        Some(tokio::select! {
            _ = phase::stopping(phases) => "the gateway is stopping, or has left this server",
            () = departure(client, ahead) => "the client has left",
        })
    });
    tokio::select! {
        biased;
        outcome = admission => Ok(outcome),
        Some(why) = interrupted => Err(Refusal::Unavailable(format!("{why}, and {REASON}"))),
    }
}

/// Waits for the end of a client's input. Never returns if a buffer's worth precedes that end.
async fn departure(client: &mut Stream, ahead: &mut Vec<u8>) {
    while ahead.len() < RELAY_BUFFER_BYTES {
        if !matches!(client.read_buf(ahead).await, Ok(1..)) {
            return;
        }
    }
    pending().await
}

impl Login {
    /// Returns the rest of a timeout that was restarted at the last pause.
    fn left_of(&self, timeout: Duration) -> Duration {
        let Some(seen) = *self.seen.borrow() else {
            return Duration::ZERO;
        };
        let restart = self.limit.min(seen - self.begun);
        restart
            .saturating_add(timeout)
            .saturating_sub(self.begun.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which a timeout of 15 s ends an admission that pauses this often.
    async fn times_out_after(pauses: u32) -> u64 {
        let (begun, set) = (Instant::now(), TicketSet::default());
        let admission = pin!(async {
            for _ in 0..pauses {
                pause(&set).await;
            }
            pending::<()>().await;
        });
        timeout(Duration::from_secs(15), admission)
            .await
            .unwrap_err();
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn only_lingering_connections_extend_a_login_and_only_to_its_limit() {
        for (limit, pauses, seconds) in [
            (600, 0, 15),
            (600, 101, 65),
            (600, 9999, 615),
            (0, 9999, 15),
        ] {
            let login = scope(Duration::from_secs(limit), times_out_after(pauses));
            assert_eq!(login.await, seconds, "{limit} s, {pauses} pauses");
        }
        assert_eq!(times_out_after(9999).await, 15);
    }
}
