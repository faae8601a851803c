//! Keeps the values of requests and responses within the process's budget of memory. A large value
//! owns its share, which therefore lasts until the writer thread or the connection has dropped it.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Body, Incoming};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::engine::StoreError;
use super::problem::NotDone;
use crate::limits::{HTTP_BODY_TIMEOUT, HTTP_BUFFER_BYTES, VALUE_BYTES_MAX};
use crate::net::buffer::budget::{Need, Share, Shortage};

/// The values of one connection.
pub(super) struct Values {
    timeout: Duration,
    /// Has a receiver while a large response is unsent.
    unsent: watch::Sender<()>,
    responding: Notify,
}

/// A large value with its share.
struct Owned<T> {
    value: T,
    _share: Share,
    _unsent: Option<watch::Receiver<()>>,
}

impl Values {
    pub(super) fn new(timeout: Duration) -> Values {
        Values {
            timeout,
            unsent: watch::Sender::new(()),
            responding: Notify::new(),
        }
    }

    /// Reads a request's body.
    pub(super) async fn receive(&self, mut body: Incoming) -> Result<Bytes, NotDone> {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let (mut value, mut share) = (Vec::new(), Share::new(self.timeout));
        let mut deadline = Instant::now() + HTTP_BODY_TIMEOUT;
        let mut piece = Bytes::new();
        loop {
            let length = announced.max(value.len() + piece.len());
            if length > VALUE_BYTES_MAX {
                return Err(too_large());
            }
            if length > HTTP_BUFFER_BYTES && share.held() == 0 {
                // A chunked body announces no length.
                let size = if announced > 0 {
                    length
                } else {
                    VALUE_BYTES_MAX
                };
                let begun = Instant::now();
                if let Err(shortage) = share.grow_to(size).await {
                    discard(body).await;
                    return Err(shortage.refusal().into());
                }
                deadline += begun.elapsed();
                value.reserve_exact(size - value.len());
            }
            value.extend_from_slice(&piece);
            match next_piece(&mut body, &mut share, value.len(), deadline).await? {
                Some(next) => piece = next,
                None if share.held() == 0 => return Ok(value.into()),
                None => return Ok(owned(value, share, None)),
            }
        }
    }

    /// Fetches the value for a response. Calls `get` again if it has had to wait for memory.
    pub(super) async fn fetch<F: Future<Output = Result<Option<Bytes>, StoreError>>>(
        &self,
        get: impl Fn() -> F,
    ) -> Result<Option<Bytes>, StoreError> {
        let mut share = Share::new(self.timeout);
        loop {
            match get().await? {
                Some(value) if value.len() <= HTTP_BUFFER_BYTES => return Ok(Some(value)),
                Some(value) if share.held() > 0 || share.try_grow_to(value.len()) => {
                    share.shrink_to(value.len());
                    self.responding.notify_one();
                    return Ok(Some(owned(value, share, Some(self.unsent.subscribe()))));
                }
                Some(value) => drop(value),
                None => return Ok(None),
            }
            let grown = share.grow_to(VALUE_BYTES_MAX).await;
            grown.map_err(Shortage::refusal)?;
        }
    }

    /// Completes once the client has left a large response unread for the timeout, and other
    /// sessions wait for memory.
    pub(super) async fn stalled(&self) {
        loop {
            self.responding.notified().await;
            tokio::select! {
                biased;
                () = self.unsent.closed() => {}
                () = Share::contested_after(self.timeout) => return,
            }
        }
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Owned<T> {
    fn as_ref(&self) -> &[u8] {
        self.value.as_ref()
    }
}

fn owned(
    value: impl AsRef<[u8]> + Send + 'static,
    share: Share,
    unsent: Option<watch::Receiver<()>>,
) -> Bytes {
    Bytes::from_owner(Owned {
        value,
        _share: share,
        _unsent: unsent,
    })
}

/// Returns the next bytes of a body, of which `received` have arrived, or `None` at its end.
async fn next_piece(
    body: &mut Incoming,
    share: &mut Share,
    received: usize,
    deadline: Instant,
) -> Result<Option<Bytes>, NotDone> {
    let need = Need {
        bytes: share.held(),
        awaits_client: true,
        transferred: received as u64,
    };
    let stall = pin!(std::future::poll_fn(|cx| share.poll(cx, need)));
    tokio::select! {
        biased;
        frame = body.frame() => match frame.transpose() {
            Ok(frame) => Ok(frame.map(|it| it.into_data().unwrap_or_default())),
            Err(error) => Err(NotDone::Request(StatusCode::BAD_REQUEST, error.to_string())),
        },
        Err(shortage) = stall => Err(shortage.refusal().into()),
        () = sleep_until(deadline) => {
            let seconds = HTTP_BODY_TIMEOUT.as_secs();
            let what = format!("the body did not arrive within {seconds} s");
            Err(NotDone::Request(StatusCode::REQUEST_TIMEOUT, what))
        }
    }
}

/// Reads a refused body, because a client that is still sending would not see the response.
async fn discard(body: Incoming) {
    let mut body = http_body_util::Limited::new(body, VALUE_BYTES_MAX);
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(HTTP_BODY_TIMEOUT, reading).await;
}

fn too_large() -> NotDone {
    let what = format!("the value is too long: at most {VALUE_BYTES_MAX} bytes are allowed");
    NotDone::Request(StatusCode::PAYLOAD_TOO_LARGE, what)
}
