//! The connected client, shared by all objects of a session.

use lockd_client::{Client, ConnectError, blocking};
use pyo3::prelude::*;
use tokio::runtime::Handle;

use crate::errors::{Exception, UnknownError};
use crate::operation::Operation;

/// A client, and the runtime that drives its timers.
#[derive(Clone)]
pub(crate) struct Connected {
    pub(crate) client: Client,
    pub(crate) runtime: Handle,
}

impl Connected {
    pub(crate) fn new(client: Client) -> Result<Connected, ConnectError> {
        let waits = blocking::Client::from(client.clone());
        let runtime = waits.wait(async { Handle::current() })?;
        Ok(Connected { client, runtime })
    }

    pub(crate) fn operation<T>(
        &self,
        work: impl Future<Output = Result<T, Exception>> + Send + 'static,
    ) -> Operation
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        // Keep a handle of the client until the work is done, because the runtime and its timers
        // end with the last handle.
        let client = self.client.clone();
        Operation::new(Some(self.runtime.clone()), async move {
            let outcome = work.await;
            drop(client);
            outcome
        })
    }

    /// Runs `work` on the client's own thread. The work continues if the operation is cancelled,
    /// and does not depend on a Python thread, which may be blocked elsewhere.
    pub(crate) fn background<T>(
        &self,
        work: impl Future<Output = Result<T, Exception>> + Send + 'static,
    ) -> Operation
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let work = self.runtime.spawn(work);
        let ended = || {
            Exception::from(UnknownError::new_err(
                "the lockd client's background thread has ended, so this call's outcome is \
                 unknown: connect a new client",
            ))
        };
        self.operation(async move { work.await.unwrap_or_else(|_| Err(ended())) })
    }
}
