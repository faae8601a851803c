//! The interface of a database with a primary and one replica, which can change roles repeatedly.

use std::time::{Duration, Instant};

use crate::{Server, ServerError};

/// Timeout for a change of roles, or for a replica to catch up.
const PATIENCE: Duration = Duration::from_secs(90);

/// Interval between checks of a condition, most of which start a client program.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// A primary and its asynchronous replica.
///
/// A failover is either [`Pair::switch_over`] or [`Pair::kill_primary`], and [`Pair::rejoin`]
/// follows it. Every method fails with a [`ServerError`] if its result is not reached in time.
pub trait Pair {
    /// Returns the primary and the replica, as of the last [`Pair::rejoin`].
    fn servers(&self) -> [&Server; 2];

    /// Returns the Sentinels, if the pair has any.
    fn sentinels(&self) -> &[Server] {
        &[]
    }

    /// Lets the replica catch up, then cuts it off. [`Pair::kill_primary`] must follow, and loses
    /// all that the primary has committed in between.
    fn cut_replication(&mut self) -> Result<(), ServerError>;

    /// Hands the primary's role to the replica, as for planned maintenance.
    fn switch_over(&mut self) -> Result<(), ServerError>;

    /// Kills the primary with SIGKILL, and returns once the replica has been promoted.
    fn kill_primary(&mut self) -> Result<(), ServerError>;

    /// Returns once the former primary replicates from the new one.
    fn rejoin(&mut self) -> Result<(), ServerError>;
}

/// Polls until `is_reached` returns true. Errors are retried, because servers refuse connections
/// while they restart; the last one is reported at the timeout.
pub(crate) fn wait_until(
    condition: &'static str,
    mut is_reached: impl FnMut() -> Result<bool, ServerError>,
) -> Result<(), ServerError> {
    let begun = Instant::now();
    loop {
        match is_reached() {
            Ok(true) => return Ok(()),
            last if begun.elapsed() > PATIENCE => {
                let cause = last.err().map(Box::new);
                return Err(ServerError::Timeout { condition, cause });
            }
            _ => std::thread::sleep(LOOK_INTERVAL),
        }
    }
}
