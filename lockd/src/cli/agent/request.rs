//! Requests to the agent, and why they are refused.

use std::fmt;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::ORIGIN;
use hyper::{Method, Request, Response, StatusCode};
use lockd_client::{AcquireError, Client, ConnectError, ErrorKind, LockGuard, Mode, Wait};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer};
use serde_json::error::Category;
use serde_json::json;

use super::answer::{self, Answer};
use super::metrics::Metrics;
use crate::cli::exit::{self, Failure};
use crate::limits::{
    AGENT_HOLD_MAX, AGENT_HOLD_MIN, AGENT_REQUEST_BYTES_MAX, AGENT_REQUEST_TIMEOUT,
};

/// The path for lock requests. Locks kept between requests have paths below it.
pub(super) const PATH: &str = "/locks";

/// The path prefix for Terraform. The lock's name is the whole path, without its first slash.
const TERRAFORM_PATH: &str = "/terraform/";

/// A parsed HTTP request to the agent.
#[derive(Debug)]
pub(super) enum Asked {
    /// Acquires one or more locks.
    Locks(Wanted),
    /// Renews the lock that the agent holds between requests under this key.
    Renew(String),
    /// Releases the lock that the agent holds between requests under this key.
    GiveBack(String),
    /// Acquires the named lock for Terraform, with the run's lock info.
    TerraformLock(String, Bytes),
    /// Releases the named lock for Terraform, with the run's lock info.
    TerraformUnlock(String, Bytes),
}

/// The body of a lock request.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Wanted {
    lock: Option<String>,
    /// Several locks to acquire in one step, instead of `lock`.
    locks: Vec<String>,
    /// Whether to acquire any one of `locks`, rather than all of them.
    any: bool,
    shared: bool,
    permits: Option<u32>,
    wait: Option<Span>,
    /// How long the locks are kept after the response. If absent, the response streams while they
    /// are held.
    hold: Option<Span>,
    owner: Option<String>,
    metadata: Option<String>,
}

/// A duration in a JSON request, such as `"5s"`.
#[derive(Debug, Clone, Copy)]
struct Span(Duration);

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Span, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = Span;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a time such as \"5s\"")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Span, E> {
                let span = lockd_runtime::durations::parse(text);
                span.map(Span)
                    .map_err(|error| E::custom(format!("{text:?} is not a duration: {error}")))
            }
        }
        from.deserialize_str(Text)
    }
}

/// An HTTP error response with which the agent refuses a request.
#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    error: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, error: impl Into<String>) -> Refusal {
        let error = error.into();
        Refusal { status, error }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status
    }

    fn bad(error: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, error)
    }

    pub(super) fn answer(self) -> Response<Answer> {
        answer::whole(self.status, &json!({ "error": self.error }))
    }
}

impl From<AcquireError> for Refusal {
    fn from(error: AcquireError) -> Refusal {
        let is_certificate = matches!(error, AcquireError::CertificateRefused(_));
        let may_be_tried_again = error.kind() == ErrorKind::Retry && !is_certificate;
        let Failure { code, message } = error.into();
        let status = match code {
            exit::USAGE => StatusCode::BAD_REQUEST,
            exit::NOT_ACQUIRED => StatusCode::CONFLICT,
            _ if may_be_tried_again => StatusCode::SERVICE_UNAVAILABLE,
            exit::REFUSED => StatusCode::FORBIDDEN,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refusal::new(status, message)
    }
}

impl From<ConnectError> for Refusal {
    fn from(error: ConnectError) -> Refusal {
        let status = match error.kind() {
            ErrorKind::Retry => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::FORBIDDEN,
        };
        Refusal::new(status, error.to_string())
    }
}

pub(super) async fn read(request: Request<Incoming>) -> Result<Asked, Refusal> {
    // Any web page can make a browser POST here, but browsers always add `Origin` to a POST.
    if request.headers().contains_key(ORIGIN) {
        let error = "the agent refuses requests from web pages, which have an Origin header";
        return Err(Refusal::new(StatusCode::FORBIDDEN, error));
    }
    let (head, body) = request.into_parts();
    let body = Limited::new(body, AGENT_REQUEST_BYTES_MAX).collect();
    let body = match tokio::time::timeout(AGENT_REQUEST_TIMEOUT, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            return Err(Refusal::bad(format!(
                "the request's body exceeds the limit of {} KiB: send fewer locks or less metadata",
                AGENT_REQUEST_BYTES_MAX / 1024
            )));
        }
        Ok(Err(error)) => {
            return Err(Refusal::bad(format!(
                "cannot read the request's body: {error}"
            )));
        }
        Err(_) => {
            let error = "the request's body did not arrive in time";
            return Err(Refusal::new(StatusCode::REQUEST_TIMEOUT, error));
        }
    };
    purpose(&head.method, head.uri.path(), body)
}

