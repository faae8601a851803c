//! The HTTP endpoint of a node, an agent or a gateway for monitoring systems.
//!
//! A slow or hostile client costs little: there are few connections at once, each serves one short
//! request, and each is closed after some seconds.

mod hosts;

use std::convert::Infallible;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1 as client;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use crate::limits::{
    MONITORING_ANSWER_BYTES_MAX, MONITORING_ANSWER_TIME_MAX, MONITORING_CONNECTION_TIME_MAX,
    MONITORING_CONNECTIONS_MAX, MONITORING_REQUEST_BYTES_MAX,
};
use crate::listen::{self, Accepted, Address, Listener, Stream};
use hosts::Exposure;

/// The name of the Unix socket on which `gateway dev` serves its endpoint. It lies beside the
/// `client.toml` of the gateway's own cell, where `lockd console` looks for it.
pub const DEV_GATEWAY_SOCKET: &str = "gateway-metrics.sock";

/// Pause after a failed accept, for example when there are too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of headers in a request.
const HEADERS_MAX: usize = 64;

const ONLY_LOCAL: &str = "this request is accepted only from this machine\n";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    status: StatusCode,
    kind: &'static str,
    text: String,
}

impl Page {
    /// Builds a health response: 200 if healthy, else 503, with `words` as the body.
    #[must_use]
    pub fn state(is_well: bool, words: String) -> Page {
        let status = match is_well {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        Page::plain(status, words)
    }

    /// Encodes metrics in the Prometheus text format.
    #[must_use]
    pub fn metrics(registry: &Registry) -> Page {
        let mut text = String::new();
        match prometheus_text::encode(&mut text, registry) {
            Ok(()) => Page {
                status: StatusCode::OK,
                kind: prometheus_text::CONTENT_TYPE,
                text,
            },
            Err(error) => Page::plain(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        }
    }

    #[must_use]
    pub fn json(text: String) -> Page {
        Page {
            status: StatusCode::OK,
            kind: "application/json",
            text,
        }
    }

    fn plain(status: StatusCode, text: String) -> Page {
        Page {
            status,
            kind: "text/plain; charset=utf-8",
            text,
        }
    }

    fn into_response(self) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::new(Bytes::from(self.text)));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(self.kind));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

/// Pages for a browser, served alongside the monitoring endpoints.
pub trait Site: Send + Sync {
    fn has(&self, path: &str) -> bool;

