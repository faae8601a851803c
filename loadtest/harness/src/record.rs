//! A guarded record in the gateway's embedded store, and the errors of any record.

use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;

/// The lock that guards the demo's record.
pub const LOCK: &str = "orders/42";

/// Maximum size of an HTTP response body, bytes.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Timeout for a read or a write.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// A failed write or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The gateway or the database refused the read or write.
    #[error("{code}: {message}")]
    Refused {
        /// The refusal's error code, such as `FN001`.
        code: String,
        /// The refusing server's own message.
        message: String,
    },
    /// The connection failed or timed out, or the answer was unexpected.
    #[error("cannot read or write the record: {0}")]
    Broken(String),
}

/// A connection to one key of the embedded store.
pub struct StoreKey {
    sender: SendRequest<Full<Bytes>>,
    key: String,
}

impl StoreKey {
    /// Connects to the gateway at `address`.
    ///
    /// # Errors
    /// [`TargetError::Broken`].
    pub async fn connect(address: SocketAddr, key: &str) -> Result<StoreKey, TargetError> {
        let stream = TcpStream::connect(address).await.map_err(broken)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(broken)?;
        // Ignore the connection task's result: a connection error also fails the requests.
        tokio::spawn(async move { drop(connection.await) });
        let key = key.to_owned();
        Ok(StoreKey { sender, key })
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Writes the key under a ticket.
    ///
    /// # Errors
    /// [`TargetError::Refused`], typically from the fence.
    pub async fn write(&mut self, ticket: &str, value: &str) -> Result<(), TargetError> {
        let request = Request::put(format!("/kv/{}", self.key))
            .header("host", "gateway")
            .header("fencing-token", ticket)
            .body(Full::from(value.to_owned()))
            .map_err(broken)?;
        let (status, body) = exchange(&mut self.sender, request).await?;
        accepted(status, &body)
    }

    /// Reads the key, which needs no ticket.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn read(&mut self) -> Result<String, TargetError> {
        let request = Request::get(format!("/kv/{}", self.key))
            .header("host", "gateway")
            .body(Full::default())
            .map_err(broken)?;
        let (status, body) = exchange(&mut self.sender, request).await?;
        accepted(status, &body)?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}

/// Limits the time of a read or a write.
///
/// # Errors
/// The answer's own, or [`TargetError::Broken`] after the timeout.
pub async fn within<T>(
    answer: impl Future<Output = Result<T, TargetError>>,
) -> Result<T, TargetError> {
    let late = |_| TargetError::Broken(format!("no answer in {} s", ANSWER_TIMEOUT.as_secs()));
    tokio::time::timeout(ANSWER_TIMEOUT, answer)
        .await
        .map_err(late)?
}

async fn exchange(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), TargetError> {
    let response = sender.send_request(request).await.map_err(broken)?;
    let status = response.status();
    let body = http_body_util::Limited::new(response.into_body(), ANSWER_BYTES_MAX);
    let body = body.collect().await.map_err(broken)?.to_bytes();
    Ok((status, body))
}

/// Converts an error response, usually a problem document, into a [`TargetError`].
fn accepted(status: StatusCode, body: &[u8]) -> Result<(), TargetError> {
    if status.is_success() {
        return Ok(());
    }
    let problem: Value = serde_json::from_slice(body).unwrap_or_default();
    let field = |name: &str| problem[name].as_str().map(str::to_owned);
    Err(match field("code") {
        Some(code) => TargetError::Refused {
            code,
            message: field("detail").unwrap_or_default(),
        },
        None => TargetError::Broken(format!("HTTP {status}")),
    })
}

/// Builds the error for a failed connection or an unexpected answer.
pub fn broken(error: impl std::fmt::Display) -> TargetError {
    TargetError::Broken(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_refusal_has_its_code_and_message() {
        let body = br#"{"title":"Stale ticket","code":"FN001","detail":"stale: shown 1"}"#;
        assert_eq!(
            accepted(StatusCode::PRECONDITION_FAILED, body),
            Err(TargetError::Refused {
                code: "FN001".into(),
                message: "stale: shown 1".into()
            })
        );
        assert_eq!(accepted(StatusCode::NO_CONTENT, b""), Ok(()));
        let broken = accepted(StatusCode::BAD_GATEWAY, b"<html>");
        assert!(matches!(broken, Err(TargetError::Broken(_))));
    }
}