fn purpose(method: &Method, path: &str, body: Bytes) -> Result<Asked, Refusal> {
    let no_such_method = |error: &str| Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, error));
    if path.starts_with(TERRAFORM_PATH) {
        let lock = path.trim_start_matches('/').to_owned();
        return match method.as_str() {
            "LOCK" => Ok(Asked::TerraformLock(lock, body)),
            "UNLOCK" => Ok(Asked::TerraformUnlock(lock, body)),
            _ => no_such_method(
                "method not allowed: Terraform acquires this lock with LOCK, and releases it with \
                 UNLOCK",
            ),
        };
    }
    let below = path.strip_prefix(PATH);
    match (
        below,
        below.and_then(|below| below.strip_prefix('/')),
        method,
    ) {
        (Some(""), _, &Method::POST) => Wanted::parse(&body).map(Asked::Locks),
        (Some(""), _, _) => no_such_method("method not allowed: acquire a lock with POST /locks"),
        (_, Some(key), &Method::POST) => Ok(Asked::Renew(key.to_owned())),
        (_, Some(key), &Method::DELETE) => Ok(Asked::GiveBack(key.to_owned())),
        (_, Some(_), _) => {
            no_such_method("method not allowed: POST renews this lock, and DELETE releases it")
        }
        _ => {
            let error = format!("unknown path: use POST {PATH}, as in `lockd agent --help`");
            Err(Refusal::new(StatusCode::NOT_FOUND, error))
        }
    }
}

impl Wanted {
    /// Builds a request for one lock with this metadata, without waiting.
    pub(super) fn now(lock: String, metadata: String) -> Wanted {
        Wanted {
            lock: Some(lock),
            wait: Some(Span(Duration::ZERO)),
            metadata: Some(metadata),
            ..Wanted::default()
        }
    }

    fn parse(body: &[u8]) -> Result<Wanted, Refusal> {
        // The body may come from a file that an editor on Windows has saved.
        let body = lockd_runtime::files::decode(body);
        let body = body.map_err(|problem| Refusal::bad(not_json(&problem)))?;
        let json = &mut serde_json::Deserializer::from_str(&body);
        let wanted: Wanted = serde_path_to_error::deserialize(&mut *json).map_err(|error| {
            let field = error.path().to_string();
            let error = error.into_inner();
            Refusal::bad(match error.classify() {
                // Name the offending JSON field, unless the error concerns the whole object, whose
                // path is ".".
                Category::Data if field != "." => format!("`{field}`: {error}"),
                Category::Data => error.to_string(),
                _ => not_json(&error),
            })
        })?;
        json.end().map_err(|error| Refusal::bad(not_json(&error)))?;
        Ok(wanted)
    }

    /// Returns the validated time to keep the locks between requests, if one was given.
    pub(super) fn hold(&self) -> Result<Option<Duration>, Refusal> {
        match self.hold {
            Some(Span(hold)) if !(AGENT_HOLD_MIN..=AGENT_HOLD_MAX).contains(&hold) => {
                let [hold, min, max] =
                    [hold, AGENT_HOLD_MIN, AGENT_HOLD_MAX].map(humantime::format_duration);
                let error = format!("`hold` is {hold}, and has to be from {min} to {max}");
                Err(Refusal::bad(error))
            }
            hold => Ok(hold.map(|Span(hold)| hold)),
        }
    }

