//! Repeats an acquisition whose session was lost in an outage, until the deadline of `--wait`.
//! The client itself asks the cell to expire the lost session, which may still be queued.

use std::time::{Duration, Instant};

use lockd_client::{AcquireError, Client, LockBuilder, LockGuard, LostReason, Wait};
use lockd_runtime::logging::say;
use tokio::time::timeout;

use super::supervise::Terms;
use super::{ANSWER, await_margin};
use crate::limits::LOCK_RETRY_PAUSE;

/// Acquires the locks of `builder` within `limit` after `began`. `cell` is the client of these
/// locks' cell.
///
/// An outage at the deadline is never reported as a busy lock, which `--conflict-exit-code 0`
/// would hide.
pub(super) async fn acquire(
    builder: LockBuilder,
    terms: Terms,
    cell: &Client,
    began: Instant,
    limit: Duration,
) -> Result<LockGuard, AcquireError> {
    let left = || limit.saturating_sub(began.elapsed());
    let unavailable = || AcquireError::Unavailable { within: limit };
    let attempt = async |wait: Wait| {
        let guard = builder.clone().wait(wait).acquire().await?;
        let patience = limit.saturating_add(ANSWER).saturating_sub(began.elapsed());
        let renewed = timeout(patience, await_margin(guard, terms)).await;
        renewed.unwrap_or_else(|_| Err(unavailable()))
    };
    loop {
        let outage = match attempt(Wait::For(left())).await {
            Err(AcquireError::Over) if left().is_zero() => unavailable(),
            // Report the user's own limit, and not the remainder that this attempt had.
            Err(AcquireError::Unavailable { .. }) => unavailable(),
            Err(error) if is_outage(&error) => error,
            result => return result,
        };
        if !left().is_zero() {
            let why = match outage {
                AcquireError::SessionLost(LostReason::Broken { .. }) => {
                    "an operator broke the lock before the command started"
                }
                _ => "the cell did not answer in time",
            };
            say(format_args!("{why}; asking again until --wait has passed"));
        }
        // The cell times a wait from its arrival, so a wait that is submitted during the outage
        // would outlast the deadline. Only try the locks until a new session is open.
        loop {
            tokio::time::sleep(LOCK_RETRY_PAUSE.min(left())).await;
            if left().is_zero() {
                return Err(outage);
            }
            if cell.session_id().is_some() {
                break;
            }
            match attempt(Wait::Try).await {
                Err(AcquireError::NotAvailable { .. } | AcquireError::Paused { .. }) => {}
                Err(error) if is_outage(&error) => {}
                result => return result,
            }
        }
    }
}

fn is_outage(error: &AcquireError) -> bool {
    matches!(
        error,
        AcquireError::SessionLost(_) | AcquireError::Unavailable { .. }
    )
}
