//! Forwards one request to the server and relays the answer. An admitted write runs in its own
//! task, so the gateway learns its outcome even if the client disconnects. Any other request ends
//! with its client.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use gateway_core::limits::HTTP_BODY_TIMEOUT;
use gateway_core::net::stream::Stream;
use gateway_core::net::tasks;
use gateway_core::net::upstream::DialError;
use gateway_core::telemetry::Work;
use http_body_util::channel::{Channel, Sender};
use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::sync::oneshot;
use tokio::time::Sleep;

use super::failure::NotDone;
use super::head;
use super::lanes::Lease;
use super::sending::Sending;
use super::upstream::Target;
use crate::limits::ANSWER_PIECES_AHEAD;

/// A response to a client: the gateway's own document, or the server's response, either direct or
/// piped through a write's task.
pub(super) type Answer = Response<Either<Full<Bytes>, FromServer>>;
type FromServer = Either<Direct, Channel<Bytes, std::io::Error>>;

/// The HTTP version of responses to clients, regardless of the server's. An HTTP/1.0 response ends
/// with its connection, so a truncated one would look complete. hyper downgrades the version for
/// HTTP/1.0 clients.
const OUR_VERSION: Version = Version::HTTP_11;

/// An HTTP request that the gateway has cleared for sending to the server.
pub(super) struct Exchange {
    pub(super) target: Target,
    pub(super) request: Request<Upload>,
    /// For an admitted write, the guard that makes newer holders wait until the write has finished.
    pub(super) lease: Option<Lease>,
    /// The request's tracing span, which belongs to the trace of its lock.
    pub(super) _span: Option<Work>,
    /// Timeout for an admitted write, from its last progress to the end of its response.
    pub(super) answer_timeout: Duration,
    /// Additional HTTP statuses that, according to the operator, mean that a write has taken effect
    /// or never will.
    pub(super) final_statuses: Vec<u16>,
}

type Head = oneshot::Sender<Result<Answer, NotDone>>;

impl Exchange {
    /// Sends the request, and returns once the response's head has arrived.
    pub(super) async fn begin(mut self) -> Result<Answer, NotDone> {
        let Some(lease) = &self.lease else {
            let (response, connection) = self.send(None).await?;
            let (mut parts, body) = response.into_parts();
            head::clean_answer(&mut parts.headers, self.target.name());
            parts.version = OUR_VERSION;
            let body = Direct {
                body,
                _connection: connection,
            };
            return Ok(Response::from_parts(
                parts,
                Either::Right(Either::Left(body)),
            ));
        };
        let ended = lease.ended();
        let sending = Sending::new(lease.permission().clone());
        let (head, answered) = oneshot::channel();
        tasks::spawn(self.run(ended, sending, head));
        match answered.await {
            Ok(answer) => answer,
            Err(_) => Err(NotDone::unknown(
                "the gateway abandoned the write before the server answered: `answer_timeout` \
                 passed without progress or while a newer holder waited, or the gateway lost its \
                 lock",
            )),
        }
    }

    /// Runs an admitted write. A timeout or the loss of the gateway's own lock closes the
    /// connection; if the write was sent, its outcome is then unknown.
    async fn run(self, ended: impl Future<Output = ()>, sending: Arc<Sending>, head: Head) {
        let timeout = self.answer_timeout;
        tokio::select! {
            biased;
            () = ended => tracing::warn!(
                "the gateway lost the lock that makes it active, and abandons a write in flight; \
                 whether that write took effect is not known"
            ),
            () = self.serve_client(Arc::clone(&sending), head) => {}
            () = sending.timed_out(timeout) => tracing::warn!(
                ?timeout,
                "the HTTP server did not answer a write within `answer_timeout`; its outcome is \
                 unknown, so newer holders of its locks wait for `settle` in [http] or \
                 `gateway settle`"
            ),
        }
    }

    async fn serve_client(mut self, sending: Arc<Sending>, head: Head) {
        match self.send(Some(sending)).await {
            Ok((response, _connection)) => {
                if let Err(error) = self.relay(response, head).await {
                    tracing::warn!(
                        %error,
                        "the HTTP server's response was interrupted, so the client did not get all \
                         of it"
                    );
                }
            }
            // If the client has disconnected, the error is discarded.
            Err(not_done) => drop(head.send(Err(not_done))),
        }
    }