    /// Acquires the requested locks. Dropping the future leaves the queue.
    pub(super) async fn acquire(
        self,
        client: &Client,
        metrics: &Metrics,
    ) -> Result<LockGuard, Refusal> {
        let asked = Instant::now();
        let names = self.names()?;
        let wait = self.wait();
        let mode = self.mode()?;
        let wants = names.into_iter().map(|name| (name, mode));
        let builder = match self.any {
            true => client.any_of(wants),
            false => client.all_of(wants),
        };
        let mut builder = builder.wait(wait);
        if let Some(owner) = self.owner {
            builder = builder.owner(owner);
        }
        if let Some(metadata) = self.metadata {
            builder = builder.metadata(metadata);
        }
        let guard = builder.acquire().await?;
        metrics.granted(asked.elapsed());
        Ok(guard)
    }

    fn names(&self) -> Result<Vec<String>, Refusal> {
        match (&self.lock, self.locks.as_slice()) {
            (Some(name), []) => Ok(vec![name.clone()]),
            (None, [_, ..]) => Ok(self.locks.clone()),
            _ => Err(Refusal::bad(
                "the request's body must name one `lock`, or several `locks`",
            )),
        }
    }

    fn wait(&self) -> Wait {
        match self.wait {
            None => Wait::Forever,
            Some(Span(Duration::ZERO)) => Wait::Try,
            Some(Span(limit)) => Wait::For(limit),
        }
    }

    fn mode(&self) -> Result<Mode, Refusal> {
        match (self.permits, self.shared) {
            (Some(_), true) => Err(Refusal::bad(
                "`shared` and `permits` do not go together: remove one of them from the request",
            )),
            (Some(of), false) => Ok(Mode::Permit { of }),
            (None, true) => Ok(Mode::Shared),
            (None, false) => Ok(Mode::Exclusive),
        }
    }
}

fn not_json(error: &impl fmt::Display) -> String {
    format!("the request's body has to be JSON, such as {{\"lock\": \"orders/42\"}}: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<(Vec<String>, Wait, Mode), String> {
        let read = || {
            let wanted = Wanted::parse(text.as_bytes())?;
            wanted.hold()?;
            Ok((wanted.names()?, wanted.wait(), wanted.mode()?))
        };
        read().map_err(|refusal: Refusal| refusal.error)
    }

    #[test]
    fn a_request_names_locks_and_how_they_are_to_be_held() {
        let one = parse(r#"{"lock": "a"}"#);
        assert_eq!(one, Ok((vec!["a".into()], Wait::Forever, Mode::Exclusive)));
        let two = parse(r#"{"locks": ["a", "b"], "wait": "0s", "shared": true}"#);
        let names = vec!["a".into(), "b".into()];
        assert_eq!(two, Ok((names, Wait::Try, Mode::Shared)));
        let permit = parse(r#"{"lock": "a", "wait": "1m 30s", "permits": 3}"#);
        let wait = Wait::For(Duration::from_secs(90));
        assert_eq!(permit, Ok((vec!["a".into()], wait, Mode::Permit { of: 3 })));
    }

    #[test]
    fn a_body_may_begin_with_a_byte_order_mark() {
        let text = "\u{feff}{\"lock\": \"a\"}";
        let wide = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for body in [text.as_bytes(), &wide] {
            let lock = Wanted::parse(body).ok().and_then(|wanted| wanted.lock);
            assert_eq!(lock.as_deref(), Some("a"));
        }
    }

    #[test]
    fn invalid_request_error_names_the_problem() {
        for (text, named) in [
            ("", "{\"lock\": \"orders/42\"}"),
            ("{}", "`lock`"),
            (r#"{"lock": "a", "wait": "1M"}"#, "M is ambiguous"),
            (r#"{"lock": "a", "locks": ["b"]}"#, "several `locks`"),
            (r#"{"lock": "a", "wiat": "1s"}"#, "wiat"),
            (
                r#"{"lock": "a", "wait": "5q"}"#,
                "`wait`: \"5q\" is not a duration",
            ),
            (
                r#"{"lock": "a", "wait": 5}"#,
                "expected a time such as \"5s\"",
            ),
            (r#"{"lock": "a", "wait": 5}"#, "`wait`"),
            (r#"{"lock": "a", "permits": "2"}"#, "`permits`"),
            (r#"{"locks": ["a", 1]}"#, "`locks[1]`"),
            (r#"{"lock": "a", "hold": "2days"}"#, "`hold` is 2days"),
            (r#"{"lock": "a"} and more"#, "JSON"),
            (
                r#"{"lock": "a", "shared": true, "permits": 1}"#,
                "`permits`",
            ),
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
