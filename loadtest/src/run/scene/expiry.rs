//! Thousands of sessions that hold locks die at once. Each of their locks has a waiter, and a few
//! bystanders keep cycling their own locks.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::LOOK_INTERVAL;
use crate::driver::{Driver, DriverError};
use crate::machine::{latencies, nanoseconds};
use crate::oracle::ClientIndex;
use crate::run::latency::{self, Latency};
use crate::run::measure::Measure;
use crate::run::workload::{self, Shared};

/// Time beyond two TTLs that the waiters have to receive their locks.
const PATIENCE: Duration = Duration::from_secs(30);

/// State of the `mass-expiry` workload.
pub struct Expiry {
    waiters: usize,
    died: Cell<Option<Instant>>,
    /// Time from the sessions' death to each grant, nanoseconds.
    served: RefCell<Histogram<u64>>,
}

/// Results of the `mass-expiry` workload.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MassExpiry {
    pub died: u64,
    /// How many waiters were granted their locks.
    pub served: u64,
    /// Time from the sessions' death to each waiter's grant, microseconds.
    pub served_after_us: Latency,
    /// The bystanders' grant latency before the sessions died, microseconds.
    pub others_before_us: Latency,
    /// The bystanders' grant latency after the sessions died, microseconds.
    pub others_after_us: Latency,
}

impl Expiry {
    #[must_use]
    pub fn new(sessions: usize) -> Expiry {
        Expiry {
            waiters: sessions,
            died: Cell::new(None),
            served: RefCell::new(latencies()),
        }
    }

    /// Waits for the lock of a session that will die.
    pub async fn wait<D: Driver>(&self, client: ClientIndex, mut driver: D, shared: &Shared) {
        let (choice, _) = shared.next_choice(client);
        let served = async {
            let held = workload::acquire(client, &mut driver, &choice, shared).await?;
            let died = self.died.get();
            let died = died.ok_or_else(|| {
                DriverError::new("a lock was granted again while its holder was alive")
            })?;
            let after = nanoseconds(held.at.saturating_duration_since(died));
            self.served.borrow_mut().saturating_record(after);
            workload::release(client, &mut driver, held, &choice, shared).await
        };
        let trouble = tokio::select! {
            served = served => served.err(),
            () = shared.stopped() => None,
        };
        if let Some(trouble) = trouble {
            shared.trouble(client, trouble).await;
        }
        driver.close().await;
    }

    /// Records the sessions' death, and waits until every waiter has its lock or the timeout
    /// expires.
    pub async fn until_served(&self, died: Instant, ttl: Duration) {
        self.died.set(Some(died));
        let all = self.waiters as u64;
        while self.served.borrow().len() < all && died.elapsed() < 2 * ttl + PATIENCE {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    #[must_use]
    pub fn outcome(&self, measure: &Measure) -> MassExpiry {
        let served = self.served.borrow();
        let (others_before_us, others_after_us) = measure.acquire_around_mark().unwrap_or_default();
        MassExpiry {
            died: self.waiters as u64,
            served: served.len(),
            served_after_us: latency::summary(&served),
            others_before_us,
            others_after_us,
        }
    }
}
