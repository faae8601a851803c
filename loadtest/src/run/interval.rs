//! Per-second metrics of a run, and their export as an interval log of HDR histograms.

use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use serde::{Deserialize, Serialize};

use super::latency::{Latency, summary};
use crate::machine::latencies;

pub const INTERVAL: Duration = Duration::from_secs(1);

/// One second of a run. The last one may be longer or shorter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    /// Start of the interval, in seconds since the measurement began.
    pub at_s: f64,
    /// Length of the interval, seconds.
    pub for_s: f64,
    /// The number of acquire-release cycles that ended in the interval.
    pub cycles: u64,
    /// The number of operations that failed in the interval.
    pub errors: u64,
    /// Latency of the grants received in the interval, microseconds.
    pub acquire_us: Latency,
    /// Longest time without a grant among the clients that received one in this interval,
    /// milliseconds. The last interval also counts clients still without one at the end.
    #[serde(default)]
    pub worst_client_gap_ms: f64,
}

/// Returns the throughput of the slowest interval as a share of the median interval's: 1 for a
/// perfectly steady run. Returns `None` for fewer than three intervals, or a median of zero.
#[must_use]
pub fn slowest_to_median(intervals: &[Interval]) -> Option<f64> {
    let timed = intervals.iter().filter(|it| it.for_s > 0.0);
    let mut rates: Vec<f64> = timed.map(|it| it.cycles as f64 / it.for_s).collect();
    rates.sort_by(f64::total_cmp);
    let (slowest, median) = (rates.first()?, rates.get(rates.len() / 2)?);
    (rates.len() >= 3 && *median > 0.0).then(|| slowest / median)
}

/// The current interval and the completed ones.
pub struct Intervals {
    acquire: Histogram<u64>,
    release: Histogram<u64>,
    cycles: u64,
    errors: u64,
    worst_client_gap: Duration,
    begun: Duration,
    /// Planned number of intervals. The last one extends to the end of the run.
    planned: u64,
    done: Vec<Interval>,
    log: Option<HdrLog>,
}

impl Intervals {
    /// Creates the intervals for a run of the `planned` length.
    #[must_use]
    pub fn new(planned: Duration) -> Intervals {
        let planned = planned.as_secs_f64().round();
        Intervals {
            acquire: latencies(),
            release: latencies(),
            cycles: 0,
            errors: 0,
            worst_client_gap: Duration::ZERO,
            begun: Duration::ZERO,
            planned: (planned as u64).max(1),
            done: Vec::new(),
            log: None,
        }
    }

    /// Enables the log of each interval's latency histograms. `at` is the start of the run.
    pub fn keep_histograms(&mut self, at: SystemTime) {
        self.log = Some(HdrLog::new(at));
    }

    /// Records the latency of a grant.
    pub fn granted(&mut self, nanoseconds: u64) {
        self.acquire.saturating_record(nanoseconds);
    }

    /// Records the latency of a release, which completes a cycle.
    pub fn released(&mut self, nanoseconds: u64) {
        self.release.saturating_record(nanoseconds);
        self.cycles += 1;
    }

    /// Records how long a client went without a grant.
    pub fn client_gap(&mut self, gap: Duration) {
        self.worst_client_gap = self.worst_client_gap.max(gap);
    }

    pub fn failed(&mut self) {
        self.errors += 1;
    }

    /// Closes every interval that has ended by `now`, the time since the measurement began.
    pub fn pass(&mut self, now: Duration) {
        while now >= self.begun + INTERVAL && (self.done.len() as u64) + 1 < self.planned {
            self.close(self.begun + INTERVAL);
        }
    }

    /// Closes the last interval.
    pub fn end(&mut self, now: Duration) {
        self.pass(now);
        self.close(now);
    }

    /// Returns the completed intervals.
    #[must_use]
    pub fn done(&self) -> &[Interval] {
        &self.done
    }

    /// Returns the histograms as an interval log, if they were kept.
    #[must_use]
    pub fn log(&self) -> Option<&str> {
        self.log.as_ref().map(|log| log.text.as_str())
    }

    fn close(&mut self, end: Duration) {
        let lasted = end.saturating_sub(self.begun);
        if let Some(log) = &mut self.log {
            log.add("acquire", &self.acquire, self.begun, lasted);
            log.add("release", &self.release, self.begun, lasted);
        }
        self.done.push(Interval {
            at_s: self.begun.as_secs_f64(),
            for_s: lasted.as_secs_f64(),
            cycles: self.cycles,
            errors: self.errors,
            acquire_us: summary(&self.acquire),
            worst_client_gap_ms: self.worst_client_gap.as_secs_f64() * 1e3,
        });
        self.acquire.reset();
        self.release.reset();
        self.cycles = 0;
        self.errors = 0;
        self.worst_client_gap = Duration::ZERO;
        self.begun = end;
    }
}

/// An interval log, as the tools of HdrHistogram read it.
struct HdrLog {
    text: String,
}

impl HdrLog {
    fn new(at: SystemTime) -> HdrLog {
        let mut log = HdrLog {
            text: String::new(),
        };
        let mut header = IntervalLogWriterBuilder::new();
        header
            .add_comment("[Histogram log format version 1.3]")
            .add_comment("[Values and Interval_Max: nanoseconds]")
            .with_start_time(at)
            .with_base_time(at);
        log.write(|lines| {
            let mut serializer = V2DeflateSerializer::new();
            let begun = header.begin_log_with(lines, &mut serializer);
            begun.is_ok()
        });
        log
    }

