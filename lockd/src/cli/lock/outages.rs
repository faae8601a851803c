//! Repeats an acquisition whose session was lost in an outage, until the deadline of `--wait`.
//! The client itself asks the cell to expire the lost session, which may still be queued.

use std::time::{Duration, Instant};

use lockd_client::{AcquireError, Client, GuardState, LockBuilder, LockGuard, LostReason, Wait};
use lockd_runtime::logging::say;

use crate::limits::LOCK_RETRY_PAUSE;

/// Acquires the locks of `builder` within `limit`. `cell` is the client of these locks' cell.
///
/// An outage at the deadline is never reported as a busy lock, which `--conflict-exit-code 0`
/// would hide.
pub(super) async fn acquire(
    builder: LockBuilder,
    cell: &Client,
    limit: Duration,
) -> Result<LockGuard, AcquireError> {
    let began = Instant::now();
    let left = || limit.saturating_sub(began.elapsed());
    loop {
        let outage = match attempt(&builder, Wait::For(left())).await {
            Err(AcquireError::Over) if left().is_zero() => {
                AcquireError::Unavailable { within: limit }
            }
            Err(error) if is_outage(&error) => error,
            result => return result,
        };
        if !left().is_zero() {
            say("the cell did not answer in time; asking again until --wait has passed");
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
            match attempt(&builder, Wait::Try).await {
                Err(AcquireError::NotAvailable { .. } | AcquireError::Paused { .. }) => {}
                Err(error) if is_outage(&error) => {}
                result => return result,
            }
        }
    }
}

async fn attempt(builder: &LockBuilder, wait: Wait) -> Result<LockGuard, AcquireError> {
    let guard = builder.clone().wait(wait).acquire().await?;
    match guard.state() {
        GuardState::Lost {
            reason: reason @ (LostReason::LeaseRanOut | LostReason::SessionEnded(_)),
        } => Err(AcquireError::SessionLost(reason)),
        _ => Ok(guard),
    }
}

fn is_outage(error: &AcquireError) -> bool {
    matches!(
        error,
        AcquireError::SessionLost(_) | AcquireError::Unavailable { .. }
    )
}
