//! A pending operation. Python waits for it on a file descriptor, which threads can poll and event
//! loops can watch.
//!
//! The thread that waits also runs the client's code, except for work that must not depend on that
//! thread. Other threads only write to the descriptor.

use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::{IntoPyObject, IntoPyObjectExt as _};
use rustix::event::{EventfdFlags, eventfd};
use tokio::runtime::Handle;

use crate::errors::Exception;
use crate::process::ProcessLocal;

type Work = Pin<Box<dyn Future<Output = Result<Outcome, Exception>> + Send>>;

/// Makes a Python object of what came of the work.
type Outcome = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

#[pyclass(frozen)]
pub(crate) struct Operation {
    /// `None` once it is over.
    work: ProcessLocal<Mutex<Option<Work>>>,
    wakeup: Arc<Wakeup>,
    /// Has the timers, for work that needs some.
    runtime: Option<Handle>,
}

impl Operation {
    pub(crate) fn new<T>(
        runtime: Option<Handle>,
        work: impl Future<Output = Result<T, Exception>> + Send + 'static,
    ) -> PyResult<Operation>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let work = async move {
            let outcome = work.await?;
            Ok(Box::new(|py: Python<'_>| outcome.into_py_any(py)) as Outcome)
        };
        Ok(Operation {
            work: ProcessLocal::new(Mutex::new(Some(Box::pin(work)))),
            wakeup: Arc::new(Wakeup::new()?),
            runtime,
        })
    }

    /// Without the interpreter's lock, for which a thread may wait that forks and holds the clock.
    fn go_on(&self, slot: &Mutex<Option<Work>>) -> Poll<Result<Outcome, Exception>> {
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(work) = slot.as_mut() else {
            let error = PyRuntimeError::new_err("the operation is over");
            return Poll::Ready(Err(error.into()));
        };
        self.wakeup.clear();
        let waker = Waker::from(Arc::clone(&self.wakeup));
        let _timers = self.runtime.as_ref().map(Handle::enter);
        let polled = work.as_mut().poll(&mut Context::from_waker(&waker));
        if polled.is_ready() {
            *slot = None;
        }
        polled
    }
}

#[pymethods]
impl Operation {
    /// Goes on as far as possible. Returns the outcome in a tuple, or `None` if there is none yet:
    /// then the descriptor is readable when it is time for another call.
    fn poll(&self, py: Python<'_>) -> PyResult<Option<(Py<PyAny>,)>> {
        let work = self.work.get()?;
        match py.detach(|| self.go_on(work)) {
            Poll::Pending => Ok(None),
            Poll::Ready(outcome) => Ok(Some((outcome?(py)?,))),
        }
    }

    /// Gives it up, unless it is over.
    fn cancel(&self) {
        if let Ok(work) = self.work.get() {
            *work.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }

    fn fileno(&self) -> RawFd {
        self.wakeup.0.as_raw_fd()
    }
}

/// Readable when there is a reason to go on.
struct Wakeup(OwnedFd);

impl Wakeup {
    fn new() -> std::io::Result<Wakeup> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Wakeup(eventfd(0, flags)?))
    }

    fn clear(&self) {
        // An error says that it is clear already.
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        // An error says that it was written to more often than it can count: it is readable.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }
}
