//! Exports the names of the locks whose stale holders were just fenced out, so that the alert can
//! name them. Lock names are unbounded, so they cannot be labels of the counters.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use crate::limits::{STALE_LOCK_EXPORT_TIME, STALE_LOCKS_EXPORTED_MAX};

/// The latest such locks, the oldest first.
#[derive(Debug, Default)]
pub(super) struct StaleLocks(Mutex<VecDeque<Entry>>);

#[derive(Debug)]
struct Entry {
    lock: String,
    /// The `locks` label under which the counters have the event.
    pattern: String,
    at: Instant,
}

impl StaleLocks {
    pub(super) fn note(&self, lock: &str, pattern: &str) {
        let mut entries = self.entries();
        entries.retain(|it| it.lock != lock || it.pattern != pattern);
        if entries.len() >= STALE_LOCKS_EXPORTED_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry {
            lock: lock.to_owned(),
            pattern: pattern.to_owned(),
            at: Instant::now(),
        });
    }

    fn entries(&self) -> MutexGuard<'_, VecDeque<Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Collector for StaleLocks {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Locks whose stale holders have just been refused or lost a transaction";
        let mut family = out.encode_descriptor("recently_stale", help, None, MetricType::Gauge)?;
        let mut entries = self.entries();
        entries.retain(|it| it.at.elapsed() < STALE_LOCK_EXPORT_TIME);
        for entry in entries.iter() {
            let labels = [("lock", &entry.lock), ("locks", &entry.pattern)];
            family.encode_family(&labels)?.encode_gauge(&1_u64)?;
        }
        Ok(())
    }
}
