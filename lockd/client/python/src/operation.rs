//! A pending operation. Python polls it, and waits for [`Wakeups`] in between.
//!
//! The thread that waits also runs the client's code, except for work that must not depend on that
//! thread. Other threads only wake it.

use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::{IntoPyObject, IntoPyObjectExt as _};
use tokio::runtime::Handle;

use crate::errors::Exception;
use crate::process::ProcessLocal;
use crate::wakeups::Wakeups;

type Work = Pin<Box<dyn Future<Output = Result<Outcome, Exception>> + Send>>;

/// A function that converts an operation's result to a Python object.
type Outcome = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

#[pyclass(frozen, generic)]
pub(crate) struct Operation {
    /// The operation's future; `None` once it has finished or was cancelled.
    work: ProcessLocal<Mutex<Option<Work>>>,
    /// The tokio runtime that provides timers, if the operation needs any.
    runtime: Option<Handle>,
}

impl Operation {
    pub(crate) fn new<T>(
        runtime: Option<Handle>,
        work: impl Future<Output = Result<T, Exception>> + Send + 'static,
    ) -> Operation
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let work = async move {
            let outcome = work.await?;
            Ok(Box::new(|py: Python<'_>| outcome.into_py_any(py)) as Outcome)
        };
        Operation {
            work: ProcessLocal::new(Mutex::new(Some(Box::pin(work)))),
            runtime,
        }
    }

    /// Polls the operation's future. Must run without the GIL: a forking thread may wait for the
    /// GIL while it holds the lock of the client's clock.
    fn advance(
        &self,
        slot: &Mutex<Option<Work>>,
        waker: &Waker,
    ) -> Poll<Result<Outcome, Exception>> {
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(work) = slot.as_mut() else {
            let error = PyRuntimeError::new_err(
                "this lockd operation has already finished or was cancelled, and cannot be awaited \
                 again",
            );
            return Poll::Ready(Err(error.into()));
        };
        let _timers = self.runtime.as_ref().map(Handle::enter);
        let polled = work.as_mut().poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            *slot = None;
        }
        polled
    }
}

#[pymethods]
impl Operation {
    /// Returns the operation's outcome in a tuple, or `None` if there is none yet. In that case
    /// `key` is queued in `wakeups` when the operation should be polled again.
    fn poll(&self, py: Python<'_>, wakeups: &Wakeups, key: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let work = self.work.get()?;
        let waker = wakeups.waker(key);
        match py.detach(|| self.advance(work, &waker)) {
            Poll::Pending => Ok(None),
            Poll::Ready(outcome) => Ok(Some((outcome?(py)?,))),
        }
    }

    /// Cancels the operation, unless it has finished.
    fn cancel(&self) {
        if let Ok(work) = self.work.get() {
            *work.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }
}