    fn answer(&self, request: Request<Incoming>) -> Answering<'_>;
}

pub type Answering<'a> = Pin<Box<dyn Future<Output = Response<Full<Bytes>>> + Send + 'a>>;

/// Serves `paths` with the responses that `page` builds, until the future is dropped.
///
/// A path like `PUT /drain` changes state. It accepts only local clients, and refuses requests with
/// an `Origin` header, which come from web pages. A `site` is also local only.
pub async fn serve<F, Making>(
    listener: &Listener,
    paths: &'static [&'static str],
    page: F,
    site: Option<Arc<dyn Site>>,
) -> Infallible
where
    F: Fn(&'static str) -> Making + Clone + Send + Sync + 'static,
    Making: Future<Output = Page> + Send + 'static,
{
    let page = move |path, _| page(path);
    serve_within(MONITORING_CONNECTION_TIME_MAX, listener, paths, page, site).await
}

/// Serves `paths` like [`serve`], and also gives `page` the request's query, still encoded.
pub async fn serve_with_query<F, Making>(
    listener: &Listener,
    paths: &'static [&'static str],
    page: F,
) -> Infallible
where
    F: Fn(&'static str, String) -> Making + Clone + Send + Sync + 'static,
    Making: Future<Output = Page> + Send + 'static,
{
    serve_within(MONITORING_CONNECTION_TIME_MAX, listener, paths, page, None).await
}

/// Serves the monitoring endpoint like [`serve`], with `time` as the timeout of each connection.
async fn serve_within<F, Making>(
    time: Duration,
    listener: &Listener,
    paths: &'static [&'static str],
    page: F,
    site: Option<Arc<dyn Site>>,
) -> Infallible
where
    F: Fn(&'static str, String) -> Making + Clone + Send + Sync + 'static,
    Making: Future<Output = Page> + Send + 'static,
{
    let places = Arc::new(Semaphore::new(MONITORING_CONNECTIONS_MAX));
    let exposure = match listener.address() {
        Ok(Address::Unix(_)) => Exposure::Socket,
        Ok(Address::Tcp(address)) if !address.is_local() => Exposure::Network,
        _ => Exposure::Loopback,
    };
    loop {
        let place = Arc::clone(&places).acquire_owned().await;
        match listener.accept().await {
            Ok(accepted) => {
                let (stream, is_local): (Box<dyn Stream>, _) = match accepted {
                    Accepted::Tcp(stream, peer) => {
                        // Treat a client as local if its source address is the address that it
                        // connected to, as happens when it runs on this machine.
                        let own = stream.local_addr().is_ok_and(|own| own.ip() == peer.ip());
                        (
                            Box::new(stream),
                            own || peer.ip().to_canonical().is_loopback(),
                        )
                    }
                    Accepted::Unix(stream) => (Box::new(stream), true),
                };
                let (page, site) = (page.clone(), site.clone());
                tokio::spawn(async move {
                    let _place = place;
                    let conversing =
                        converse(stream, is_local, exposure, paths, page, site.as_deref());
                    // A connection that takes too long is closed.
                    let _ = tokio::time::timeout(time, conversing).await;
                });
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot accept a connection at the `metrics` address; retrying. If this \
                     repeats, check the limit on open files"
                );
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Sends a GET request to another program's endpoint, and parses the JSON response.
///
/// # Errors
/// A message, if the program does not answer.
pub async fn get<T: DeserializeOwned>(address: &Address, path: &str) -> Result<T, String> {
    ask(Method::GET, address, path).await
}

/// Sends a PUT request to another program's endpoint, and parses the JSON response.
///
/// # Errors
/// A message, if the program does not answer.
pub async fn put<T: DeserializeOwned>(address: &Address, path: &str) -> Result<T, String> {
    ask(Method::PUT, address, path).await
}

async fn ask<T: DeserializeOwned>(
    method: Method,
    address: &Address,
    path: &str,
) -> Result<T, String> {
    let asked = async {
        let stream = TokioIo::new(listen::connect(address).await?);
        let (mut sender, connection) = client::handshake(stream).await?;
        let connection = tokio::spawn(connection);
        let request = Request::builder().method(method).uri(path);
        let request = request
            .header(HOST, "localhost")
            .body(Empty::<Bytes>::new())?;
        let answer = sender.send_request(request).await?;
        let body = Limited::new(answer.into_body(), MONITORING_ANSWER_BYTES_MAX).collect();
        let answer = serde_json::from_slice(&body.await?.to_bytes());
        connection.abort();
        Ok::<_, Box<dyn Error + Send + Sync>>(answer?)
    };
    match tokio::time::timeout(MONITORING_ANSWER_TIME_MAX, asked).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(error)) => Err(format!("the gateway does not answer at {address}: {error}")),
        Err(_) => Err(format!("the gateway does not answer at {address}")),
    }
}

async fn converse<F, Making>(
    stream: Box<dyn Stream>,
    is_local: bool,
    exposure: Exposure,
    paths: &'static [&'static str],
    page: F,
    site: Option<&dyn Site>,
) where
    F: Fn(&'static str, String) -> Making,
    Making: Future<Output = Page>,
{
    let allowed = std::env::var(hosts::VARIABLE).unwrap_or_default();
    let service = service_fn(|request: Request<Incoming>| {
        let is_accepted = hosts::accepts(&request, exposure, &allowed);
        let site = site.filter(|_| is_accepted);
        let query = request.uri().query().unwrap_or_default().to_owned();
        let found = match is_accepted {
            true => find(&request, is_local, paths).map(|path| page(path, query)),
            false => {
                let variable = hosts::VARIABLE;
                let text = format!(
                    "unknown Host: use the IP address, or list it in {variable} (an environment \
                     variable of this server)\n"
                );
                Err(Page::plain(StatusCode::FORBIDDEN, text))
            }
        };
        async move {
            let page = match (site.filter(|site| site.has(request.uri().path())), found) {
                (Some(site), _) if is_local => return Ok(site.answer(request).await),
                (Some(_), _) => Page::plain(StatusCode::FORBIDDEN, ONLY_LOCAL.to_owned()),
                (None, Ok(making)) => making.await,
                (None, Err(refusal)) => refusal,
            };
            Ok::<_, Infallible>(page.into_response())
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .max_headers(HEADERS_MAX)
        .max_buf_size(MONITORING_REQUEST_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection for monitoring ended");
    }
}

/// Returns the entry of `paths` that matches the request, or an error page.
fn find<B>(
    request: &Request<B>,
    is_local: bool,
    paths: &[&'static str],
) -> Result<&'static str, Page> {
    let (method, asked) = (request.method(), request.uri().path());
    let found = paths
        .iter()
        .copied()
        .find(|path| match path.split_once(' ') {
            Some((wanted, path)) => method == wanted && path == asked,
            None => *path == asked && [Method::GET, Method::HEAD].contains(method),
        });
    let (status, text) = match found {
        Some(path) if path.starts_with('/') => return Ok(path),
        Some(path) if is_local && !request.headers().contains_key(ORIGIN) => return Ok(path),
        Some(_) => (StatusCode::FORBIDDEN, ONLY_LOCAL.to_owned()),
        None if paths.contains(&asked) => (
            StatusCode::METHOD_NOT_ALLOWED,
            "method not allowed: only GET is served here\n".to_owned(),
        ),
        None => (
            StatusCode::NOT_FOUND,
            format!("unknown path; this address serves {}\n", paths.join(", ")),
        ),
    };
    Err(Page::plain(status, text))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;

    use super::*;
    use crate::listen::Address;

    const PATHS: &[&str] = &["/metrics", "/healthz", "PUT /order"];

    /// Serves on a socket in a temporary directory, with `time` as the connection timeout.
    async fn serving(time: Duration) -> (tempfile::TempDir, tokio::task::JoinHandle<Infallible>) {
        let dir = tempfile::tempdir().unwrap();
        let address = Address::Unix(dir.path().join("s"));
        let listener = Listener::bind(&address, 0o600).await.unwrap();
        let page =
            |path: &'static str, _| async move { Page::state(path == "/healthz", path.into()) };
        let served =
            tokio::spawn(async move { serve_within(time, &listener, PATHS, page, None).await });
        (dir, served)
    }

    async fn say(dir: &tempfile::TempDir, bytes: &[u8]) -> UnixStream {
        let mut stream = UnixStream::connect(dir.path().join("s")).await.unwrap();
        // Ignore a failed write, because the monitoring server may refuse the request before all of
        // it is written.
        let _ = stream.write_all(bytes).await;
        stream
    }

    /// Reads the rest of the response, until the connection closes.
    async fn rest(mut stream: UnixStream) -> String {
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    }

    #[tokio::test]
    async fn requests_are_routed_by_method_and_path() {
        let (dir, served) = serving(MONITORING_CONNECTION_TIME_MAX).await;
        for (request, wanted) in [
            ("GET /healthz", ["HTTP/1.1 200", "/healthz"]),
            ("GET /metrics?x=1", ["HTTP/1.1 503", "/metrics"]),
            ("GET /", ["HTTP/1.1 404", "serves /metrics, /healthz"]),
            ("GET /order", ["HTTP/1.1 404", "PUT /order"]),
            ("PUT /order", ["HTTP/1.1 503", "PUT /order"]),
            ("POST /metrics", ["HTTP/1.1 405", "only GET"]),
        ] {
            let request = format!("{request} HTTP/1.1\r\nhost: x\r\n\r\n");
            let answer = rest(say(&dir, request.as_bytes()).await).await;
            assert!(wanted.iter().all(|part| answer.contains(part)), "{answer}");
        }
        let long = format!(
            "GET /{} HTTP/1.1\r\n",
            "x".repeat(MONITORING_REQUEST_BYTES_MAX)
        );
        let answer = rest(say(&dir, long.as_bytes()).await).await;
        assert!(answer.starts_with("HTTP/1.1 4"), "{answer}");
        served.abort();
    }

    #[test]
    fn remote_or_cross_origin_put_is_refused() {
        let order = Request::put("/order").body(()).unwrap();
        assert_eq!(find(&order, true, PATHS), Ok("PUT /order"));
        let of_page = Request::put("/order").header(ORIGIN, "http://x");
        let of_page = of_page.body(()).unwrap();
        for (order, is_local) in [(order, false), (of_page, true)] {
            let refused = find(&order, is_local, PATHS).unwrap_err();
            assert_eq!(refused.status, StatusCode::FORBIDDEN);
        }
    }

    #[tokio::test]
    async fn a_site_is_not_shown_to_other_machines() {
        struct Root;
        impl Site for Root {
            fn has(&self, path: &str) -> bool {
                path == "/"
            }
            fn answer(&self, _: Request<Incoming>) -> Answering<'_> {
                Box::pin(async { Response::default() })
            }
        }
        for (is_local, status) in [(true, "HTTP/1.1 200"), (false, "HTTP/1.1 403")] {
            let (mut browser, stream) = UnixStream::pair().unwrap();
            browser.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            let page = |_, _| async { Page::state(false, String::new()) };
            converse(
                Box::new(stream),
                is_local,
                Exposure::Network,
                PATHS,
                page,
                Some(&Root),
            )
            .await;
            let answer = rest(browser).await;
            assert!(answer.starts_with(status), "{answer}");
        }
    }

    #[tokio::test]
    async fn stalled_clients_time_out_and_free_their_slots() {
        let time = Duration::from_millis(100);
        let (dir, served) = serving(time).await;
        let mut silent = Vec::new();
        for _ in 0..MONITORING_CONNECTIONS_MAX {
            silent.push(say(&dir, b"GET /healthz HTTP/1.1\r\n").await);
        }
        let request = b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n";
        let answer = rest(say(&dir, request).await).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        for stream in silent {
            assert_eq!(rest(stream).await, "");
        }
        served.abort();
    }
}
