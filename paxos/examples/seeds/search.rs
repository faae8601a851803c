//! Runs a range of seeds on several threads.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use paxos::sim::Violation;

#[derive(Clone)]
pub(crate) struct Search {
    pub(crate) seeds: Range<u64>,
    pub(crate) jobs: usize,
    /// Whether the first failure ends the search.
    pub(crate) stops_at_failure: bool,
}

impl Search {
    /// Runs the seeds, and passes the report of each that holds to `add`. Returns the failures, in
    /// the order of their seeds.
    pub(crate) fn run<R>(
        &self,
        run: impl Fn(u64) -> Result<R, Violation> + Sync,
        add: impl FnMut(R) + Send,
    ) -> Vec<(u64, Violation)> {
        let next = AtomicU64::new(self.seeds.start);
        let results = Mutex::new((add, Vec::new()));
        let work = || {
            let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for seed in seeds.take_while(|seed| self.seeds.contains(seed)) {
                let result = run(seed);
                let (add, failures) = &mut *results.lock().expect("no thread has panicked");
                match result {
                    Ok(report) => add(report),
                    Err(violation) => failures.push((seed, violation)),
                }
                if self.stops_at_failure && !failures.is_empty() {
                    next.store(self.seeds.end, Ordering::Relaxed);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(work);
            }
        });
        let (_, mut failures) = results.into_inner().expect("no thread has panicked");
        failures.sort_by_key(|(seed, _)| *seed);
        failures
    }

    /// Returns the lowest failing seed, and the invariant that it breaks.
    pub(crate) fn first_failure<R>(
        &self,
        run: impl Fn(u64) -> Result<R, Violation> + Sync,
    ) -> Option<(u64, &'static str)> {
        let failures = self.run(run, drop);
        let (seed, violation) = failures.first()?;
        Some((*seed, violation.invariant))
    }
}
