//! Where a client's background task runs: the task that owns its connection and renews its
//! sessions.

use std::io;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::config::ClientConfig;
use crate::dialer::Dialer;
use crate::error::{ConfigError, ConnectError};
use crate::link::Link;
use crate::task::Task;
use crate::transport::Transport;

/// Where a client's background task runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Background {
    /// Runs the client's background task on a dedicated thread, one for each cell. This is the
    /// default, because a program that blocks its runtime then keeps its locks.
    ///
    /// Each request costs two thread switches, which can more than double the client's CPU time
    /// compared with [`Background::CallersRuntime`]. The manual's page on performance has figures.
    #[default]
    OwnThread,
    /// Runs the client's background task on the runtime in which
    /// [`connect`](crate::ClientBuilder::connect) was called, which saves two thread switches per
    /// request. A program that blocks all threads of that runtime for longer than the TTL loses the
    /// session. A guard reports the loss at its next check, because it reads the clock itself. A
    /// blocked runtime also cannot release a lock at the limit of
    /// [`at_most`](crate::LockBuilder::at_most).
    CallersRuntime,
}

/// Where the background task runs: a [`Background`], or a test kit's executor.
#[derive(Clone, Debug)]
pub(crate) enum TaskRunner {
    Real(Background),
    #[cfg(feature = "test-kit")]
    Kit(crate::test_kit::Edges),
}

/// A future that yields the client's background task and, if the client connects at once, its first
/// connection.
pub(crate) trait Opening:
    Future<Output = Result<(Task, Option<Link>), ConnectError>> + Send
{
}

impl<F: Future<Output = Result<(Task, Option<Link>), ConnectError>> + Send> Opening for F {}

impl TaskRunner {
    /// Validates the configuration.
    pub(crate) fn check(&self, config: &ClientConfig) -> Result<(), ConfigError> {
        match self {
            TaskRunner::Real(_) => config.check(),
            // A test kit's in-memory cell uses no certificates, so there is nothing to validate.
            #[cfg(feature = "test-kit")]
            TaskRunner::Kit(_) => Ok(()),
        }
    }

    pub(crate) fn clock(&self) -> Clock {
        match self {
            TaskRunner::Real(_) => Clock::Boot,
            #[cfg(feature = "test-kit")]
            TaskRunner::Kit(edges) => Clock::Manual(edges.clock.clone()),
        }
    }

    /// Creates the dialer that connects to nodes. Call this on the background task's runtime, which
    /// then drives the socket.
    pub(crate) fn dialer(
        &self,
        config: &ClientConfig,
        transport: Transport,
    ) -> Result<Dialer, ConnectError> {
        match self {
            TaskRunner::Real(_) => Dialer::new(config, transport),
            #[cfg(feature = "test-kit")]
            TaskRunner::Kit(edges) => Ok(Dialer::in_memory(config, edges)),
        }
    }

    /// Starts the client's background task and waits for `opening`. Returns the task's runtime;
    /// with a test kit, the caller's runtime, if any.
    pub(crate) async fn start(
        self,
        opening: impl Opening + 'static,
    ) -> Result<Option<Handle>, ConnectError> {
        let (ready, begun) = oneshot::channel();
        let work = Box::pin(work(opening, ready));
        let handle = match self {
            TaskRunner::Real(Background::OwnThread) => Some(on_a_thread(work)?),
            TaskRunner::Real(Background::CallersRuntime) => {
                let runtime = Handle::try_current().map_err(|_| no_runtime())?;
                runtime.spawn(work);
                Some(runtime)
            }
            #[cfg(feature = "test-kit")]
            TaskRunner::Kit(edges) => {
                (edges.spawn)(work);
                Handle::try_current().ok()
            }
        };
        let gone = || {
            ConnectError::Thread(io::Error::other(
                "internal error: the thread ended before the client had started; connect again",
            ))
        };
        begun.await.unwrap_or_else(|_| Err(gone()))?;
        Ok(handle)
    }
}

async fn work(opening: impl Opening, mut ready: oneshot::Sender<Result<(), ConnectError>>) {
    let opened = tokio::select! {
        opened = opening => opened,
        // The caller dropped the future of `connect`, so stop connecting.
        () = ready.closed() => return,
    };
    match opened {
        Ok((task, first)) => {
            if ready.send(Ok(())).is_ok() {
                task.run(first).await;
            }
        }
        // Ignore a failed send: the caller of `connect` may have stopped waiting.
        Err(error) => drop(ready.send(Err(error))),
    }
}

fn on_a_thread(work: impl Future<Output = ()> + Send + 'static) -> Result<Handle, ConnectError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(ConnectError::Thread)?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("lockd-client".to_owned())
        .spawn(move || runtime.block_on(work))
        .map_err(ConnectError::Thread)?;
    Ok(handle)
}

fn no_runtime() -> ConnectError {
    ConnectError::Invalid {
        field: "background",
        problem: "is the caller's runtime, but `connect` was called outside a tokio runtime: call \
                  it inside one, or give the client a thread of its own"
            .to_owned(),
    }
}
