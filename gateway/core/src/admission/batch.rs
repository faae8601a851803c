//! Combines concurrent admissions into one call to the server. Knows nothing of any fence.
//!
//! A database spends most of an admission on starting queries or syncing its log, and a batch
//! shares that cost. By default one call is in flight, and the requests that arrive meanwhile share
//! the next one. There is no timer, so a lone request does not wait. A batch handles only the usual
//! case, and never waits for a writer; the backend admits the remaining requests one by one.
//!
//! A spawned task makes the calls. Dropping a [`submit`] future therefore never interrupts a call
//! that other requests depend on. The dropped request is discarded if it is still queued; otherwise
//! it may take effect until [`Queue::wait_for_calls`] returns.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use crate::admission::gateway::{Backend, Gateway};
use crate::limits::{BATCH_QUEUE_MAX, BATCH_REQUESTS_MAX};
use crate::net::tasks;

/// A server that can handle several requests in one call.
pub trait Batching: Sized + Send + Sync + 'static {
    type Request: Send + Sync;
    type Reply: Send;

    /// How many calls may be in flight at once.
    const CALLS_MAX: usize = 1;

    fn queue(&self) -> &Queue<Self::Request, Self::Reply>;

    /// Whether two requests must not share a call, for example because they name the same lock.
    fn conflict(first: &Self::Request, second: &Self::Request) -> bool;

    /// Makes one call, and returns a reply for each request, in order. Must end in bounded time.
    fn call(&self, requests: &[Self::Request]) -> impl Future<Output = Vec<Self::Reply>> + Send;
}

/// A gateway batches through its own connections, and stays alive while their calls are in flight.
impl<S: Backend<Admin: Batching>> Batching for Gateway<S> {
    type Request = <S::Admin as Batching>::Request;
    type Reply = <S::Admin as Batching>::Reply;

    const CALLS_MAX: usize = S::Admin::CALLS_MAX;

    fn queue(&self) -> &Queue<Self::Request, Self::Reply> {
        self.admin.queue()
    }

    fn conflict(first: &Self::Request, second: &Self::Request) -> bool {
        S::Admin::conflict(first, second)
    }

    fn call(&self, requests: &[Self::Request]) -> impl Future<Output = Vec<Self::Reply>> + Send {
        self.admin.call(requests)
    }
}

/// The queue of requests that wait for the next batched call to the server.
pub struct Queue<Request, Reply> {
    state: Mutex<State<Request, Reply>>,
    /// A read lock is held from the choice of a batch until its call to the server has ended.
    in_flight: tokio::sync::RwLock<()>,
}

struct State<Request, Reply> {
    waiting: VecDeque<(Request, oneshot::Sender<Reply>)>,
    /// The number of tasks that send batches. Each continues until the queue is empty.
    callers: usize,
}

/// Sends a request in the next batched call to the server, and returns its reply. Returns `None` if
/// the queue is full or the call had no reply for the request.
pub async fn submit<B: Batching>(server: &Arc<B>, request: B::Request) -> Option<B::Reply> {
    let (sender, reply) = oneshot::channel();
    let needs_caller = {
        let mut state = server.queue().state();
        if state.waiting.len() >= BATCH_QUEUE_MAX {
            return None;
        }
        state.waiting.push_back((request, sender));
        let needs_caller = state.callers < B::CALLS_MAX;
        state.callers += usize::from(needs_caller);
        needs_caller
    };
    if needs_caller {
        tasks::spawn(call_until_empty(Arc::clone(server)));
    }
    reply.await.ok()
}

impl<Request, Reply> Default for Queue<Request, Reply> {
    fn default() -> Self {
        Queue {
            state: Mutex::new(State {
                waiting: VecDeque::new(),
                callers: 0,
            }),
            in_flight: tokio::sync::RwLock::default(),
        }
    }
}

impl<Request, Reply> Queue<Request, Reply> {
    /// Waits for the end of the calls in flight.
    pub async fn wait_for_calls(&self) {
        drop(self.in_flight.write().await);
    }

    /// Takes the oldest queued requests that do not conflict with each other. If there are none,
    /// the task that sends batches must exit.
    fn next_batch(
        &self,
        conflict: impl Fn(&Request, &Request) -> bool,
    ) -> (Vec<Request>, Vec<oneshot::Sender<Reply>>) {
        let mut state = self.state();
        let (mut requests, mut senders, mut deferred) = (Vec::new(), Vec::new(), Vec::new());
        while requests.len() < BATCH_REQUESTS_MAX
            && let Some((request, sender)) = state.waiting.pop_front()
        {
            if sender.is_closed() {
                continue;
            }
            if requests.iter().any(|taken| conflict(taken, &request)) {
                deferred.push((request, sender));
            } else {
                requests.push(request);
                senders.push(sender);
            }
        }
        for waiting in deferred.into_iter().rev() {
            state.waiting.push_front(waiting);
        }
        state.callers -= usize::from(requests.is_empty());
        (requests, senders)
    }

