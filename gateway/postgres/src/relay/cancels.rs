//! Delivers a cancel request to a session whose statement waits in the gateway. The server would
//! ignore that request, because it has not received the statement yet.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use dashmap::DashMap;
use tokio::sync::oneshot;

/// The waiting sessions by their cancel keys. The map belongs to the process, because a session
/// outlives the reload that replaces its gateway.
static WAITING: LazyLock<DashMap<Vec<u8>, Recipient>> = LazyLock::new(DashMap::new);

/// A waiting session, as a cancel request finds it.
struct Recipient {
    cause: Cause,
    sender: oneshot::Sender<()>,
}

/// The reason why a statement waits in the gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The statement waits for the fence, and the server runs no earlier one.
    Admission,
    /// The session's input is held, and the server may be running an earlier statement.
    Hold,
}

/// A session's entry among the waiting ones, which is removed on drop. A session must have at most
/// one at a time.
pub(super) struct Waiting {
    key: Vec<u8>,
    cancelled: oneshot::Receiver<()>,
}

/// Cancels the waiting statement of the session with this key, if there is one. Returns `false` if
/// the server must get the request too.
pub(crate) fn deliver(key: &[u8]) -> bool {
    let Some((_, Recipient { cause, sender })) = WAITING.remove(key) else {
        return false;
    };
    let is_delivered = sender.send(()).is_ok();
    is_delivered && cause == Cause::Admission
}

impl Waiting {
    /// `key` is the body of the server's BackendKeyData, and empty if there was none.
    pub(super) fn new(key: &[u8], cause: Cause) -> Waiting {
        let ((sender, cancelled), key) = (oneshot::channel(), key.to_vec());
        if !key.is_empty() {
            WAITING.insert(key.clone(), Recipient { cause, sender });
        }
        Waiting { key, cancelled }
    }

    /// Completes when the statement is cancelled.
    pub(super) async fn cancelled(&mut self) {
        poll_fn(|cx| self.poll_cancelled(cx)).await;
    }

    /// Returns `Ready` once, when the statement is cancelled.
    pub(super) fn poll_cancelled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.cancelled.is_terminated() {
            return Poll::Pending;
        }
        match Pin::new(&mut self.cancelled).poll(cx) {
            Poll::Ready(Ok(())) => Poll::Ready(()),
            Poll::Ready(Err(_)) | Poll::Pending => Poll::Pending,
        }
    }

    /// Ends the wait, and returns whether a cancel request has arrived unnoticed.
    pub(super) fn finish(mut self) -> bool {
        self.cancelled.close();
        self.cancelled.try_recv().is_ok()
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        WAITING.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_cancel_request_for_a_held_session_also_goes_to_the_server() {
        for (cause, is_settled) in [(Cause::Admission, true), (Cause::Hold, false)] {
            let waiting = Waiting::new(b"either", cause);
            assert_eq!(deliver(b"either"), is_settled);
            assert!(waiting.finish());
        }
    }

    #[test]
    fn a_session_without_a_key_is_never_cancelled() {
        let mut waiting = Waiting::new(b"", Cause::Hold);
        assert!(!deliver(b""));
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..2 {
            assert!(waiting.poll_cancelled(&mut cx).is_pending());
        }
        assert!(!waiting.finish());
    }
}
