//! A value that the node's loop copies out on request. The copy is never older than the request,
//! and copies are rate-limited however many requests arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

/// Carries requests for metrics to the node's loop, and the copied values back.
#[derive(Debug)]
pub(super) struct OnRequest<T> {
    wanted: AtomicBool,
    /// Wakes the node's loop, so that it copies the requested value.
    wake: Arc<Notify>,
    copied: watch::Sender<Option<Arc<T>>>,
    /// The time and result of the last request to the node's loop for a copy of the value.
    last: Mutex<Option<(Instant, Option<Arc<T>>)>>,
    /// The minimum interval between two copies of the value by the node's loop.
    pause: Duration,
    /// How long to wait for the node's loop to deliver a copy.
    patience: Duration,
}

impl<T> OnRequest<T> {
    pub(super) fn new(wake: Arc<Notify>, pause: Duration, patience: Duration) -> OnRequest<T> {
        OnRequest {
            wanted: AtomicBool::new(false),
            wake,
            copied: watch::Sender::new(None),
            last: Mutex::new(None),
            pause,
            patience,
        }
    }

    /// Copies the value if a copy was requested; otherwise only checks a flag. The node's loop
    /// calls this on every iteration.
    pub(super) fn turned(&self, copy: impl FnOnce() -> T) {
        if self.wanted.load(Ordering::Relaxed) && self.wanted.swap(false, Ordering::Relaxed) {
            self.copied.send_replace(Some(Arc::new(copy())));
        }
    }

    /// Returns a copy of the value made after this call began; `None` if the node's loop does not
    /// answer in time.
    pub(super) async fn ask(&self) -> Option<Arc<T>> {
        let called = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((asked, given)) = &*last {
            // Reuse a copy of the value that another caller requested from the node's loop while
            // this caller waited for the mutex.
            if *asked >= called {
                return given.clone();
            }
            sleep_until(*asked + self.pause).await;
        }
        let mut copied = self.copied.subscribe();
        let asked = Instant::now();
        self.wanted.store(true, Ordering::Relaxed);
        self.wake.notify_one();
        let given = match timeout(self.patience, copied.changed()).await {
            Ok(Ok(())) => copied.borrow().clone(),
            _ => None,
        };
        *last = Some((asked, given.clone()));
        given
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn copies_are_fresh_and_rate_limited() {
        let wake = Arc::<Notify>::default();
        let metrics = Arc::new(OnRequest::new(wake.clone(), PAUSE, Duration::from_secs(10)));
        let looped = metrics.clone();
        let turns = tokio::spawn(async move {
            loop {
                wake.notified().await;
                looped.turned(Instant::now);
            }
        });
        let begun = Instant::now();
        let mut asking = tokio::task::JoinSet::new();
        for _ in 0..50 {
            let metrics = metrics.clone();
            asking.spawn(async move {
                let mut copies = Vec::new();
                for _ in 0..4 {
                    let asked = Instant::now();
                    let copy = *metrics.ask().await.expect("the loop turns");
                    assert!(copy >= asked);
                    copies.push(copy);
                }
                copies
            });
        }
        let mut copies: Vec<Instant> = asking.join_all().await.into_iter().flatten().collect();
        copies.sort_unstable();
        copies.dedup();
        let most = begun.elapsed().as_millis() / PAUSE.as_millis() + 1;
        assert!(copies.len() as u128 <= most, "{} > {most}", copies.len());
        turns.abort();
    }

    #[tokio::test]
    async fn stalled_loop_yields_no_copy_until_it_resumes() {
        let metrics = OnRequest::new(Arc::default(), PAUSE, PAUSE);
        let all = tokio::join!(metrics.ask(), metrics.ask(), metrics.ask());
        assert_eq!(all, (None, None, None));
        let looping = async {
            loop {
                metrics.wake.notified().await;
                metrics.turned(|| "alive");
            }
        };
        tokio::select! {
            given = metrics.ask() => assert_eq!(given, Some(Arc::new("alive"))),
            () = looping => {}
        }
    }
}
