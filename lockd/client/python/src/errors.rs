//! The client's errors as exceptions, whose classes are in `lockd/_errors.py` beside this file: one
//! for each kind of error, and some for specific errors that programs catch.

use std::fmt::Display;

use lockd_client::{
    AcquireError, ConfigError, ConnectError, ErrorKind, LoginError, MetadataError, QueryError,
    ReleaseError, WatchError,
};
use lockd_testkit::KitError;
use pyo3::{PyErr, Python};

pyo3::import_exception!(lockd._errors, DefiniteError);
pyo3::import_exception!(lockd._errors, RetryError);
pyo3::import_exception!(lockd._errors, UnknownError);
pyo3::import_exception!(lockd._errors, Deadlock);
pyo3::import_exception!(lockd._errors, InvalidArgument);
pyo3::import_exception!(lockd._errors, LockLost);
pyo3::import_exception!(lockd._errors, NotAvailable);
pyo3::import_exception!(lockd._errors, TimedOut);

/// Looks up and caches the exception classes. Imports fail during interpreter shutdown, so raising
/// an exception whose class is not cached would abort the process with SIGABRT.
pub(crate) fn find_classes(py: Python<'_>) {
    py.get_type::<DefiniteError>();
    py.get_type::<RetryError>();
    py.get_type::<UnknownError>();
    py.get_type::<Deadlock>();
    py.get_type::<InvalidArgument>();
    py.get_type::<LockLost>();
    py.get_type::<NotAvailable>();
    py.get_type::<TimedOut>();
}

/// The message for a child process that uses an object inherited from its parent.
pub(crate) const INHERITED: &str =
    "the lock belongs to the process that forked this one: acquire a lock of this process's own";

/// A client error converted to a Python exception.
pub(crate) struct Exception(PyErr);

impl Exception {
    pub(crate) fn lost(reason: impl Display) -> Exception {
        Exception(LockLost::new_err(reason.to_string()))
    }

    pub(crate) fn inherited() -> Exception {
        Exception(DefiniteError::new_err(INHERITED))
    }

    fn of_kind(kind: ErrorKind, error: &impl Display) -> Exception {
        let text = error.to_string();
        Exception(match kind {
            ErrorKind::Definite => DefiniteError::new_err(text),
            ErrorKind::Retry => RetryError::new_err(text),
            ErrorKind::Unknown => UnknownError::new_err(text),
        })
    }

    fn invalid(error: &impl Display) -> Exception {
        Exception(InvalidArgument::new_err(error.to_string()))
    }
}

impl From<Exception> for PyErr {
    fn from(exception: Exception) -> PyErr {
        exception.0
    }
}

impl From<PyErr> for Exception {
    fn from(error: PyErr) -> Exception {
        Exception(error)
    }
}

impl From<ConfigError> for Exception {
    fn from(error: ConfigError) -> Exception {
        Exception::of_kind(error.kind(), &error)
    }
}

impl From<AcquireError> for Exception {
    fn from(error: AcquireError) -> Exception {
        let text = error.to_string();
        match error {
            AcquireError::Name(_) | AcquireError::Metadata(_) | AcquireError::Invalid { .. } => {
                Exception::invalid(&error)
            }
            AcquireError::NotAvailable { .. } => Exception(NotAvailable::new_err(text)),
            AcquireError::TimedOut => Exception(TimedOut::new_err(text)),
            AcquireError::Deadlock(_) => Exception(Deadlock::new_err(text)),
            _ => Exception::of_kind(error.kind(), &error),
        }
    }
}

impl From<ReleaseError> for Exception {
    fn from(error: ReleaseError) -> Exception {
        match error {
            ReleaseError::SessionLost(_) | ReleaseError::HeldTooLong => Exception::lost(error),
            _ => Exception::of_kind(error.kind(), &error),
        }
    }
}

impl From<MetadataError> for Exception {
    fn from(error: MetadataError) -> Exception {
        match error {
            MetadataError::TooLong(_) => Exception::invalid(&error),
            MetadataError::Lost(_) => Exception::lost(error),
            _ => Exception::of_kind(error.kind(), &error),
        }
    }
}

impl From<LoginError> for Exception {
    fn from(error: LoginError) -> Exception {
        Exception::invalid(&error)
    }
}

impl From<KitError> for Exception {
    fn from(error: KitError) -> Exception {
        Exception::from(&error)
    }
}

impl From<&KitError> for Exception {
    fn from(error: &KitError) -> Exception {
        match error {
            KitError::Connect(ConnectError::Invalid { .. }) => Exception::invalid(error),
            KitError::Connect(error) => Exception::of_kind(error.kind(), error),
            _ => Exception::of_kind(ErrorKind::Definite, error),
        }
    }
}

impl From<QueryError> for Exception {
    fn from(error: QueryError) -> Exception {
        match error {
            QueryError::Name(_) => Exception::invalid(&error),
            _ => Exception::of_kind(error.kind(), &error),
        }
    }
}

impl From<WatchError> for Exception {
    fn from(error: WatchError) -> Exception {
        match error {
            WatchError::Name(_) => Exception::invalid(&error),
            _ => Exception::of_kind(error.kind(), &error),
        }
    }
}
