//! Counters and histograms of a running workload. Warm-up is not counted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::interval::{INTERVAL, Interval, Intervals};
use super::latency::{self, Latency, Quantile};
use crate::driver::DriverError;
use crate::machine::{latencies, nanoseconds};
use crate::oracle::{ClientIndex, LockIndex};

/// Maximum number of distinct error messages. Further ones are counted as "other".
const TROUBLE_KINDS_MAX: usize = 16;

/// A request is late if it starts more than this after its due time.
pub const LATE: Duration = Duration::from_millis(1);

/// The counters and latency histograms of one run.
pub struct Measure {
    window: Option<Window>,
    acquire: Histogram<u64>,
    /// The latency of the grants after the first injected fault.
    acquire_after_mark: Histogram<u64>,
    release: Histogram<u64>,
    /// The latency from a request to the end of its write.
    written: Histogram<u64>,
    keeps_histograms: bool,
    cycles_per_client: Vec<u64>,
    /// Time of each client's last grant since the measurement began.
    last_grants: Vec<Option<Instant>>,
    /// Start of each client's current wait for a grant.
    waits: Vec<Option<Instant>>,
    /// The client that was last granted each lock.
    last_holders: Vec<Option<ClientIndex>>,
    handovers: u64,
    schedule: Schedule,
    troubles: BTreeMap<String, u64>,
}

/// The measured part of a run.
struct Window {
    start: Instant,
    end: Option<Instant>,
    last_grant: Instant,
    longest_gap: Duration,
    longest_gap_ended: Instant,
    /// The longest time without any grant that ended after the first injected fault.
    longest_gap_after_mark: Duration,
    /// The longest time that any one client went without a grant.
    worst_client_gap: Duration,
    /// The latency of the grants up to the first injected fault.
    acquire_until_mark: Option<Latency>,
    intervals: Intervals,
    faults: Vec<Fault>,
}

/// A fault injected into the service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// The time of the fault, in seconds since the measurement began.
    pub at_s: f64,
    pub what: String,
}

/// Statistics of an open loop's scheduled requests.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The number of requests whose scheduled time has come.
    pub due: u64,
    /// The number of requests that started more than [`LATE`] after they were due.
    pub late: u64,
    /// The number of requests that were due but never started.
    pub skipped: u64,
    /// Time from a request's due time to its start, nanoseconds.
    delay: Histogram<u64>,
    /// Time from a request's due time until the generator queued it, nanoseconds.
    lag: Histogram<u64>,
}

impl Schedule {
    /// Summarizes the time from a request's due time to its start.
    #[must_use]
    pub fn delay(&self) -> Latency {
        latency::summary(&self.delay)
    }

    /// Summarizes the part of the start delay that the generator itself caused.
    #[must_use]
    pub fn lag(&self) -> Latency {
        latency::summary(&self.lag)
    }
}

impl Measure {
    #[must_use]
    pub fn new(clients: usize, locks: usize) -> Measure {
        Measure {
            window: None,
            acquire: latencies(),
            acquire_after_mark: latencies(),
            release: latencies(),
            written: latencies(),
            keeps_histograms: false,
            cycles_per_client: vec![0; clients],
            last_grants: vec![None; clients],
            waits: vec![None; clients],
            last_holders: vec![None; locks],
            handovers: 0,
            schedule: Schedule {
                due: 0,
                late: 0,
                skipped: 0,
                delay: latencies(),
                lag: latencies(),
            },
            troubles: BTreeMap::new(),
        }
    }

    /// Enables the log of each interval's latency histograms, from [`Measure::begin`] on.
    pub fn keep_histograms(&mut self) {
        self.keeps_histograms = true;
    }

    /// Ends the warm-up and starts a measurement of the `planned` length. Discards the gaps between
    /// grants and the one-second intervals recorded so far.
    pub fn begin(&mut self, now: Instant, planned: Duration) {
        let mut intervals = Intervals::new(planned);
        if self.keeps_histograms {
            intervals.keep_histograms(SystemTime::now());
        }
        self.window = Some(Window {
            start: now,
            end: None,
            last_grant: now,
            longest_gap: Duration::ZERO,
            longest_gap_ended: now,
            longest_gap_after_mark: Duration::ZERO,
            worst_client_gap: Duration::ZERO,
            acquire_until_mark: None,
            intervals,
            faults: Vec::new(),
        });
    }

    /// Records an injected fault. Latencies and times without a grant after the fault are also
    /// reported separately.
    pub fn mark(&mut self, now: Instant, what: String) {
        let until = self.acquire();
        if let Some(window) = &mut self.window {
            window.acquire_until_mark = Some(until);
            let at_s = (now - window.start).as_secs_f64();
            window.faults.push(Fault { at_s, what });
        }
    }

