//! A thread that processes jobs in order.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::limits::WORKER_END_MAX;

/// Interval at which a stopping thread is polled.
const LOOK_INTERVAL: Duration = Duration::from_millis(1);

/// A thread and its job queue. On drop, waits for the thread to finish the queued jobs, so that the
/// node's files are no longer in use. The wait has a timeout, because a stuck disk must not keep
/// the process from exiting.
#[derive(Debug)]
pub(super) struct Worker<T> {
    orders: Option<Sender<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Worker<T> {
    pub(super) fn start(
        name: &str,
        work: impl FnOnce(Receiver<T>) + Send + 'static,
    ) -> std::io::Result<Worker<T>> {
        let (orders, inbox) = channel();
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(inbox))?;
        Ok(Worker {
            orders: Some(orders),
            thread: Some(thread),
        })
    }

    pub(super) fn order(&self, order: T) {
        // Ignore a failed send: the worker thread is gone only after a failure, which the node is
        // about to learn of.
        let _ = self.orders.as_ref().map(|orders| orders.send(order));
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        drop(self.orders.take());
        let Some(thread) = self.thread.take() else {
            return;
        };
        let until = Instant::now() + WORKER_END_MAX;
        while !thread.is_finished() {
            if Instant::now() >= until {
                let name = thread.thread().name();
                return tracing::warn!(
                    name,
                    "a thread is stuck in a disk operation; the node stops without waiting for it"
                );
            }
            thread::sleep(LOOK_INTERVAL);
        }
        let _ = thread.join();
    }
}