    fn add(&mut self, tag: &str, histogram: &Histogram<u64>, at: Duration, lasted: Duration) {
        self.write(|lines| {
            let mut serializer = V2DeflateSerializer::new();
            let line = IntervalLogWriterBuilder::new();
            let writer = line.begin_log_with(lines, &mut serializer);
            writer.is_ok_and(|mut writer| {
                let tag = Tag::new(tag);
                writer.write_histogram(histogram, at, lasted, tag).is_ok()
            })
        });
    }

    /// Appends lines to the log. Cannot fail: it writes to memory, and our histograms fit the
    /// format.
    fn write(&mut self, lines: impl FnOnce(&mut Vec<u8>) -> bool) {
        let mut buffer = Vec::new();
        assert!(lines(&mut buffer), "cannot encode a latency histogram");
        self.text.push_str(&String::from_utf8_lossy(&buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    const MS: u64 = 1_000_000;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns each interval's start and length in milliseconds, and its cycles.
    fn spans(intervals: &Intervals) -> Vec<(u64, u64, u64)> {
        let ms = |seconds: f64| (seconds * 1e3).round() as u64;
        let done = intervals.done().iter();
        done.map(|one| (ms(one.at_s), ms(one.for_s), one.cycles))
            .collect()
    }

    #[test]
    fn idle_second_is_recorded_as_an_interval() {
        let mut intervals = Intervals::new(ms(3000));
        intervals.pass(ms(10));
        intervals.released(MS);
        intervals.pass(ms(2100));
        intervals.released(MS);
        intervals.failed();
        intervals.end(ms(3001));
        assert_eq!(
            spans(&intervals),
            [(0, 1000, 1), (1000, 1000, 0), (2000, 1001, 1)]
        );
        assert_eq!(intervals.done()[1].acquire_us, Latency::default());
        assert_eq!(intervals.done()[2].errors, 1);
    }

    #[test]
    fn slowest_second_is_compared_with_the_median_by_its_rate() {
        let of = |seconds: &[(u64, f64)]| {
            let interval = |&(cycles, for_s): &(u64, f64)| Interval {
                at_s: 0.0,
                for_s,
                cycles,
                errors: 0,
                acquire_us: Latency::default(),
                worst_client_gap_ms: 0.0,
            };
            slowest_to_median(&seconds.iter().map(interval).collect::<Vec<_>>())
        };
        assert_eq!(of(&[(100, 1.0), (40, 1.0), (900, 1.0)]), Some(0.4));
        assert_eq!(of(&[(100, 1.0), (100, 1.0), (50, 0.5)]), Some(1.0));
        assert_eq!(of(&[(100, 1.0), (40, 1.0)]), None);
        assert_eq!(of(&[(0, 1.0), (0, 1.0), (9, 1.0)]), None);
    }

    #[test]
    fn last_interval_extends_to_the_end_of_the_run() {
        let of = |planned, end| {
            let mut intervals = Intervals::new(ms(planned));
            intervals.end(ms(end));
            spans(&intervals)
        };
        assert_eq!(of(300, 301), [(0, 301, 0)]);
        assert_eq!(of(1300, 1301), [(0, 1301, 0)]);
        assert_eq!(of(1700, 1701), [(0, 1000, 0), (1000, 701, 0)]);
        assert_eq!(of(1000, 4000), [(0, 4000, 0)]);
    }

    #[test]
    fn the_kept_histograms_are_read_back_as_they_were() {
        let mut intervals = Intervals::new(ms(2000));
        intervals.keep_histograms(SystemTime::UNIX_EPOCH + Duration::from_secs(7));
        intervals.granted(5 * MS);
        intervals.released(MS);
        intervals.pass(ms(1000));
        intervals.granted(9 * MS);
        intervals.end(ms(2000));
        let log = intervals.log().unwrap();
        let mut read = Vec::new();
        for entry in IntervalLogIterator::new(log.as_bytes()) {
            match entry.unwrap() {
                LogEntry::StartTime(at) => assert_eq!(at, Duration::from_secs(7)),
                LogEntry::BaseTime(at) => assert_eq!(at, Duration::from_secs(7)),
                LogEntry::Interval(interval) => read.push((
                    interval.tag().unwrap().as_str().to_owned(),
                    interval.start_timestamp(),
                    histogram(interval.encoded_histogram()),
                )),
            }
        }
        let tags: Vec<_> = read
            .iter()
            .map(|(tag, at, _)| (tag.as_str(), *at))
            .collect();
        let (first, second) = (Duration::ZERO, Duration::from_secs(1));
        assert_eq!(
            tags,
            [
                ("acquire", first),
                ("release", first),
                ("acquire", second),
                ("release", second)
            ]
        );
        assert_eq!((read[0].2.len(), read[0].2.max() / MS), (1, 5));
        assert_eq!((read[1].2.len(), read[1].2.max() / MS), (1, 1));
        assert_eq!((read[2].2.len(), read[2].2.max() / MS), (1, 9));
        assert!(read[3].2.is_empty());
    }

    fn histogram(encoded: &str) -> Histogram<u64> {
        use base64::Engine as _;
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(encoded)
            .unwrap();
        Deserializer::new().deserialize(&mut &bytes[..]).unwrap()
    }
}
