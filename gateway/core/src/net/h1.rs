//! Serves HTTP/1.1 to clients, with the limits that every HTTP listener of the gateway shares.

use std::convert::Infallible;
use std::error::Error;
use std::pin::pin;

use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use super::phase::{Phase, Phases, stopping};
use crate::limits::{HTTP_BUFFER_BYTES, HTTP_HEADER_TIMEOUT, HTTP_HEADERS_MAX, REST};

/// Serves one connection's requests in order, until it closes or the gateway stops. The last
/// response of a stopping gateway has `Connection: close`; an idle connection is closed after a
/// short delay.
pub async fn serve<B, F, Answering>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    phases: Option<Phases>,
    answer: F,
) where
    B: Body + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
    F: Fn(Request<Incoming>) -> Answering,
    Answering: Future<Output = Response<B>>,
{
    let is_stopping = |phases: &Phases| matches!(*phases.borrow(), Phase::Stopping(_));
    let service = service_fn(|request: Request<Incoming>| {
        let withholds_body = request.headers().contains_key(EXPECT);
        let (answering, phases) = (answer(request), phases.as_ref());
        async move {
            let mut response = answering.await;
            // hyper closes the connection if a request's body was not sent, and a client that is
            // not told would lose its next request.
            let may_lack_body = withholds_body && !response.status().is_success();
            if may_lack_body || phases.is_some_and(is_stopping) {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HTTP_HEADER_TIMEOUT)
        .max_headers(HTTP_HEADERS_MAX)
        .max_buf_size(HTTP_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let stops = async {
        match phases.clone() {
            Some(phases) => drop(stopping(phases).await),
            None => std::future::pending().await,
        }
        // Wait briefly before closing, because a request may be in flight, especially on a
        // connection that has just been accepted.
        tokio::time::sleep(REST).await;
    };
    let served = tokio::select! {
        biased;
        served = &mut connection => served,
        () = stops => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a connection ended");
    }
}
