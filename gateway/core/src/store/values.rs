//! Keeps the values of requests and responses within the process's budget of memory. A large value
//! owns its share, which therefore lasts until the writer thread or the connection has dropped it.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::{Response, StatusCode};
use tokio::time::{Instant, sleep_until};

use super::engine::StoreError;
use super::problem::NotDone;
use crate::limits::{HTTP_BODY_TIMEOUT, HTTP_BUFFER_BYTES, RELAY_BUFFER_BYTES, VALUE_BYTES_MAX};
use crate::net::buffer::budget::{Claim, Need, Share, Shortage};

/// The values of one connection.
pub(super) struct Values {
    timeout: Duration,
    /// The share of the last large response, while that is unsent.
    unsent: Mutex<Weak<Mutex<Share>>>,
    /// The number of bytes that the connection has taken from its responses' bodies.
    sent: Arc<AtomicU64>,
}

/// A response's body, which the connection takes in pieces, so that its progress is known.
pub(super) struct Metered {
    rest: Bytes,
    sent: Arc<AtomicU64>,
}

/// A large value with its share.
struct Owned<T> {
    value: T,
    _share: Arc<Mutex<Share>>,
}

impl Values {
    pub(super) fn new(timeout: Duration) -> Values {
        Values {
            timeout,
            unsent: Mutex::default(),
            sent: Arc::default(),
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
            if length > HTTP_BUFFER_BYTES && share.granted() == 0 {
                // A chunked body announces no length.
                let size = if announced > 0 {
                    length
                } else {
                    VALUE_BYTES_MAX
                };
                let begun = Instant::now();
                if let Err(shortage) = share.grow_to(Claim::whole(size)).await {
                    discard(body).await;
                    return Err(shortage.refusal().into());
                }
                deadline += begun.elapsed();
                value.reserve_exact(size - value.len());
            }
            value.extend_from_slice(&piece);
            match next_piece(&mut body, &mut share, value.len(), deadline).await? {
                Some(next) => piece = next,
                None if share.granted() == 0 => return Ok(value.into()),
                None => return Ok(owned(value, Arc::new(Mutex::new(share)))),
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
                Some(value)
                    if share.granted() > 0 || share.try_grow_to(Claim::whole(value.len())) =>
                {
                    share.shrink_to(value.len());
                    let share = Arc::new(Mutex::new(share));
                    *lock(&self.unsent) = Arc::downgrade(&share);
                    return Ok(Some(owned(value, share)));
                }
                Some(value) => drop(value),
                None => return Ok(None),
            }
            let grown = share.grow_to(Claim::whole(VALUE_BYTES_MAX)).await;
            grown.map_err(Shortage::refusal)?;
        }
    }

    /// Lets [`Values::stalled`] follow the progress of a response.
    pub(super) async fn meter(&self, response: Response<Full<Bytes>>) -> Response<Metered> {
        let (head, body) = response.into_parts();
        let Ok(body) = body.collect().await;
        let (rest, sent) = (body.to_bytes(), Arc::clone(&self.sent));
        Response::from_parts(head, Metered { rest, sent })
    }

    /// Completes once the client has stalled with a large response while other sessions wait for
    /// memory. Poll this after each poll of the connection, because a new response wakes nobody.
    pub(super) async fn stalled(&self) {
        poll_fn(|cx| {
            let Some(share) = lock(&self.unsent).upgrade() else {
                return Poll::Pending;
            };
            poll_stall(&mut lock(&share), cx, self.sent.load(Ordering::Relaxed)).map(drop)
        })
        .await;
    }
}

impl Body for Metered {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let length = self.rest.len().min(RELAY_BUFFER_BYTES);
        self.sent.fetch_add(length as u64, Ordering::Relaxed);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Owned<T> {
    fn as_ref(&self) -> &[u8] {
        self.value.as_ref()
    }
}

fn owned(value: impl AsRef<[u8]> + Send + 'static, share: Arc<Mutex<Share>>) -> Bytes {
    Bytes::from_owner(Owned {
        value,
        _share: share,
    })
}

/// Reports the progress of a value that the client sends or reads. Fails if the client has stalled.
fn poll_stall(
    share: &mut Share,
    cx: &mut Context<'_>,
    transferred: u64,
) -> Poll<Result<(), Shortage>> {
    let need = Need {
        claim: Claim::whole(share.granted()),
        awaits_client: true,
        is_held: false,
        transferred,
    };
    share.poll(cx, need)
}

/// Returns the next bytes of a body, of which `received` have arrived, or `None` at its end.
async fn next_piece(
    body: &mut Incoming,
    share: &mut Share,
    received: usize,
    deadline: Instant,
) -> Result<Option<Bytes>, NotDone> {
    let stall = pin!(poll_fn(|cx| poll_stall(share, cx, received as u64)));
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::limits::BUDGET_SHARED_BYTES;
    use crate::net::h1;

    const TIMEOUT: Duration = Duration::from_secs(15);

    /// Reads the largest value in steps of this length, while another session waits for memory.
    /// Returns whether the whole value has arrived.
    async fn is_delivered(step: usize) -> bool {
        let (values, (mut client, stream)) = (Values::new(TIMEOUT), tokio::io::duplex(1024));
        let answer = |_| async {
            let get = || async { Ok(Some(vec![0; VALUE_BYTES_MAX].into())) };
            let value = values.fetch(get).await.unwrap().unwrap();
            values.meter(Response::new(Full::new(value))).await
        };
        let reading = async {
            client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            for _ in 0..VALUE_BYTES_MAX / step {
                client.read_exact(&mut vec![0; step]).await.unwrap();
                tokio::time::sleep(TIMEOUT / 2).await;
            }
        };
        let waiting = async {
            tokio::time::sleep(TIMEOUT / 4).await;
            let (mut exempt, claim) = (Share::new(TIMEOUT), Claim::whole(BUDGET_SHARED_BYTES + 1));
            exempt.grow_to(claim).await.unwrap();
            Share::new(TIMEOUT).grow_to(claim).await
        };
        tokio::select! {
            biased;
            () = h1::serve(stream, None, answer) => panic!("the connection has ended"),
            () = values.stalled() => false,
            () = reading => true,
            outcome = waiting => panic!("the other session has stopped waiting: {outcome:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_keeps_its_response_and_a_dripping_one_loses_it() {
        assert!(is_delivered(VALUE_BYTES_MAX / 8).await);
        assert!(!is_delivered(1).await);
    }
}