    /// Sends the request on a new connection.
    async fn send(
        &mut self,
        sending: Option<Arc<Sending>>,
    ) -> Result<(Response<Incoming>, Connection), NotDone> {
        let not_sent = |error: &dyn std::fmt::Display| NotDone::not_sent(error.to_string());
        let stream = dial(&self.target, sending).await;
        let stream = stream.map_err(|error| not_sent(&error))?;
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(|error| not_sent(&error))?;
        let connection = Connection(tasks::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to the server ended");
            }
        }));
        let request = std::mem::replace(&mut self.request, Request::new(Upload::none()));
        if let Some(lease) = &mut self.lease {
            lease.sent()?;
        }
        match sender.try_send_request(request).await {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                Err(NotDone::unknown(
                    "the HTTP server answered a write with 101 Switching Protocols, which was not \
                     requested",
                ))
            }
            Ok(response) => Ok((response, connection)),
            Err(mut error) => {
                let was_kept = error.take_message().is_some();
                let error = error.into_error();
                if !was_kept {
                    let lease = self.lease.as_ref();
                    let lost = lease.and_then(|lease| lease.permission().check().err());
                    let broke = || format!("the connection to the HTTP server broke: {error}");
                    return Err(NotDone::unknown(&lost.unwrap_or_else(broke)));
                }
                // No byte of the request was sent.
                if let Some(lease) = self.lease.take() {
                    lease.finish();
                }
                Err(not_sent(&error))
            }
        }
    }

    /// Relays the response and reads it to its end, because only a complete response proves that
    /// the write has finished.
    async fn relay(mut self, response: Response<Incoming>, head: Head) -> hyper::Result<()> {
        let status = response.status();
        let (mut parts, mut body) = response.into_parts();
        head::clean_answer(&mut parts.headers, self.target.name());
        parts.version = OUR_VERSION;
        let (sender, piped) = Channel::new(ANSWER_PIECES_AHEAD);
        let answer = Response::from_parts(parts, Either::Right(Either::Right(piped)));
        let mut client = Piped(head.send(Ok(answer)).is_ok().then_some(sender));
        while let Some(frame) = body.frame().await {
            client.pass(frame?).await;
        }
        client.end();
        if let Some(lease) = self.lease.take() {
            if is_final(status, &self.final_statuses) {
                lease.finish();
            } else {
                tracing::warn!(
                    %status,
                    "the HTTP server answered a write with a status that is not final, so its \
                     outcome is unknown; see `final_statuses` in [http]"
                );
            }
        }
        Ok(())
    }
}

/// Connects to the server. `sending` supervises the socket of an admitted write.
async fn dial(target: &Target, sending: Option<Arc<Sending>>) -> Result<Stream, DialError> {
    let Some(sending) = sending else {
        return target.dial().await;
    };
    let mut stream = target.dial_for_write().await?;
    stream.wire_mut().set_gate(sending);
    Ok(stream)
}

/// Pipes a response body to the client while it is connected. If dropped before the end, it aborts
/// the body, so that the client cannot mistake a partial response for a complete one.
struct Piped(Option<Sender<Bytes, std::io::Error>>);

impl Piped {
    async fn pass(&mut self, frame: Frame<Bytes>) {
        if let (Some(sender), Ok(data)) = (self.0.as_mut(), frame.into_data())
            && sender.send_data(data).await.is_err()
        {
            self.0 = None;
        }
    }

    fn end(mut self) {
        self.0 = None;
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        if let Some(sender) = self.0.take() {
            sender.abort(std::io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Whether this status means that the request has taken effect or never will. It does not if the
/// server has only accepted the request, or if a proxy has given up waiting for it.
fn is_final(status: StatusCode, also: &[u16]) -> bool {
    let status = status.as_u16();
    !matches!(status, 202 | 502..=504 | 520..=530) || also.contains(&status)
}

/// The task that drives a connection. Dropping this closes the connection.
struct Connection(tokio::task::JoinHandle<()>);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A response body streamed directly to the client. Dropping it closes the server connection.
pub(super) struct Direct {
    body: Incoming,
    _connection: Connection,
}

impl Body for Direct {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A request body streamed to the server, without its trailers and with a timeout for each chunk.
pub(super) struct Upload {
    body: Option<Incoming>,
    patience: Option<Pin<Box<Sleep>>>,
}

impl Upload {
    pub(super) fn new(body: Incoming) -> Upload {
        Upload {
            body: Some(body),
            patience: None,
        }
    }

    fn none() -> Upload {
        Upload {
            body: None,
            patience: None,
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = &mut *self;
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        while let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) {
            this.patience = None;
            match frame {
                Some(Ok(frame)) if frame.is_data() => return Poll::Ready(Some(Ok(frame))),
                // Drop trailers: the gateway has not checked them.
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => return Poll::Ready(None),
            }
        }
        let sleep = || Box::pin(tokio::time::sleep(HTTP_BODY_TIMEOUT));
        let patience = this.patience.get_or_insert_with(sleep);
        match patience.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Some(Err(
                "the client did not send the request's body in time".into(),
            ))),
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_and_proxy_errors_are_not_final() {
        let is_final =
            |status, also: &[u16]| super::is_final(StatusCode::from_u16(status).unwrap(), also);
        for status in [200, 201, 204, 207, 301, 400, 404, 409, 412, 500, 507] {
            assert!(is_final(status, &[]), "{status}");
        }
        for status in [202, 502, 503, 504, 524] {
            assert!(!is_final(status, &[]), "{status}");
        }
        assert!(is_final(503, &[503]) && !is_final(504, &[503]));
    }
}
