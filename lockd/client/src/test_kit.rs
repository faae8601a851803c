//! Lets a test kit replace a client's environment: its clock, its network, and the thread that its
//! background task runs on. Everything else is the real client.
//!
//! Available only with the feature `test-kit`. Tests should use the crate `lockd-testkit` instead.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::io::DuplexStream;

use crate::core::Time;

/// An in-memory connection between a client and a test kit's node.
#[derive(Debug)]
pub struct Pipe {
    /// The client's end of the in-memory stream.
    pub stream: DuplexStream,
    /// Counts the packets from the node, including bare acknowledgements. The node's end increments
    /// it.
    pub packets: Arc<AtomicU64>,
}

/// Connects to the node at an address; returns `None` if the node does not answer.
pub type Dial = Arc<dyn Fn(&str) -> Option<Pipe> + Send + Sync>;

/// A function that spawns a client's background task, which has to be polled until it ends.
pub type Spawn = Arc<dyn Fn(Pin<Box<dyn Future<Output = ()> + Send>>) + Send + Sync>;

/// A function that is called on the requesting thread after each request to a background task.
#[derive(Clone)]
pub struct OnRequest(pub Arc<dyn Fn() + Send + Sync>);

impl fmt::Debug for OnRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnRequest").finish_non_exhaustive()
    }
}

/// A test kit's replacements for a client's clock, network and executor. See
/// [`ClientBuilder::edges`](crate::ClientBuilder::edges).
#[derive(Clone)]
pub struct Edges {
    /// Replaces the machine's clock for leases and timers.
    pub clock: ManualClock,
    /// Replaces QUIC for connections to nodes.
    pub dial: Dial,
    /// Spawns the client's background task.
    pub spawn: Spawn,
    /// Learns of each request to the client's background task.
    pub on_request: OnRequest,
}

impl fmt::Debug for Edges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edges").finish_non_exhaustive()
    }
}

/// A clock that advances only when it is set. Clones share the time.
#[derive(Clone, Debug, Default)]
pub struct ManualClock(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    now: Time,
    /// The wakers of tasks that sleep on this clock, by wake time and a unique number.
    sleepers: BTreeMap<(Time, u64), Waker>,
    last_sleeper: u64,
}

impl ManualClock {
    /// Creates a clock that starts at `now`.
    #[must_use]
    pub fn new(now: Time) -> ManualClock {
        let clock = ManualClock::default();
        clock.state().now = now;
        clock
    }

    /// The current simulated time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.state().now
    }

    /// Advances the clock, never backwards, and wakes the sleepers that are due.
    pub fn set(&self, now: Time) {
        let mut state = self.state();
        state.now = state.now.max(now);
        let now = state.now;
        let mut due = Vec::new();
        while let Some(first) = state.sleepers.first_entry() {
            if first.key().0 > now {
                break;
            }
            due.push(first.remove());
        }
        drop(state);
        due.into_iter().for_each(Waker::wake);
    }

    /// Returns the earliest time at which a task that sleeps on this clock must wake.
    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        let state = self.state();
        state.sleepers.keys().next().map(|(time, _)| *time)
    }

    /// Waits until the clock reaches `time`. Cancel-safe.
    pub fn sleep_until(&self, time: Time) -> impl Future<Output = ()> + Send + use<> {
        let clock = self.clone();
        let key = None;
        Sleep { clock, time, key }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Sleep {
    clock: ManualClock,
    time: Time,
    key: Option<(Time, u64)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let clock = self.clock.clone();
        let mut state = clock.state();
        if state.now >= self.time {
            return Poll::Ready(());
        }
        let time = self.time;
        let key = *self.key.get_or_insert_with(|| {
            state.last_sleeper += 1;
            (time, state.last_sleeper)
        });
        state.sleepers.insert(key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.clock.state().sleepers.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn manual_clock_wakes_sleepers_that_are_due() {
        let clock = ManualClock::new(Time::from_micros(10));
        let (near, far) = (Time::from_micros(20), Time::from_micros(30));
        let mut sleeping = Box::pin(clock.sleep_until(near));
        let mut longer = Box::pin(clock.sleep_until(far));
        tokio::select! {
            biased;
            () = &mut sleeping => panic!("nobody has moved the clock"),
            () = &mut longer => panic!("nobody has moved the clock"),
            () = std::future::ready(()) => {}
        }
        assert_eq!(clock.next_wake(), Some(near));
        clock.set(near);
        sleeping.await;
        assert_eq!(clock.next_wake(), Some(far));
        drop(longer);
        assert_eq!(clock.next_wake(), None, "who is gone waits for nothing");
        clock.set(near.before(std::time::Duration::from_micros(5)));
        assert_eq!(clock.now(), near, "it never goes back");
    }
}
