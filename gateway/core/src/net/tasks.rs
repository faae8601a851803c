//! Boxes futures before tokio runs them.
//!
//! The compiler copies tokio's scheduling code for each type of future that tokio runs, which
//! lengthens every build. Boxed futures with the same output share one copy.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// A future whose code is compiled in the crate that boxes it, and not again in each caller's.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn::<Boxed<'static, T>>(Box::pin(task))
}

pub trait SpawnBoxed<T> {
    /// Like [`JoinSet::spawn`].
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn::<Boxed<'static, T>>(Box::pin(task))
    }
}

/// A runtime on the caller's thread, for commands that wait for one call at a time.
pub struct Runtime(tokio::runtime::Runtime);

impl Runtime {
    pub fn new() -> io::Result<Runtime> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().map(Runtime)
    }

    /// Runs a future to completion.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let (mut future, mut output) = (Box::pin(future), None);
        self.poll_until_ready(&mut |cx| future.as_mut().poll(cx).map(|it| output = Some(it)));
        output.expect("a ready future has stored its output")
    }

    fn poll_until_ready(&self, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
        self.0.block_on(poll_fn(poll));
    }
}
