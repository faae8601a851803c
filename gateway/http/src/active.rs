//! The active gateway is the one that holds a lock of the cell. When it loses that lock, it drops
//! all the state by which it orders requests.

use std::sync::Arc;

use gateway_core::lock_service::{Cell, OwnLock};
use lockd_protocol::types::LockName;

use super::lanes::Lanes;
use crate::limits::ACTIVE_PAUSE;

/// A guard that marks the gateway inactive when it is dropped, including when the gateway stops
/// serving.
struct Active<'a>(&'a Lanes);

impl Drop for Active<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Waits for the lock that elects the active gateway, keeps this gateway active while it holds that
/// lock, and repeats. Never returns.
pub(super) async fn stay(lanes: &Lanes, cell: &dyn Cell, lock: &LockName) {
    loop {
        match cell.hold(lock).await {
            Ok(hold) => {
                let hold: Arc<dyn OwnLock> = Arc::from(hold);
                tracing::info!(
                    %lock,
                    token = %hold.token(),
                    "this gateway is the active one, and forwards writes"
                );
                lanes.begin(Arc::clone(&hold));
                let active = Active(lanes);
                let why = hold.lost().await;
                // Stop forwarding writes before the gateway's own lock is released.
                drop(active);
                tracing::warn!(
                    %lock,
                    why,
                    "this gateway has lost its own lock, so it is not the active one any more and \
                     refuses writes; it tries to acquire that lock (`lock` in [http]) again"
                );
            }
            Err(error) => {
                tracing::warn!(
                    %lock,
                    %error,
                    "this gateway cannot acquire its own lock (`lock` in [http]) to become the \
                     active one, so it refuses writes; retrying"
                );
                tokio::time::sleep(ACTIVE_PAUSE).await;
            }
        }
    }
}
