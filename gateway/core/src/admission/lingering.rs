//! Lets a login wait beyond its timeouts: for killed connections that linger, as during a long
//! rollback, and for a stalled server (`stall`). Only extends a wait, and admits nobody.
//!
//! A login runs in a `scope`. Each [`pause`] for lingering connections restarts every [`timeout`]
//! of that login, and so does a long [`ServerTurn`]. A silent client or cell, an unreachable server
//! and a stuck writer restart nothing. The state belongs to the login's task, because its timeouts
//! are nested across all layers. Outside a scope, as on an open connection, nothing is extended.

mod stall;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lockd_fence::set::TicketSet;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

use self::stall::Place;
pub(crate) use self::stall::outwait;
pub use self::stall::{
    STALL_REASON, ServerTurn, Waiting, call_timeout, extend, give_up, note_writer, repeat,
};
use super::patience::{GiveUp, Patience};
use crate::limits::{LINGERING_PAUSE, RELAY_BUFFER_BYTES};
use crate::net::listen::Peer;
use crate::net::phase::{self, Phases};
use crate::net::stream::Stream;
use crate::net::topology::Primary;
use crate::net::wire::Wire;

/// The explanation of the wait, for the log and for a refusal.
pub(crate) const REASON: &str = "an older holder's connection was killed and has not ended yet; \
                                 the server may be rolling its transaction back";

tokio::task_local! {
    static LOGIN: Login;
}

/// The conditions under which a login may wait.
#[derive(Clone)]
pub(crate) struct Bounds {
    /// The client, for the log.
    pub(crate) peer: Peer,
    pub(crate) patience: Patience,
    pub(crate) primary: Arc<Primary>,
    pub(crate) waiting: Waiting,
    /// The connection limits of the gateway and of the server.
    pub(crate) connections: usize,
    pub(crate) server_connections: usize,
}

struct Login {
    begun: Instant,
    bounds: Bounds,
    /// The last time at which the login found lingering connections or a stall.
    seen: watch::Sender<Option<Instant>>,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    has_lingered: bool,
    has_given_up: bool,
    /// The reason why the latest stall has not extended the login.
    refused: Option<GiveUp>,
    is_behind_writer: bool,
    /// The number of live [`ServerTurn`]s, which nest.
    server_turns: usize,
    in_gateway: Option<Place>,
    in_server: Option<Place>,
}

/// A client's connection, before or after the negotiation of TLS.
pub trait Attended: AsyncRead + Unpin {
    fn wire(&mut self) -> &mut Wire;
}

impl Attended for Wire {
    fn wire(&mut self) -> &mut Wire {
        self
    }
}

impl Attended for Stream {
    fn wire(&mut self) -> &mut Wire {
        self.wire_mut()
    }
}

/// Runs a login whose timeouts may be restarted within these bounds.
pub(crate) fn scope<F: Future>(bounds: Bounds, login: F) -> impl Future<Output = F::Output> {
    let (begun, seen, state) = (Instant::now(), watch::Sender::new(None), RefCell::default());
    LOGIN.scope(
        Login {
            begun,
            bounds,
            seen,
            state,
        },
        async {
            tokio::select! {
                biased;
                never = stall::watch() => match never {},
                outcome = login => outcome,
            }
        },
    )
}

/// Like [`tokio::time::timeout`], but each [`pause`] and each [`extend`] restarts the time.
pub async fn timeout<F: Future + Unpin>(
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
pub async fn pause(set: &TicketSet) {
    let Ok(has_lingered) = LOGIN.try_with(|login| {
        login.seen.send_replace(Some(Instant::now()));
        std::mem::replace(&mut login.state.borrow_mut().has_lingered, true)
    }) else {
        return;
    };
    if !has_lingered {
        tracing::warn!(?set, "a login waits, because {REASON}");
    }
    sleep(LINGERING_PAUSE).await;
}

/// Whether the caller runs in a login's [`scope`].
pub(crate) fn is_login() -> bool {
    LOGIN.try_with(|_| ()).is_ok()
}

/// Whether the current login has found lingering connections.
pub fn is_waiting() -> bool {
    LOGIN
        .try_with(|login| login.state.borrow().has_lingered)
        .unwrap_or(false)
}

/// Returns the age of the current login, if it has waited for lingering connections or a stall.
pub(crate) fn waited() -> Option<Duration> {
    let age = |login: &Login| login.seen.borrow().map(|_| login.begun.elapsed());
    LOGIN.try_with(age).ok().flatten()
}

/// Returns the reason why the current login has got no more time, if it has had to wait.
pub(crate) fn why_not_extended() -> Option<GiveUp> {
    let why = |login: &Login| {
        // A timeout can end the login at `stall_timeout`, before it asks for more time.
        let expiry = waited().and_then(|it| login.bounds.patience.check_age(it).err());
        login.state.borrow().refused.or(expiry)
    };
    LOGIN.try_with(why).ok().flatten()
}

/// Runs a part of a login. Once the login has had to wait, cancels it with the reason if the client
/// leaves or at an [`interruption`]. Appends the client's early input to `ahead`.
pub async fn attend<T>(
    client: &mut impl Attended,
    ahead: &mut Vec<u8>,
    work: impl Future<Output = T>,
) -> Result<T, String> {
    let phases = client.wire().phases();
    tokio::select! {
        biased;
        outcome = work => Ok(outcome),
        why = interruption(phases) => Err(why),
        () = departure(client, ahead) => Err(format!("the client has left, and {}", reason())),
    }
}

/// Returns the reason once a login that has had to wait must end, because its gateway stops or its
/// stalled server is gone.
pub async fn interruption(phases: Option<Phases>) -> String {
    let (primary, Some(phases)) = (first_wait().await, phases) else {
        return pending().await;
    };
    let mut stopping = pin!(phase::stopping(phases));
    while tokio::time::timeout(LINGERING_PAUSE, &mut stopping)
        .await
        .is_err()
    {
        if let Some(outage) = primary
            .outage()
            .filter(|_| !primary.is_assumed() && !is_waiting())
        {
            return outage;
        }
    }
    format!(
        "the gateway is stopping, or has left this server, and {}",
        reason()
    )
}

fn reason() -> &'static str {
    if is_waiting() { REASON } else { STALL_REASON }
}

/// Returns the state of the primary once the current login has had to wait.
async fn first_wait() -> Arc<Primary> {
    let login = LOGIN.try_with(|it| (it.seen.subscribe(), Arc::clone(&it.bounds.primary)));
    let Ok((mut seen, primary)) = login else {
        return pending().await;
    };
    // The sender lives as long as the login.
    drop(seen.wait_for(Option::is_some).await);
    primary
}

/// Waits for the end of a client's input. Never returns if a buffer's worth precedes that end.
async fn departure(client: &mut impl Attended, ahead: &mut Vec<u8>) {
    first_wait().await;
    while ahead.len() < RELAY_BUFFER_BYTES {
        if !matches!(client.read_buf(ahead).await, Ok(1..)) {
            return;
        }
    }
    pending().await
}

impl Login {
    /// Returns the rest of a timeout since its last restart.
    fn left_of(&self, timeout: Duration) -> Duration {
        let Some(seen) = *self.seen.borrow() else {
            return Duration::ZERO;
        };
        let restart = self.bounds.patience.last_restart().min(seen - self.begun);
        restart
            .saturating_add(timeout)
            .saturating_sub(self.begun.elapsed())
    }
}
