//! Many clients watch a lock that one client acquires and releases. Each change waits until every
//! watcher has seen the previous one.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::driver::{Driver, DriverError, Scope, Told};
use crate::machine::{latencies, nanoseconds};
use crate::oracle::{ClientIndex, LockIndex};
use crate::run::latency::{self, Latency};
use crate::run::workload::{self, Shared};

/// Timeout for all watchers to see a change of the lock. When it expires, the next change is made
/// anyway.
const PATIENCE: Duration = Duration::from_secs(10);

/// State of the `watch-fan-out` workload.
pub struct FanOut {
    watchers: usize,
    /// The number of watchers whose watch is established.
    ready: Cell<usize>,
    /// The number of the watched lock's latest change. Odd numbers are grants, even ones releases.
    change: Cell<u64>,
    /// The number of the latest change of the watched lock whose request had an unknown outcome.
    doubtful: Cell<u64>,
    /// The time at which the latest change of the watched lock was requested.
    asked: Cell<Instant>,
    /// The number of watchers that have seen the lock's latest change.
    told: Cell<usize>,
    all_told: Notify,
    /// The number of lock changes that a watcher missed or saw out of order.
    gaps: Cell<u64>,
    /// Time from requesting a change until the last watcher saw it, nanoseconds.
    last_told: RefCell<Histogram<u64>>,
}

/// Results of the `watch-fan-out` workload.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct WatchFanOut {
    /// The number of grants and releases of the watched lock that were measured.
    pub changes: u64,
    /// Time from requesting a change until the last watcher saw it, microseconds.
    pub last_told_us: Latency,
    /// The number of lock changes that a watcher missed or saw out of order.
    pub gaps: u64,
}

impl FanOut {
    #[must_use]
    pub fn new(watchers: usize) -> FanOut {
        FanOut {
            watchers,
            ready: Cell::new(0),
            change: Cell::new(0),
            doubtful: Cell::new(0),
            asked: Cell::new(Instant::now()),
            told: Cell::new(0),
            all_told: Notify::new(),
            gaps: Cell::new(0),
            last_told: RefCell::new(latencies()),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ready.get() == self.watchers
    }

    /// Acquires and releases the watched lock in a loop.
    pub async fn change<D: Driver>(&self, client: ClientIndex, mut driver: D, shared: &Shared) {
        while !self.is_ready() && shared.goes_on() {
            tokio::time::sleep(super::LOOK_INTERVAL).await;
        }
        while let Some(due) = shared.next_request().await {
            let cycle = self.cycle(client, &mut driver, due, shared);
            if let Err(trouble) = shared.track(cycle).await {
                self.doubtful.set(self.change.get());
                shared.trouble(client, trouble).await;
            }
        }
        driver.close().await;
    }

    async fn cycle<D: Driver>(
        &self,
        client: ClientIndex,
        driver: &mut D,
        due: Instant,
        shared: &Shared,
    ) -> Result<(), DriverError> {
        let (choice, _) = shared.next_choice(client);
        self.asks(Told::Granted);
        let held = workload::acquire(client, driver, &choice, shared).await?;
        shared.measure.borrow_mut().granted(client, due, held.at);
        self.until_all_told(shared).await?;
        self.asks(Told::Ended);
        let answer = workload::release(client, driver, held, &choice, shared).await?;
        answer.count(client, shared);
        self.until_all_told(shared).await
    }

    fn asks(&self, what: Told) {
        let next = self.change.get() + 1;
        let fits = is_grant(next) == (what == Told::Granted);
        self.change.set(if fits { next } else { next + 1 });
        self.told.set(0);
        self.asked.set(Instant::now());
    }

    async fn until_all_told(&self, shared: &Shared) -> Result<(), DriverError> {
        let all_told = async {
            while self.told.get() < self.watchers {
                self.all_told.notified().await;
            }
        };
        let told = tokio::select! {
            told = tokio::time::timeout(PATIENCE, all_told) => told,
            // The run is over and the watchers have stopped, so do not wait for them to see the
            // change.
            () = shared.stopped() => return Ok(()),
        };
        if told.is_err() {
            let silent = self.watchers - self.told.get();
            self.gaps.set(self.gaps.get() + silent as u64);
            return Err(DriverError::new(
                "some watchers were not notified of a change in time",
            ));
        }
        if shared.measure.borrow().counts() {
            let took = nanoseconds(self.asked.get().elapsed());
            self.last_told.borrow_mut().saturating_record(took);
        }
        Ok(())
    }

    /// Watches the lock until the run is over.
    pub async fn watch<D: Driver>(&self, mut driver: D, shared: &Shared) {
        let plan = shared.plan();
        let name = match plan.shape.watch {
            Scope::Lock => shared.name(LockIndex(0)).to_owned(),
            Scope::Prefix => format!("{}/", plan.prefix),
        };
        let mut seen = None;
        let told = |told| self.told(told, &mut seen);
        let trouble = tokio::select! {
            trouble = driver.watch(plan.shape.watch, &name, told) => Some(trouble),
            () = shared.stopped() => None,
        };
        if let Some(trouble) = trouble {
            shared.measure.borrow_mut().trouble(trouble, Instant::now());
        }
        driver.close().await;
    }

    /// Handles a notification to a watcher whose last known change is `seen`.
    fn told(&self, told: Told, seen: &mut Option<u64>) {
        let latest = self.change.get();
        let next = match (told, *seen) {
            (Told::Begun, None) => {
                self.ready.set(self.ready.get() + 1);
                *seen = Some(latest);
                return;
            }
            (Told::Granted | Told::Ended, Some(seen)) if seen < self.doubtful.get() => latest,
            (Told::Granted | Told::Ended, Some(seen)) => seen + 1,
            (Told::Begun | Told::Missed, _) | (_, None) => 0,
        };
        let fits = next > 0 && next <= latest && is_grant(next) == (told == Told::Granted);
        if !fits {
            self.gaps.set(self.gaps.get() + 1);
        }
        *seen = Some(if fits { next } else { latest });
        if *seen == Some(latest) {
            self.told.set(self.told.get() + 1);
            if self.told.get() == self.watchers {
                self.all_told.notify_one();
            }
        }
    }

    #[must_use]
    pub fn outcome(&self) -> WatchFanOut {
        let last_told = self.last_told.borrow();
        WatchFanOut {
            changes: last_told.len(),
            last_told_us: latency::summary(&last_told),
            gaps: self.gaps.get(),
        }
    }
}

fn is_grant(change: u64) -> bool {
    change % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_a_watcher_misses_is_a_gap() {
        let fan_out = FanOut::new(2);
        let (mut one, mut other) = (None, None);
        fan_out.told(Told::Begun, &mut one);
        assert!(!fan_out.is_ready());
        fan_out.told(Told::Begun, &mut other);
        assert!(fan_out.is_ready());
        fan_out.asks(Told::Granted);
        fan_out.told(Told::Granted, &mut one);
        fan_out.asks(Told::Ended);
        fan_out.told(Told::Ended, &mut one);
        assert_eq!((fan_out.gaps.get(), fan_out.told.get()), (0, 1));
        fan_out.told(Told::Ended, &mut other);
        assert_eq!((fan_out.gaps.get(), fan_out.told.get()), (1, 2));
        fan_out.asks(Told::Granted);
        fan_out.told(Told::Missed, &mut one);
        fan_out.told(Told::Granted, &mut other);
        assert_eq!((fan_out.gaps.get(), fan_out.told.get()), (2, 2));
    }
}
