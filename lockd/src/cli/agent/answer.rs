//! Builds the agent's responses: their headers, and the JSON that describes a held lock.

use std::convert::Infallible;
use std::time::Duration;

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use lockd_client::{LockGuard, Time, boot_time, by_a_slow_clock, now};
use serde_json::{Value, json};

use crate::cli::output::grant_to_json;

/// The body of one of the agent's HTTP responses.
pub(super) type Answer = BoxBody<Bytes, Infallible>;

/// Builds a complete response with one JSON object.
pub(super) fn whole(status: StatusCode, object: &Value) -> Response<Answer> {
    let body = Full::from(format!("{object}\n")).boxed();
    head(status, "application/json", body)
}

/// Builds a streaming response with one JSON object per line.
pub(super) fn lasting(lines: Answer) -> Response<Answer> {
    head(StatusCode::OK, "application/jsonl", lines)
}

fn head(status: StatusCode, kind: &'static str, body: Answer) -> Response<Answer> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Reports that a lock is held, and for how long at least.
///
/// A stalled program may read the report long after it was sent. So the report also has the
/// deadline, on a clock that all programs of the machine share.
pub(super) fn held(guard: &LockGuard, until: Time) -> Value {
    let left = match guard.check() {
        Ok(()) => by_a_slow_clock(until.since(now())),
        Err(_) => Duration::ZERO,
    };
    let until = boot_time() + left;
    let [left, until] =
        [left, until].map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    json!({ "held": true, "left_ms": left, "until_boot_ms": until })
}

/// Builds the JSON that reports a new grant: the fields of [`held`], plus the values that `lockd
/// lock` puts into a command's environment.
pub(super) fn granted(guard: &LockGuard, until: Time) -> Value {
    let mut object = held(guard, until);
    let grants: Vec<Value> = guard
        .locks()
        .iter()
        .map(|lock| grant_to_json(lock, true))
        .collect();
    object["lock"] = json!(guard.name().as_str());
    object["token"] = json!(guard.token().to_string());
    object["ticket"] = json!(guard.all_tickets());
    object["session"] = json!(guard.session().to_string());
    object["grants"] = Value::Array(grants);
    object
}
