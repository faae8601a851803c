//! The reasons why a request fails, and their HTTP responses.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Response, StatusCode};
use lockd_origin::problem::Problem;

use crate::backend::problem;
use crate::fence::refusal::Refusal;

/// The reason why a request failed or has an unknown outcome.
#[derive(Debug)]
pub(super) enum NotDone {
    /// The fence refuses. Nothing was sent.
    Refused {
        refusal: Refusal,
        retry_after_seconds: Option<u64>,
    },
    /// The request is invalid, or the server's response is missing.
    Other(StatusCode, String),
}

impl NotDone {
    /// The request is ambiguous or incomplete.
    pub(super) fn bad_request(detail: impl Into<String>) -> NotDone {
        NotDone::Other(StatusCode::BAD_REQUEST, detail.into())
    }

    /// The server cannot be reached; nothing was sent.
    pub(super) fn not_sent(detail: impl Into<String>) -> NotDone {
        NotDone::Other(StatusCode::BAD_GATEWAY, detail.into())
    }

    /// The request was sent, and its outcome is unknown.
    pub(super) fn unknown(detail: &str) -> NotDone {
        let detail = format!("{detail}; whether the request has been done is not known");
        NotDone::Other(StatusCode::GATEWAY_TIMEOUT, detail)
    }

    /// Builds the response for the client.
    pub(super) fn answer(&self) -> Response<Full<Bytes>> {
        let problem = match self {
            NotDone::Other(status, detail) => Problem::plain(*status, detail.clone()),
            NotDone::Refused {
                refusal,
                retry_after_seconds,
            } => problem::of(refusal).retry_after(*retry_after_seconds),
        };
        problem.response()
    }
}

impl From<Refusal> for NotDone {
    fn from(refusal: Refusal) -> NotDone {
        NotDone::Refused {
            refusal,
            retry_after_seconds: None,
        }
    }
}
