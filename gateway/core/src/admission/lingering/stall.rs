//! Extends a login while its server is silent, slow or locked, as far as `patience` allows. Repeats
//! the calls that such a server has failed, and counts the waiting logins.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{LOGIN, Login};
use crate::admission::patience::{Demand, GiveUp, StalledLogin};
use crate::limits::{
    ADMIN_CALL_TIMEOUT, LINGERING_PAUSE, REFUSALS_LOG_WINDOW, STALL_PATIENCE,
    STALLED_CALL_TIMEOUT_MAX,
};
use crate::net::listen::Peer;
use crate::net::topology::Primary;
use crate::net::upstream::CallError;

/// The explanation of the wait, for the log and for a refusal.
pub const STALL_REASON: &str = "the server is silent, slow or locked, as during a backup";

/// Counts the logins that wait for a stalled server. All instances of a gateway share the counts.
#[derive(Clone, Default)]
pub struct Waiting {
    in_gateway: Arc<AtomicUsize>,
    /// The logins that take a connection from a server which could serve other clients.
    in_server: Arc<AtomicUsize>,
    /// The time of the last warning about each reason to give up.
    warned: Arc<Mutex<HashMap<GiveUp, Instant>>>,
}

/// Counts a login as waiting until it is dropped.
pub(super) struct Place {
    count: Arc<AtomicUsize>,
    /// The number of other logins that were waiting when this login began to wait, and their limit.
    demand: Demand,
}

/// Attributes the current login's time to the server until it is dropped.
#[must_use]
pub struct ServerTurn(());

impl Waiting {
    /// Logs why a login has failed during a stall. A stall can fail many logins at once, so each
    /// reason gets only one warning in a while.
    pub(crate) fn log_failure(&self, peer: Peer, why: GiveUp) {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned
            .get(&why)
            .is_some_and(|at| at.elapsed() < REFUSALS_LOG_WINDOW)
        {
            tracing::info!(%peer, "a login could not wait any longer, because {why}");
        } else {
            warned.insert(why, Instant::now());
            tracing::warn!(%peer, "a login could not wait any longer, because {why}");
        }
    }
}

impl ServerTurn {
    pub fn begin() -> ServerTurn {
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
pub fn extend() -> bool {
    LOGIN.try_with(Login::extend).unwrap_or(false)
}

/// Records whether a writer blocks the current login. Slow answers then show no stall.
pub fn note_writer(is_blocked: bool) {
    let _ = LOGIN.try_with(|login| login.state.borrow_mut().is_behind_writer = is_blocked);
}

/// Lets no further stall extend the current login.
pub fn give_up() {
    let _ = LOGIN.try_with(|login| login.state.borrow_mut().has_given_up = true);
}

/// Holds a login while the primary is missing only because it is stalled, or has just restarted.
pub(crate) async fn outwait(primary: &Primary) {
    if primary.absence().is_some()
        && let Ok(patience) = LOGIN.try_with(|login| login.bounds.patience)
    {
        Box::pin(primary.await_restart_check(patience.admission_timeout)).await;
    }
    while primary.absence().is_some() && extend() {
        drop(timeout(LINGERING_PAUSE, primary.changed()).await);
    }
}

/// Makes an idempotent call, and in a login repeats it while a stall fails it. `call` must ensure
/// that its earlier attempts cannot take effect later.
pub async fn repeat<T, F>(call: impl Fn() -> F) -> Result<T, CallError>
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
pub fn call_timeout() -> Duration {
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
        if state.has_given_up {
            return false;
        }
        // A server that answers nobody has no use for free connections.
        let in_server = (state.in_server.is_none() && !bounds.primary.is_stalled())
            .then(|| Place::take(&bounds.waiting.in_server, bounds.server_connections));
        let in_gateway = state
            .in_gateway
            .is_none()
            .then(|| Place::take(&bounds.waiting.in_gateway, bounds.connections));
        let verdict = bounds.patience.for_login(StalledLogin {
            waited: self.begun.elapsed(),
            has_outage: bounds.primary.outage().is_some(),
            in_server: in_server.as_ref().map(|it| it.demand),
            in_gateway: in_gateway.as_ref().map(|it| it.demand),
        });
        state.refused = verdict.err();
        if verdict.is_err() {
            return false;
        }
        if in_gateway.is_some() && !state.has_lingered {
            tracing::warn!(peer = %bounds.peer, "a login waits, because {STALL_REASON}");
        }
        state.in_server = state.in_server.take().or(in_server);
        state.in_gateway = state.in_gateway.take().or(in_gateway);
        self.seen.send_replace(Some(Instant::now()));
        true
    }
}

impl Place {
    fn take(count: &Arc<AtomicUsize>, connections: usize) -> Place {
        let waiting = count.fetch_add(1, Ordering::SeqCst);
        Place {
            count: Arc::clone(count),
            demand: Demand {
                waiting,
                connections,
            },
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::SeqCst);
    }
}