    /// Ends the measurement: later completions do not count. Waiting clients and due `requests` are
    /// recorded with their wait so far, as a lower bound.
    pub fn end(&mut self, now: Instant, requests: impl IntoIterator<Item = Instant>) {
        if !self.counts() {
            return;
        }
        let waits = std::mem::take(&mut self.waits);
        self.unfinished(waits.into_iter().flatten().chain(requests), now);
        if let Some(window) = &mut self.window {
            window.gap_until(now);
            window.intervals.pass(now - window.start);
            for last in &self.last_grants {
                window.client_gap(now - last.unwrap_or(window.start));
            }
            window.intervals.end(now - window.start);
            window.end = Some(now);
        }
    }

    /// Records unfinished waits with their duration so far. Waits shorter than the median are left
    /// out, because they would only make the latency look better.
    fn unfinished(&mut self, since: impl Iterator<Item = Instant>, now: Instant) {
        let median = self.acquire.value_at_quantile(0.5);
        let lasted = since.map(|since| nanoseconds(now.saturating_duration_since(since)));
        let marked = !self.faults().is_empty();
        for lasted in lasted.filter(|lasted| *lasted > median) {
            self.acquire.saturating_record(lasted);
            if marked {
                self.acquire_after_mark.saturating_record(lasted);
            }
        }
    }

    /// Records that a client requests a lock. In an open loop, `due` is the request's due time.
    pub fn asks(&mut self, client: ClientIndex, due: Instant) {
        if let Some(waits) = self.waits.get_mut(client.0) {
            *waits = Some(due);
        }
    }

    /// Records the grant of a lock that the client requested at `asked`.
    pub fn granted(&mut self, client: ClientIndex, asked: Instant, now: Instant) {
        let took = nanoseconds(now.saturating_duration_since(asked));
        if let Some(waits) = self.waits.get_mut(client.0) {
            *waits = None;
        }
        let last = self.last_grants[client.0];
        let Some(window) = self.open_window(now) else {
            return;
        };
        window.gap_until(now);
        window.client_gap(now - last.unwrap_or(window.start));
        window.intervals.granted(took);
        let marked = window.acquire_until_mark.is_some();
        self.last_grants[client.0] = Some(now);
        self.acquire.saturating_record(took);
        if marked {
            self.acquire_after_mark.saturating_record(took);
        }
    }

    /// Records the successful write of a request that was made at `asked`.
    pub fn wrote(&mut self, asked: Instant, now: Instant) {
        if self.counts() {
            let took = nanoseconds(now.saturating_duration_since(asked));
            self.written.saturating_record(took);
        }
    }

    /// Closes the intervals that have ended, even if nothing has happened in them. Returns the time
    /// until the next one ends, if the measurement is running.
    pub fn pass(&mut self, now: Instant) -> Option<Duration> {
        let start = self.open_window(now)?.start;
        let begun = (now - start).as_nanos() % INTERVAL.as_nanos();
        Some(INTERVAL - Duration::from_nanos(begun as u64))
    }

    /// Records that this client was granted a lock exclusively.
    pub fn comes_to(&mut self, client: ClientIndex, lock: LockIndex, now: Instant) {
        let last = self.last_holders[lock.0].replace(client);
        if last.is_some_and(|last| last != client) && self.open_window(now).is_some() {
            self.handovers += 1;
        }
    }

    /// Records the answer to a release sent at `sent`, which completes a cycle.
    pub fn released(&mut self, client: ClientIndex, sent: Instant, now: Instant) {
        let took = nanoseconds(now - sent);
        if let Some(window) = self.open_window(now) {
            window.intervals.released(took);
            self.release.saturating_record(took);
            self.cycles_per_client[client.0] += 1;
        }
    }

    /// Records that the generator queued a request that was due at `due`.
    pub fn due(&mut self, due: Instant, now: Instant) {
        if self.open_window(now).is_some() {
            self.schedule.due += 1;
            let lag = nanoseconds(now.saturating_duration_since(due));
            self.schedule.lag.saturating_record(lag);
        }
    }

    /// Records the start of a request that was due at `due`.
    pub fn begins(&mut self, due: Instant, now: Instant) {
        if self.open_window(now).is_some() {
            let delay = now.saturating_duration_since(due);
            self.schedule.late += u64::from(delay > LATE);
            self.schedule.delay.saturating_record(nanoseconds(delay));
        }
    }

    /// Records `count` due requests that will never start.
    pub fn skipped(&mut self, count: u64, now: Instant) {
        if self.open_window(now).is_some() {
            self.schedule.skipped += count;
        }
    }

    /// Records a failed operation, even during warm-up.
    pub fn trouble(&mut self, trouble: DriverError, now: Instant) {
        if let Some(window) = self.open_window(now) {
            window.intervals.failed();
        }
        let known = self.troubles.contains_key(&trouble.0);
        let kind = if known || self.troubles.len() < TROUBLE_KINDS_MAX {
            trouble.0
        } else {
            "other".to_owned()
        };
        *self.troubles.entry(kind).or_default() += 1;
    }

    /// Returns the number of completed cycles.
    #[must_use]
    pub fn cycles(&self) -> u64 {
        self.cycles_per_client.iter().sum()
    }

    #[must_use]
    pub fn cycles_of_clients(&self) -> &[u64] {
        &self.cycles_per_client
    }

