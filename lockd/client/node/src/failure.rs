//! The client's errors as values, which `lib/errors.ts` turns into JavaScript errors.

use std::fmt::Display;
use std::time::Duration;

use lockd_client::{
    AcquireError, ConfigError, ConnectError, ErrorKind, MetadataError, QueryError, WatchError,
};
use napi::bindgen_prelude::Either;
use napi_derive::napi;

/// Error codes: one for each `ErrorKind`, and specific ones for errors that programs often handle.
#[napi(string_enum = "UPPER_SNAKE")]
pub enum Code {
    Definite,
    Retry,
    Unknown,
    InvalidArgument,
    NotAvailable,
    TimedOut,
    Deadlock,
    LockLost,
}

#[napi]
pub struct Failure {
    #[napi(readonly)]
    pub code: Code,
    #[napi(readonly)]
    pub message: String,
}

/// Converts a result so that JavaScript receives the error as a value.
pub(crate) fn outcome<T>(result: Result<T, Failure>) -> Either<T, Failure> {
    match result {
        Ok(value) => Either::A(value),
        Err(failure) => Either::B(failure),
    }
}

/// Converts JavaScript milliseconds to a `Duration`.
pub(crate) fn span(option: &str, milliseconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(milliseconds / 1000.0).map_err(|error| {
        let text = format!("`{option}` is {milliseconds} ms: {error}");
        Failure::new(Code::InvalidArgument, text)
    })
}

/// Describes a loss, with the name that the limit's option has in JavaScript.
pub(crate) fn loss_text(reason: impl Display) -> String {
    reason.to_string().replace("`at_most`", "`atMost`")
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl Display) -> Failure {
        let message = message.to_string();
        Failure { code, message }
    }

    pub(crate) fn lost(reason: impl Display) -> Failure {
        Failure::new(Code::LockLost, loss_text(reason))
    }

    /// Builds a placeholder error for a cancelled operation; the caller receives the reason of its
    /// `AbortSignal` instead.
    pub(crate) fn cancelled() -> Failure {
        Failure::new(Code::Definite, "the operation was cancelled")
    }

    pub(crate) fn of_kind(kind: ErrorKind, error: &impl Display) -> Failure {
        let code = match kind {
            ErrorKind::Definite => Code::Definite,
            ErrorKind::Retry => Code::Retry,
            ErrorKind::Unknown => Code::Unknown,
        };
        Failure::new(code, error)
    }

    pub(crate) fn invalid(error: &impl Display) -> Failure {
        Failure::new(Code::InvalidArgument, error)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Failure {
        Failure::of_kind(error.kind(), &error)
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Failure {
        match error {
            ConnectError::Invalid { .. } => Failure::invalid(&error),
            _ => Failure::of_kind(error.kind(), &error),
        }
    }
}

impl From<AcquireError> for Failure {
    fn from(error: AcquireError) -> Failure {
        match error {
            AcquireError::Name(_) | AcquireError::Metadata(_) | AcquireError::Invalid { .. } => {
                Failure::invalid(&error)
            }
            AcquireError::NotAvailable { .. } => Failure::new(Code::NotAvailable, error),
            AcquireError::TimedOut => Failure::new(Code::TimedOut, error),
            AcquireError::Deadlock(_) => Failure::new(Code::Deadlock, error),
            _ => Failure::of_kind(error.kind(), &error),
        }
    }
}

impl From<MetadataError> for Failure {
    fn from(error: MetadataError) -> Failure {
        match error {
            MetadataError::TooLong(_) => Failure::invalid(&error),
            MetadataError::Lost(_) => Failure::lost(error),
            _ => Failure::of_kind(error.kind(), &error),
        }
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Failure {
        match error {
            QueryError::Name(_) => Failure::invalid(&error),
            _ => Failure::of_kind(error.kind(), &error),
        }
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Failure {
        match error {
            WatchError::Name(_) => Failure::invalid(&error),
            _ => Failure::of_kind(error.kind(), &error),
        }
    }
}
