//! The result of a run, and the fields of its versioned JSON.

mod text;

use std::collections::BTreeMap;

use lockd_harness::names::Named as _;
use serde::{Deserialize, Serialize};

use super::choice::Shape;
use super::histories::Judged;
use super::interval::Interval;
use super::latency::{Latency, Quantile};
use super::measure::Fault;
use super::scene::route::RouteSummary;
use super::scene::special::{NamedValue, Special};
use super::spending::{Cpu, ServerCpu};
use super::surge::Surge;
use crate::bench::peer::Peer;
use crate::machine::{Machine, SyncLatency};
use crate::oracle::Violation;

pub(crate) use text::several;

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
pub const SCHEMA: u32 = 1;

/// The generator is saturated above this CPU use, in cores, because all clients share one thread.
const GENERATOR_CORES_MAX: f64 = 0.9;

/// The generator is saturated if the p99 of its scheduling lag exceeds this, microseconds.
const GENERATOR_LAG_MAX_US: f64 = 2000.0;

/// The result of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub schema: u32,
    /// Version of the `loadtest` program that wrote the report.
    pub version: String,
    /// Wall-clock start of the run, RFC 3339.
    #[serde(default)]
    pub measured_at: String,
    /// Name of the workload.
    pub workload: String,
    #[serde(default)]
    pub shape: Shape,
    /// Name of the lock service.
    pub driver: String,
    /// `closed`: each client sends a request when its last one has finished. `open`: requests are
    /// due on a schedule, regardless of earlier ones.
    #[serde(default = "closed", rename = "loop")]
    pub kind: String,
    /// The request schedule and its statistics, if the load was an open loop.
    #[serde(default)]
    pub open_loop: Option<OpenLoop>,
    /// How busy the load generator itself was.
    #[serde(default)]
    pub generator: Generator,
    /// The number of client sessions, each of which ran one acquire-release cycle after another.
    pub clients: u64,
    /// The number of connections that the sessions shared.
    pub connections: u64,
    /// Whether each grant came with its signed ticket.
    pub tickets: bool,
    /// The transport (QUIC or TCP) that lockd's clients used; `None` for other lock services and in
    /// older reports.
    #[serde(default)]
    pub transport: Option<String>,
    /// TTL of the sessions, milliseconds.
    pub ttl_ms: f64,
    /// How long each lock was held, milliseconds.
    pub hold_ms: f64,
    /// Mean think time between two cycles, milliseconds.
    #[serde(default)]
    pub think_ms: f64,
    /// The value of `--seed` that repeats this run's random draws.
    #[serde(default)]
    pub seed: u32,
    /// Length of the warm-up, seconds.
    pub warmup_s: f64,
    /// Length of the measurement, seconds.
    pub duration_s: f64,
    /// The number of completed acquire-release cycles.
    pub cycles: u64,
    pub cycles_per_s: f64,
    /// The fewest and the most acquire-release cycles that any client completed.
    pub cycles_per_client: Spread,
    /// Jain's fairness index of the clients' cycles: 1 if all are equal, 1/n if one client had all.
    #[serde(default)]
    pub fairness_jain: f64,
    /// How often per second a lock passed to a different client.
    #[serde(default)]
    pub handovers_per_s: f64,
    /// Latency from request (in an open loop, from the due time) to grant, microseconds.
    pub acquire_us: Latency,
    /// The full distribution of the grant latency.
    #[serde(default)]
    pub acquire_spectrum: Vec<Quantile>,
    /// Latency from sending a release to its answer, microseconds.
    pub release_us: Latency,
    /// CPU time, user and system, microseconds for each cycle.
    pub cpu_us_per_cycle: Cpu,
    /// The servers' CPU time broken down by component, if the workload writes.
    #[serde(default)]
    pub server_cpu_us_per_cycle: Option<ServerCpu>,
    /// The data store and statements used for the writes, if the workload writes.
    #[serde(default)]
    pub route: Option<RouteSummary>,
    /// The throughput of the slowest second as a fraction of the median second's, for runs of at
    /// least three seconds.
    #[serde(default)]
    pub slowest_to_median_second: Option<f64>,
    /// Bytes per cycle that this machine wrote to the servers' disk.
    #[serde(default)]
    pub disk_bytes_per_cycle: Option<f64>,
    /// Memory use (proportional set size) of the servers and the load generator at the end of the
    /// run, in bytes.
    pub memory_bytes: Memory,
    /// CPU use of all other processes on this machine, in cores. Above about 0.3, the results are
    /// unreliable.
    pub other_load_cores: f64,
    /// Latency of a small append with `fdatasync`, measured before the run, microseconds.
    pub disk_sync_us: SyncLatency,
    /// The longest time in which no client was granted anything, milliseconds.
    pub longest_gap_ms: f64,
    /// The longest time that any one client went without a grant, milliseconds.
    #[serde(default)]
    pub worst_client_gap_ms: f64,
    /// Workload-specific results.
    #[serde(default)]
    pub special: Option<Special>,
    /// The metrics of each second of the run.
    #[serde(default)]
    pub intervals: Vec<Interval>,
    /// Faults injected into the cell.
    #[serde(default)]
    pub faults: Vec<Fault>,
    /// Effects of a request surge, if there was one.
    #[serde(default)]
    pub surge: Option<Surge>,
    /// Effects of killing the leader, if that was requested.
    pub leader_killed: Option<LeaderKill>,
    /// The number of failed operations for each error message.
    pub errors: BTreeMap<String, u64>,
    /// The number of clients that did not finish their last acquire-release cycle.
    pub unfinished_clients: usize,
    pub violations: u64,
    /// Result of the linearizability check.
    pub histories: Judged,
    /// The first safety violations of the run, each with the history that led to it.
    pub violation_details: Vec<Violation>,
    /// The machine on which the measurement ran.
    pub machine: Machine,
    /// Versions of third-party server programs.
    #[serde(default)]
    pub server_versions: BTreeMap<String, String>,
    /// The histograms of each interval as an interval log, if they were kept.
    #[serde(skip)]
    pub interval_log: Option<String>,
}