    fn state(&self) -> MutexGuard<'_, State<Request, Reply>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn call_until_empty<B: Batching>(server: Arc<B>) {
    let queue = server.queue();
    loop {
        // Yield first, so that sessions whose input has already arrived can join the batch.
        tokio::task::yield_now().await;
        let _in_flight = queue.in_flight.read().await;
        let (requests, senders) = queue.next_batch(B::conflict);
        if requests.is_empty() {
            return;
        }
        for (sender, reply) in senders.into_iter().zip(server.call(&requests).await) {
            // Ignore a failure to deliver the reply: the request's submitter may have timed out.
            let _ = sender.send(reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;
    use tokio::task::{JoinHandle, yield_now};

    use super::*;

    /// A fake server that echoes numbers. Each call waits for a permit; numbers that differ by 1000
    /// must not share a batch.
    struct Echo {
        queue: Queue<usize, usize>,
        calls: Mutex<Vec<Vec<usize>>>,
        permits: Semaphore,
    }

    impl Batching for Echo {
        type Request = usize;
        type Reply = usize;

        fn queue(&self) -> &Queue<usize, usize> {
            &self.queue
        }

        fn conflict(first: &usize, second: &usize) -> bool {
            first.abs_diff(*second) == 1000
        }

        async fn call(&self, requests: &[usize]) -> Vec<usize> {
            self.calls.lock().unwrap().push(requests.to_vec());
            self.permits.acquire().await.unwrap().forget();
            requests.to_vec()
        }
    }

    type Submitted = Vec<JoinHandle<Option<usize>>>;

    /// Returns a server whose call for the request 0 is in flight, with `queued` behind it.
    async fn busy(queued: impl IntoIterator<Item = usize>) -> (Arc<Echo>, Submitted) {
        let echo = Arc::new(Echo {
            queue: Queue::default(),
            calls: Mutex::default(),
            permits: Semaphore::new(0),
        });
        let spawn = |request| {
            let echo = Arc::clone(&echo);
            tokio::spawn(async move { submit(&echo, request).await })
        };
        let mut submitted = vec![spawn(0)];
        while echo.calls.lock().unwrap().is_empty() {
            yield_now().await;
        }
        submitted.extend(queued.into_iter().map(spawn));
        while echo.queue.state().waiting.len() + 1 < submitted.len() {
            yield_now().await;
        }
        (echo, submitted)
    }

    async fn finish(echo: &Echo, submitted: Submitted) -> Vec<usize> {
        echo.permits.add_permits(BATCH_QUEUE_MAX);
        let mut replies = Vec::new();
        for task in submitted {
            replies.extend(task.await.ok().flatten());
        }
        replies
    }

    #[tokio::test]
    async fn requests_share_the_next_call_unless_they_conflict() {
        let (echo, submitted) = busy([1, 1001, 2]).await;
        assert_eq!(finish(&echo, submitted).await, [0, 1, 1001, 2]);
        let calls = echo.calls.lock().unwrap().clone();
        assert_eq!(calls, [vec![0], vec![1, 2], vec![1001]]);
        assert_eq!(submit(&echo, 7).await, Some(7));
    }

    #[tokio::test]
    async fn calls_and_the_queue_are_bounded() {
        let (echo, submitted) = busy(1..=BATCH_QUEUE_MAX).await;
        assert_eq!(submit(&echo, 0).await, None);
        assert_eq!(finish(&echo, submitted).await.len(), BATCH_QUEUE_MAX + 1);
        let largest = echo.calls.lock().unwrap().iter().map(Vec::len).max();
        assert_eq!(largest, Some(BATCH_REQUESTS_MAX));
    }

    #[tokio::test]
    async fn a_cancelled_request_is_not_sent_and_interrupts_no_call() {
        let (echo, mut submitted) = busy([1, 2]).await;
        for task in submitted.drain(..2) {
            task.abort();
            assert!(task.await.is_err());
        }
        tokio::select! {
            biased;
            () = echo.queue.wait_for_calls() => panic!("the first call is still in flight"),
            () = yield_now() => {}
        }
        assert_eq!(finish(&echo, submitted).await, [2]);
        echo.queue.wait_for_calls().await;
        assert_eq!(*echo.calls.lock().unwrap(), [[0], [2]]);
    }
}
