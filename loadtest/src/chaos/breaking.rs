//! An operator task that keeps taking locks from their holders, to provoke violations.

use std::path::PathBuf;
use std::time::Duration;

use lockd_client::Client;
use tokio::time::sleep;

use super::worker::LOCKS;

/// Pause between two rounds of taking locks from their holders.
const BREAK_EVERY: Duration = Duration::from_millis(100);

/// Keeps breaking each lock, without waiting for its holder, until the task is aborted.
pub(super) async fn break_locks(config: PathBuf) {
    let Ok(builder) = Client::builder().config_file(&config) else {
        return;
    };
    let Ok(operator) = builder.without_session().connect().await else {
        return;
    };
    loop {
        for lock in LOCKS {
            // Ignore errors: a lock that is free or cannot be broken now is retried in the next
            // round.
            let broken = operator.break_lock(lock, "loadtest chaos --break-locks", true);
            let _ = broken.await;
        }
        sleep(BREAK_EVERY).await;
    }
}
