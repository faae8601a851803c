//! The lock that makes this gateway the only active one, when the lock service is etcd or
//! ZooKeeper. The gateway has an entry in the lock's queue, and relies on the lock only while that
//! entry cannot have expired.

use std::future::Future;
use std::time::Duration;

use lockd_client::{Time, now};
use lockd_protocol::types::Token;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{CellError, OwnLock};
use crate::limits::{ACTIVE_TTL, HOLD_RENEWALS_PER_TTL, HOLD_WAIT_PAUSE};
use crate::net::tasks;
use crate::net::tasks::Boxed;

/// An entry in a lock's queue, which exists as long as it is renewed. Dropping the value removes
/// the entry.
pub(super) trait QueuePlace: Send + Sync + 'static {
    /// The error message for a lock that was lost because its queue entry was not renewed in time.
    const LATE: &'static str;
    /// The error message for a lock that was lost because its entry was removed from the queue.
    const GONE: &'static str;

    /// If this queue entry holds the lock, returns a token above all tokens granted so far.
    fn is_first(&self) -> impl Future<Output = Result<Option<Token>, CellError>> + Send;

    /// Renews the entry in the lock's queue, and returns its earliest possible expiry.
    fn renew(&self) -> impl Future<Output = Result<Time, CellError>> + Send;
}

/// The state of the gateway's own lock: valid until a deadline, or lost.
#[derive(Clone, Copy, Debug)]
enum State {
    Until(Time),
    Lost(&'static str),
}

/// A lock that is held, and renewed in the background.
struct Held {
    token: Token,
    state: watch::Receiver<State>,
    renewing: JoinHandle<()>,
    late: &'static str,
}

/// Waits for the lock without a timeout. `until` is the earliest possible expiry of the gateway's
/// entry in the lock's queue.
pub(super) async fn hold<P: QueuePlace>(
    place: P,
    mut until: Time,
) -> Result<Box<dyn OwnLock>, CellError> {
    loop {
        // Use a fresh token, not the number of this gateway's queue entry: other gateways have
        // admitted higher tokens during the wait.
        if let Some(token) = place.is_first().await? {
            let (state, receiver) = watch::channel(State::Until(until));
            return Ok(Box::new(Held {
                token,
                state: receiver,
                renewing: tasks::spawn(keep(place, until, state)),
                late: P::LATE,
            }));
        }
        tokio::time::sleep(HOLD_WAIT_PAUSE).await;
        until = place.renew().await?;
    }
}

/// Renews the gateway's entry in the lock's queue until the lock is lost. A lost lock is never
/// regained.
async fn keep<P: QueuePlace>(place: P, mut until: Time, state: watch::Sender<State>) {
    let lost = loop {
        tokio::time::sleep(ACTIVE_TTL / HOLD_RENEWALS_PER_TTL).await;
        let renewed = place.renew().await;
        let first = place.is_first().await;
        if now() >= until {
            break P::LATE;
        }
        match (renewed, first) {
            (_, Ok(None)) => break P::GONE,
            (Ok(later), Ok(Some(_))) => {
                until = later;
                state.send_replace(State::Until(until));
            }
            // The renewal of the gateway's lock is unconfirmed, so the lock keeps its previous
            // expiry.
            (Err(error), _) | (_, Err(error)) => {
                tracing::debug!(
                    %error,
                    "cannot renew the lock that makes this gateway the active one; retrying until \
                     it expires"
                );
            }
        }
    };
    state.send_replace(State::Lost(lost));
}

impl OwnLock for Held {
    fn token(&self) -> Token {
        self.token
    }

    fn check(&self) -> Result<(), String> {
        // Read the clock first, so that a renewal after this check cannot see an earlier time.
        let now = now();
        match *self.state.borrow() {
            State::Until(until) if now < until => Ok(()),
            State::Until(_) => Err(self.late.into()),
            State::Lost(why) => Err(why.into()),
        }
    }

    fn lost(&self) -> Boxed<'_, String> {
        Box::pin(async {
            let mut state = self.state.clone();
            loop {
                let left = match *state.borrow_and_update() {
                    State::Until(until) => until.since(now()),
                    State::Lost(why) => return why.into(),
                };
                if left.is_zero() {
                    return self.late.into();
                }
                // Wake up regularly to check the lock's expiry, because timers do not advance while
                // the machine is suspended.
                let changed = tokio::time::timeout(left.min(HOLD_WAIT_PAUSE), state.changed());
                if let Ok(Err(_)) = changed.await {
                    return "the gateway has stopped renewing its own lock".into();
                }
            }
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        // Aborting the renewal task drops the gateway's entry in the lock's queue, which releases
        // the lock.
        self.renewing.abort();
    }
}

/// The margin for clock drift between two machines is a duration divided by this.
const CLOCK_PART: u32 = 50;

/// Returns the earliest end of a period that began after `begun`, and that another machine's clock
/// measures as `lasts`.
pub(super) fn end(begun: Time, lasts: Duration) -> Time {
    begun.after(lasts - lasts / CLOCK_PART)
}