fn closed() -> String {
    "closed".to_owned()
}

/// Schedule and statistics of an open loop. Latencies count from a request's due time, so a stalled
/// service is also charged for the requests that it delayed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenLoop {
    /// Target rate, in requests per second.
    pub rate_per_s: f64,
    /// Spacing of the requests: `uniform` or `poisson`.
    pub arrivals: String,
    /// The number of requests whose scheduled time came during the measurement.
    pub due: u64,
    /// The number of requests that started more than a millisecond after they were due.
    pub late: u64,
    /// The number of requests that never started, because no client was free.
    pub skipped: u64,
    /// Time from a request's due time to its start, microseconds.
    pub delay_us: Latency,
}

/// How busy the load generator itself was.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Generator {
    /// The load generator's CPU use, in cores. All its clients share one thread.
    pub cores: f64,
    /// In an open loop, the time from a request's due time until it was queued, microseconds.
    pub lag_us: Option<Latency>,
    /// Whether the generator, and not the service, was the bottleneck.
    pub saturated: bool,
}

impl Generator {
    /// Derives saturation from the CPU use and the scheduling lag.
    #[must_use]
    pub fn new(cores: f64, lag_us: Option<Latency>) -> Generator {
        let lags = lag_us.is_some_and(|lag| lag.p99 > GENERATOR_LAG_MAX_US);
        Generator {
            cores,
            lag_us,
            saturated: lags || cores > GENERATOR_CORES_MAX,
        }
    }
}

