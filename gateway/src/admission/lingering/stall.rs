//! Decides whether a login may keep waiting for a server that is silent, slow or locked, and
//! repeats the calls that such a server has failed. Limits the number of those logins.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{LOGIN, Login};
use crate::limits::{
    ADMIN_CALL_TIMEOUT, LINGERING_PAUSE, STALL_PATIENCE, STALLED_CALL_TIMEOUT_MAX,
    STALLED_LOGINS_DIVISOR,
};
use crate::net::topology::Primary;
use crate::net::upstream::CallError;

/// The explanation of the wait, for the log and for a refusal.
pub(crate) const STALL_REASON: &str = "the server is silent, slow or locked, as during a backup";

/// Counts the logins that wait for a stalled server. All instances of a gateway share the counts.
#[derive(Clone, Default)]
pub(crate) struct Waiting {
    in_gateway: Arc<AtomicUsize>,
    /// The logins that take a connection from a server which could serve other clients.
    in_server: Arc<AtomicUsize>,
}

/// Counts a login as waiting until it is dropped.
pub(super) struct Place(Arc<AtomicUsize>);

/// Attributes the current login's time to the server until it is dropped.
#[must_use]
pub(crate) struct ServerTurn(());

impl ServerTurn {
    pub(crate) fn begin() -> ServerTurn {
        let _ = LOGIN.try_with(|login| login.state.borrow_mut().server_turns += 1);
        ServerTurn(())
    }
}

impl Drop for ServerTurn {
    fn drop(&mut self) {
        let _ = LOGIN.try_with(|login| {
            let turns = &mut login.state.borrow_mut().server_turns;
            *turns = turns.saturating_sub(1);
        });
    }
}

/// Restarts the current login's timeouts because of a stall. Returns `false` if it may not wait.
pub(crate) fn extend() -> bool {
    LOGIN.try_with(Login::extend).unwrap_or(false)
}

/// Records whether a writer blocks the current login. Slow answers then show no stall.
pub(crate) fn note_writer(is_blocked: bool) {
    let _ = LOGIN.try_with(|login| login.state.borrow_mut().is_behind_writer = is_blocked);
}

/// Lets no further stall extend the current login.
pub(crate) fn give_up() {
    let _ = LOGIN.try_with(|login| login.state.borrow_mut().has_given_up = true);
}

/// Holds a login while the primary is missing only because it is stalled.
pub(crate) async fn outwait(primary: &Primary) {
    while primary.absence().is_some() && extend() {
        drop(timeout(LINGERING_PAUSE, primary.changed()).await);
    }
}

/// Makes an idempotent call, and in a login repeats it while a stall fails it. `call` must ensure
/// that its earlier attempts cannot take effect later.
pub(crate) async fn repeat<T, F>(call: impl Fn() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    let _turn = ServerTurn::begin();
    loop {
        let error = match call().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let primary = LOGIN.try_with(|login| {
            let is_locked = error.is_lock_timeout() && !login.state.borrow().is_behind_writer;
            let is_stall = error.is_late() || is_locked;
            (is_stall && login.extend()).then(|| Arc::clone(&login.bounds.primary))
        });
        let Ok(Some(primary)) = primary else {
            return Err(error);
        };
        sleep(LINGERING_PAUSE).await;
        // Leave the dialling to the probes: MariaDB blocks a host that abandons many handshakes.
        Box::pin(outwait(&primary)).await;
    }
}

/// Returns the timeout of a call that commits synchronously. It grows during a login's stall,
/// because killing a commit restarts the server's wait for a replica.
pub(crate) fn call_timeout() -> Duration {
    let grown = LOGIN.try_with(|login| match login.state.borrow().in_gateway {
        Some(_) => 2 * login.begun.elapsed(),
        None => Duration::ZERO,
    });
    grown
        .unwrap_or_default()
        .clamp(ADMIN_CALL_TIMEOUT, STALLED_CALL_TIMEOUT_MAX)
}

/// Samples the current login, and extends it during the server's turns once they have taken long.
pub(super) async fn watch() -> Infallible {
    let mut taken = Duration::ZERO;
    loop {
        let begun = Instant::now();
        sleep(LINGERING_PAUSE).await;
        if LOGIN.try_with(Login::awaits_server).unwrap_or(false) {
            taken += begun.elapsed();
            if taken >= STALL_PATIENCE {
                extend();
            }
        }
    }
}

impl Login {
    fn awaits_server(&self) -> bool {
        let state = self.state.borrow();
        state.server_turns > 0 && (!state.is_behind_writer || self.bounds.primary.is_stalled())
    }

    fn extend(&self) -> bool {
        let (bounds, state) = (&self.bounds, &mut *self.state.borrow_mut());
        let is_late = self.begun.elapsed() >= bounds.time;
        if state.has_given_up || is_late || bounds.primary.outage().is_some() {
            return false;
        }
        // A server that answers nobody has no use for free connections.
        if state.in_server.is_none() && !bounds.primary.is_stalled() {
            state.in_server = Place::take(&bounds.waiting.in_server, bounds.server_connections);
            if state.in_server.is_none() {
                return false;
            }
        }
        if state.in_gateway.is_none() {
            state.in_gateway = Place::take(&bounds.waiting.in_gateway, bounds.connections);
            if state.in_gateway.is_none() {
                state.in_server = None;
                return false;
            }
            if !state.has_lingered {
                tracing::warn!(peer = %bounds.peer, "a login waits, because {STALL_REASON}");
            }
        }
        self.seen.send_replace(Some(Instant::now()));
        true
    }
}

impl Place {
    /// Returns `None` if the waiting logins have used up their share of these connections.
    fn take(count: &Arc<AtomicUsize>, connections: usize) -> Option<Place> {
        let earlier = count.fetch_add(1, Ordering::SeqCst);
        let place = Place(Arc::clone(count));
        (earlier < connections.div_ceil(STALLED_LOGINS_DIVISOR)).then_some(place)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
