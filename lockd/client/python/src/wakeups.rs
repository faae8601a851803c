//! Tells Python which operations are ready to be polled again.
//!
//! All operations of an event loop share one file descriptor, so the number of waiting tasks is not
//! limited by the number of open files.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Wake, Waker};

use pyo3::prelude::*;
use rustix::event::{EventfdFlags, eventfd};

#[pyclass(frozen)]
pub(crate) struct Wakeups(Arc<Queue>);

impl Wakeups {
    /// Returns a waker that queues `key`.
    pub(crate) fn waker(&self, key: u64) -> Waker {
        let queue = Arc::clone(&self.0);
        Waker::from(Arc::new(Wakeup { queue, key }))
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Wakeups> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Wakeups(Arc::new(Queue {
            readable: eventfd(0, flags).map_err(std::io::Error::from)?,
            keys: Mutex::default(),
        })))
    }

    /// The descriptor is readable while keys are queued.
    fn fileno(&self) -> RawFd {
        self.0.readable.as_raw_fd()
    }

    /// Removes and returns the queued keys.
    fn take(&self) -> Vec<u64> {
        // Clear first, so that a concurrent wakeup leaves the descriptor readable. An error means
        // that it is clear already.
        let _ = rustix::io::read(&self.0.readable, &mut [0; 8]);
        let keys = std::mem::take(&mut *self.0.keys());
        keys.into_iter().collect()
    }
}

struct Queue {
    readable: OwnedFd,
    keys: Mutex<BTreeSet<u64>>,
}

impl Queue {
    fn keys(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Wakeup {
    queue: Arc<Queue>,
    key: u64,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.queue.keys().insert(self.key);
        // An error means that the counter is full, and so the descriptor is readable.
        let _ = rustix::io::write(&self.queue.readable, &1_u64.to_ne_bytes());
    }
}
