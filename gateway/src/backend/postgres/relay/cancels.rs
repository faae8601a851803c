//! Delivers a cancel request to a session whose statement waits for the fence. The server would
//! ignore that request, because it has not received the statement yet.

use std::sync::LazyLock;

use dashmap::DashMap;
use tokio::sync::oneshot;

/// The waiting sessions by their cancel keys. The map belongs to the process, because a session
/// outlives the reload that replaces its gateway.
static WAITING: LazyLock<DashMap<Vec<u8>, oneshot::Sender<()>>> = LazyLock::new(DashMap::new);

/// A session's entry among the waiting ones, which is removed on drop.
pub(super) struct Waiting<'a> {
    key: &'a [u8],
    cancelled: oneshot::Receiver<()>,
}

/// Cancels the waiting statement of the session with this key. Returns `false` if there is none.
pub(crate) fn deliver(key: &[u8]) -> bool {
    WAITING
        .remove(key)
        .is_some_and(|(_, it)| it.send(()).is_ok())
}

impl Waiting<'_> {
    /// `key` is the body of the server's BackendKeyData, and empty if there was none.
    pub(super) fn new(key: &[u8]) -> Waiting<'_> {
        let (sender, cancelled) = oneshot::channel();
        if !key.is_empty() {
            WAITING.insert(key.to_vec(), sender);
        }
        Waiting { key, cancelled }
    }

    /// Completes when the statement is cancelled.
    pub(super) async fn cancelled(&mut self) {
        if (&mut self.cancelled).await.is_err() {
            std::future::pending().await
        }
    }

    /// Ends the wait, and returns whether a cancel request has arrived unnoticed.
    pub(super) fn finish(mut self) -> bool {
        self.cancelled.close();
        self.cancelled.try_recv().is_ok()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        WAITING.remove(self.key);
    }
}
