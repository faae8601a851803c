//! Checks beforehand that an HTTP server answers, and lists the conditions that the operator must
//! ensure because the gateway cannot.

use gateway_core::limits::PROBE_TIMEOUT;
use gateway_core::net::upstream::{CallError, DialError};
use gateway_core::telemetry::findings::Finding;
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;

use super::upstream::Target;
use crate::config::HttpConfig;

/// Sends the server an `OPTIONS` request, and lists the conditions that the guarantee needs.
///
/// # Errors
/// [`CallError`] if the server cannot be reached.
pub async fn check(config: &HttpConfig) -> Result<Vec<Finding>, CallError> {
    let target = Target::new(config)?;
    let mut findings = Vec::new();
    if let Err(error) = options(&target).await? {
        findings.push(Finding::problem(
            format!("the server at http.url does not answer with valid HTTP/1.1: {error}"),
            "point http.url at an HTTP server; write https:// if it speaks TLS",
        ));
    }
    findings.push(Finding::note(
        "the HTTP server compares no tokens: a client that bypasses the gateway can write without \
         a lock",
        Some("configure the server or its firewall to accept only the gateways' addresses".into()),
    ));
    findings.push(match config.settle {
        Some(settle) => Finding::note(
            format!(
                "with `settle` in [http], you vouch that no write takes effect {} or more after \
                 its sender abandoned it",
                humantime::format_duration(settle)
            ),
            Some("see docs/gateway/http.md for what this depends on".into()),
        ),
        None => Finding::note(
            "with settle = \"never\", newer tokens wait for an operator after each gateway start \
             and each write with an unknown outcome",
            Some("gateway settle --config FILE".into()),
        ),
    });
    Ok(findings)
}

async fn options(target: &Target) -> Result<Result<(), String>, DialError> {
    // Connect as a write does, so that a system without its socket options fails the check.
    let stream = target.dial_for_write().await?;
    let asked = async {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.method_mut() = hyper::Method::OPTIONS;
        let host = target.name().authority().clone();
        request.headers_mut().insert(header::HOST, host);
        let answer = sender.send_request(request);
        tokio::select! {
            answer = answer => answer.map(drop),
            end = connection => end,
        }
    };
    Ok(match tokio::time::timeout(PROBE_TIMEOUT, asked).await {
        Ok(answered) => answered.map_err(|error: hyper::Error| error.to_string()),
        Err(_) => Err(format!("no answer within {} s", PROBE_TIMEOUT.as_secs())),
    })
}
