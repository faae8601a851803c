//! The store's error responses.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Response, StatusCode};
use lockd_fence::refusal::Refusal;
use lockd_origin::problem::Problem;

use super::engine::StoreError;
use crate::problem;

/// The reason why a request failed.
#[derive(Debug)]
pub(super) enum NotDone {
    /// The fence refused the request, or the store failed.
    Store(StoreError),
    /// The request is invalid. Contains the HTTP status and a message for the client.
    Request(StatusCode, String),
}

impl From<StoreError> for NotDone {
    fn from(error: StoreError) -> NotDone {
        NotDone::Store(error)
    }
}

impl From<Refusal> for NotDone {
    fn from(refusal: Refusal) -> NotDone {
        NotDone::Store(StoreError::Refused(refusal))
    }
}

impl NotDone {
    /// Builds the response for the client.
    pub(super) fn response(&self) -> Response<Full<Bytes>> {
        let problem = match self {
            NotDone::Store(StoreError::Refused(reason)) => problem::of(reason),
            NotDone::Store(error) => {
                Problem::plain(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
            }
            NotDone::Request(status, detail) => Problem::plain(*status, detail.clone()),
        };
        problem.response()
    }
}