    /// Returns how often a lock passed to a different client.
    #[must_use]
    pub fn handovers(&self) -> u64 {
        self.handovers
    }

    #[must_use]
    pub fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    /// Returns the length of the measurement so far.
    #[must_use]
    pub fn duration(&self) -> Duration {
        let end = |window: &Window| window.end.unwrap_or_else(Instant::now);
        let counted = |window: &Window| end(window) - window.start;
        self.window.as_ref().map_or(Duration::ZERO, counted)
    }

    /// Returns the completed one-second intervals.
    #[must_use]
    pub fn intervals(&self) -> &[Interval] {
        let window = self.window.as_ref();
        window.map_or(&[], |window| window.intervals.done())
    }

    /// Returns each interval's histograms as an interval log, if they were kept.
    #[must_use]
    pub fn interval_log(&self) -> Option<&str> {
        self.window.as_ref()?.intervals.log()
    }

    #[must_use]
    pub fn faults(&self) -> &[Fault] {
        let window = self.window.as_ref();
        window.map_or(&[], |window| &window.faults)
    }

    /// Returns the longest time without a grant to any client.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        let gap = |window: &Window| window.longest_gap;
        self.window.as_ref().map_or(Duration::ZERO, gap)
    }

    /// Returns the longest gap between grants, once clients have been served for `settle` after it
    /// without a longer gap.
    #[must_use]
    pub fn longest_gap_if_over(&self, now: Instant, settle: Duration) -> Option<Duration> {
        let window = self.window.as_ref()?;
        let since = |then| now.saturating_duration_since(then);
        let served = since(window.longest_gap_ended) >= settle && since(window.start) >= settle;
        let over = served && self.silence(now) < window.longest_gap;
        over.then_some(window.longest_gap)
    }

    /// Returns the time since the last grant.
    #[must_use]
    pub fn silence(&self, now: Instant) -> Duration {
        let last = self.window.as_ref().map(|window| window.last_grant);
        last.map_or(Duration::ZERO, |last| now.saturating_duration_since(last))
    }

    /// Returns the longest gap between grants that ended after the first injected fault.
    #[must_use]
    pub fn longest_gap_after_mark(&self) -> Duration {
        let gap = |window: &Window| window.longest_gap_after_mark;
        self.window.as_ref().map_or(Duration::ZERO, gap)
    }

    /// Returns the longest time that any one client went without a grant.
    #[must_use]
    pub fn worst_client_gap(&self) -> Duration {
        let gap = |window: &Window| window.worst_client_gap;
        self.window.as_ref().map_or(Duration::ZERO, gap)
    }

    /// Returns the grant latency before and after the first injected fault, or `None` if there was
    /// no fault.
    #[must_use]
    pub fn acquire_around_mark(&self) -> Option<(Latency, Latency)> {
        let until = self.window.as_ref()?.acquire_until_mark?;
        Some((until, latency::summary(&self.acquire_after_mark)))
    }

    /// Returns the latency from request (in an open loop, from the due time) to grant.
    #[must_use]
    pub fn acquire(&self) -> Latency {
        latency::summary(&self.acquire)
    }

    /// Returns the full distribution of the grant latency.
    #[must_use]
    pub fn acquire_spectrum(&self) -> Vec<Quantile> {
        latency::spectrum(&self.acquire)
    }

    /// Returns the latency from request to write, if there were writes.
    #[must_use]
    pub fn written(&self) -> Option<Latency> {
        (!self.written.is_empty()).then(|| latency::summary(&self.written))
    }

    /// Returns the latency from sending a release to its answer.
    #[must_use]
    pub fn release(&self) -> Latency {
        latency::summary(&self.release)
    }

    /// Returns the number of failures for each error message.
    #[must_use]
    pub fn troubles(&self) -> &BTreeMap<String, u64> {
        &self.troubles
    }

    /// Returns whether the measurement is running.
    #[must_use]
    pub fn counts(&self) -> bool {
        let window = self.window.as_ref();
        window.is_some_and(|window| window.end.is_none())
    }

    /// Returns the measurement window if it is still open, after closing the one-second intervals
    /// that have ended by `now`.
    fn open_window(&mut self, now: Instant) -> Option<&mut Window> {
        let window = self.window.as_mut().filter(|window| window.end.is_none())?;
        let since = now.saturating_duration_since(window.start);
        window.intervals.pass(since);
        Some(window)
    }
}

impl Window {
    fn gap_until(&mut self, now: Instant) {
        let gap = now - self.last_grant;
        if gap > self.longest_gap {
            self.longest_gap = gap;
            self.longest_gap_ended = now;
        }
        if self.acquire_until_mark.is_some() {
            self.longest_gap_after_mark = self.longest_gap_after_mark.max(gap);
        }
        self.last_grant = now;
    }

    /// Records how long a client went without a grant.
    fn client_gap(&mut self, gap: Duration) {
        self.worst_client_gap = self.worst_client_gap.max(gap);
        self.intervals.client_gap(gap);
    }
}

#[cfg(test)]
mod tests;