/// Returns Jain's fairness index: 1 if all shares are equal, 1/n if only one is nonzero.
#[must_use]
pub fn jain(shares: &[u64]) -> f64 {
    let sum: f64 = shares.iter().map(|&share| share as f64).sum();
    let squares: f64 = shares.iter().map(|&share| (share as f64).powi(2)).sum();
    if squares == 0.0 {
        return 1.0;
    }
    sum * sum / (shares.len() as f64 * squares)
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Spread {
    pub min: u64,
    pub max: u64,
}

/// The memory use of the measured processes, in bytes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Memory {
    pub servers: Option<u64>,
    pub client: u64,
}

/// The effects of killing the leader during the run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeaderKill {
    pub node: u64,
    /// The time at which the leader was killed, in seconds since the measurement began.
    pub at_s: f64,
    /// The longest time without any grant after the kill, milliseconds.
    pub longest_gap_after_ms: f64,
}

impl Report {
    /// Returns whether the run had no violations and, for lockd, completed its workload. Another
    /// service's failure to complete it is a valid result.
    #[must_use]
    pub fn passed(&self) -> bool {
        let had_to_work = self.driver == Peer::Lockd.name();
        self.violations == 0 && !(had_to_work && self.failure().is_some())
    }

    /// Returns whether the workload acquires and releases locks during the measurement.
    #[must_use]
    pub fn has_cycles(&self) -> bool {
        !matches!(self.special, Some(Special::SessionSoak(_)))
    }

    /// Returns the workload-specific metrics.
    #[must_use]
    pub fn metrics(&self) -> Vec<NamedValue> {
        let Some(special) = &self.special else {
            return Vec::new();
        };
        let mut metrics = special.metrics();
        let metric = |name, value| NamedValue { name, value };
        if matches!(special, Special::FencedWrites(_)) {
            metrics.insert(0, metric("cycles/s", format!("{:.0}", self.cycles_per_s)));
        }
        if let Some(bytes) = self.memory_bytes.servers {
            metrics.push(metric("memory", text::mib(bytes)));
        }
        metrics
    }

