//! The reasons why a request fails, and their HTTP responses.

use gateway_core::problem;
use hyper::StatusCode;
use lockd_fence::refusal::Refusal;
use lockd_origin::problem::Problem;

/// The reason why a request failed or has an unknown outcome.
#[derive(Debug)]
pub(super) enum NotDone {
    /// The fence refused the request, and nothing was sent to the server.
    Refused {
        refusal: Refusal,
        retry_after_seconds: Option<u64>,
    },
    /// The request is invalid, or the server's response is missing.
    Other(StatusCode, String),
}

impl NotDone {
    /// Builds the error for a request that is ambiguous or incomplete.
    pub(super) fn bad_request(detail: impl Into<String>) -> NotDone {
        NotDone::Other(StatusCode::BAD_REQUEST, detail.into())
    }

    /// Builds the error for a request that was not sent, because the server is unreachable.
    pub(super) fn not_sent(detail: impl Into<String>) -> NotDone {
        NotDone::Other(StatusCode::BAD_GATEWAY, detail.into())
    }

    /// Builds the error for a request that was sent and whose outcome is unknown.
    pub(super) fn unknown(detail: &str) -> NotDone {
        let detail = format!("{detail}; whether the request took effect is not known");
        NotDone::Other(StatusCode::GATEWAY_TIMEOUT, detail)
    }

    /// Builds the problem document for the client.
    pub(super) fn problem(&self) -> Problem {
        match self {
            NotDone::Other(status, detail) => Problem::plain(*status, detail.clone()),
            NotDone::Refused {
                refusal,
                retry_after_seconds,
            } => problem::of(refusal).retry_after(*retry_after_seconds),
        }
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
