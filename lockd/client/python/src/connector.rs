//! Lets the first callers of a client share one attempt to connect, and its result.
//!
//! Each attempt costs a thread and several files. Any caller that polls advances the attempt, so a
//! caller that is killed or blocked holds nobody up. The attempt ends with its last caller.

use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};

use lockd_testkit::KitError;
use pyo3::prelude::*;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::connected::Connected;
use crate::errors::Exception;
use crate::operation::Operation;
use crate::process::ProcessLocal;
use crate::session::Session;

/// Remembers the attempt for which the callers of one client are waiting.
#[pyclass(frozen)]
pub(crate) struct Connector(ProcessLocal<Mutex<Weak<Attempt>>>);

#[pymethods]
impl Connector {
    #[new]
    fn new() -> Connector {
        Connector(ProcessLocal::new(Mutex::default()))
    }
}

impl Connector {
    /// Returns an operation that awaits the current attempt, or `connect` if there is none.
    /// `KitError` also covers the errors of a real cell.
    pub(crate) fn join(
        &self,
        runtime: Option<Handle>,
        connect: impl Future<Output = Result<Connected, KitError>> + Send + 'static,
    ) -> Result<Operation, Exception> {
        let mut latest = self.0.get()?.lock().unwrap_or_else(PoisonError::into_inner);
        // A failed attempt lives on while one of its callers has not resumed.
        let current = latest.upgrade().filter(|attempt| !attempt.has_failed());
        let attempt = current.unwrap_or_else(|| {
            Arc::new(Attempt {
                connect: Mutex::new(Box::pin(connect)),
                result: OnceLock::new(),
                callers: Arc::default(),
            })
        });
        *latest = Arc::downgrade(&attempt);
        Ok(Operation::new(runtime, async move {
            // Each caller gets an exception of its own, because Python code modifies exceptions.
            let connected = attempt.finished().await.as_ref()?;
            Ok(Session::new(connected.clone()))
        }))
    }
}

type Connecting = Pin<Box<dyn Future<Output = Result<Connected, KitError>> + Send>>;

struct Attempt {
    connect: Mutex<Connecting>,
    result: OnceLock<Result<Connected, KitError>>,
    callers: Arc<Callers>,
}

impl Attempt {
    fn has_failed(&self) -> bool {
        self.result.get().is_some_and(Result::is_err)
    }

    async fn finished(&self) -> &Result<Connected, KitError> {
        loop {
            // Listen before polling, so that no wakeup is lost.
            let woken = self.callers.0.notified();
            self.advance();
            match self.result.get() {
                Some(result) => return result,
                None => woken.await,
            }
        }
    }

    fn advance(&self) {
        let mut connect = self.connect.lock().unwrap_or_else(PoisonError::into_inner);
        let waker = Waker::from(Arc::clone(&self.callers));
        if self.result.get().is_none()
            && let Poll::Ready(result) = connect.as_mut().poll(&mut Context::from_waker(&waker))
        {
            self.result.get_or_init(|| result);
            waker.wake();
        }
    }
}

/// A waker that wakes all callers of an attempt.
#[derive(Default)]
struct Callers(Notify);

impl Wake for Callers {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}