    /// Describes why the workload failed, if it did.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        if self.cycles == 0 && self.has_cycles() {
            return Some("no cycle completed during the measurement: raise --duration".to_owned());
        }
        self.special.as_ref().and_then(Special::failure)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds sample statistics of an open-loop load, with late and skipped requests.
    pub(crate) fn late_schedule() -> OpenLoop {
        OpenLoop {
            rate_per_s: 500.0,
            arrivals: "poisson".into(),
            due: 2500,
            late: 7,
            skipped: 1,
            delay_us: Latency::default(),
        }
    }

    /// Builds the report of a successful run.
    pub(crate) fn report() -> Report {
        Report {
            schema: SCHEMA,
            version: "0.0.0".into(),
            measured_at: "2001-02-03T04:05:06Z".into(),
            workload: "uncontended".into(),
            shape: Shape::default(),
            driver: "lockd".into(),
            kind: "closed".into(),
            open_loop: None,
            generator: Generator::new(0.5, None),
            clients: 64,
            connections: 64,
            tickets: false,
            transport: None,
            ttl_ms: 10_000.0,
            hold_ms: 0.0,
            think_ms: 0.0,
            seed: 7,
            warmup_s: 1.0,
            duration_s: 5.0,
            cycles: 100,
            cycles_per_s: 20.0,
            cycles_per_client: Spread { min: 1, max: 2 },
            fairness_jain: 1.0,
            handovers_per_s: 0.0,
            acquire_us: Latency::default(),
            acquire_spectrum: Vec::new(),
            release_us: Latency::default(),
            cpu_us_per_cycle: Cpu {
                servers: Some(40.0),
                client: 20.0,
            },
            server_cpu_us_per_cycle: None,
            route: None,
            slowest_to_median_second: None,
            disk_bytes_per_cycle: Some(3000.0),
            memory_bytes: Memory {
                servers: Some(1 << 20),
                client: 1 << 20,
            },
            other_load_cores: 0.0,
            disk_sync_us: SyncLatency {
                p50: 100.0,
                p99: 200.0,
                filesystem: "ext4 on /dev/vda1".into(),
            },
            longest_gap_ms: 1.0,
            worst_client_gap_ms: 2.0,
            special: None,
            intervals: Vec::new(),
            faults: Vec::new(),
            surge: None,
            leader_killed: None,
            errors: BTreeMap::new(),
            unfinished_clients: 0,
            violations: 0,
            histories: Judged::default(),
            violation_details: Vec::new(),
            machine: Machine {
                cores: 2,
                kernel: "6".into(),
                ..Machine::default()
            },
            server_versions: BTreeMap::new(),
            interval_log: None,
        }
    }

    #[test]
    fn the_json_has_the_fields_that_others_rely_on() {
        let json = serde_json::to_value(report()).unwrap();
        for (pointer, expected) in [
            ("/schema", serde_json::json!(1)),
            ("/workload", "uncontended".into()),
            ("/driver", "lockd".into()),
            ("/loop", "closed".into()),
            ("/open_loop", serde_json::Value::Null),
            ("/generator/saturated", false.into()),
            ("/seed", 7.into()),
            ("/worst_client_gap_ms", 2.0.into()),
            ("/special", serde_json::Value::Null),
            ("/fairness_jain", 1.0.into()),
            ("/handovers_per_s", 0.0.into()),
            ("/acquire_spectrum", serde_json::json!([])),
            ("/intervals", serde_json::json!([])),
            ("/faults", serde_json::json!([])),
            ("/disk_sync_us/filesystem", "ext4 on /dev/vda1".into()),
            ("/clients", 64.into()),
            ("/cycles_per_s", 20.0.into()),
            ("/acquire_us/p50", 0.0.into()),
            ("/acquire_us/p99", 0.0.into()),
            ("/acquire_us/p999", 0.0.into()),
            ("/acquire_us/max", 0.0.into()),
            ("/cpu_us_per_cycle/servers", 40.0.into()),
            ("/cpu_us_per_cycle/client", 20.0.into()),
            ("/violations", 0.into()),
        ] {
            assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn a_violation_or_an_empty_run_fails() {
        assert!(report().passed());
        let mut violated = report();
        violated.violations = 1;
        violated.violation_details.push(Violation {
            what: "order: broken".into(),
            history: vec!["an event".into()],
        });
        assert!(!violated.passed());
        let text = violated.to_string();
        assert!(text.contains("FAILED: 1 violations"), "{text}");
        assert!(text.contains("order: broken\n    an event"), "{text}");
        let mut empty = report();
        empty.cycles = 0;
        assert!(!empty.passed());
    }

    #[test]
    fn a_result_without_the_later_fields_is_still_read() {
        let mut json = serde_json::to_value(report()).unwrap();
        let later = [
            "measured_at",
            "shape",
            "loop",
            "open_loop",
            "generator",
            "fairness_jain",
            "handovers_per_s",
            "acquire_spectrum",
            "intervals",
            "faults",
            "seed",
            "think_ms",
            "worst_client_gap_ms",
            "special",
            "surge",
            "disk_bytes_per_cycle",
            "server_cpu_us_per_cycle",
            "route",
            "slowest_to_median_second",
        ];
        for field in later {
            assert!(json.as_object_mut().unwrap().remove(field).is_some());
        }
        let read: Report = serde_json::from_value(json).unwrap();
        assert_eq!((read.kind.as_str(), read.cycles), ("closed", 100));
    }

    #[test]
    fn jain_index_ranges_from_one_nth_to_one() {
        assert_eq!(jain(&[5, 5, 5, 5]), 1.0);
        assert_eq!(jain(&[0, 9, 0, 0]), 0.25);
        assert_eq!(jain(&[0, 0]), 1.0);
        assert_eq!(jain(&[]), 1.0);
    }
}
