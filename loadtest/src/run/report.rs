//! The result of a run, and the fields of its versioned JSON.

mod text;

use std::collections::BTreeMap;

use clap::ValueEnum as _;
use serde::{Deserialize, Serialize};

use super::activity::Outage;
use super::cell::Cell;
use super::choice::{Shape, Workload};
use super::histories::Judged;
use super::interval::Interval;
use super::latency::{Latency, Quantile, milliseconds};
use super::measure::Fault;
use super::scene::route::RouteSummary;
use super::scene::special::{NamedValue, Special};
use super::search::result::Search;
use super::spending::{Cpu, ServerCpu};
use super::surge::Surge;
use crate::machine::{Machine, SyncLatency};
use crate::oracle::Violation;
use crate::peer::{Peer, Service};

pub(crate) use text::several;

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
pub const SCHEMA: u32 = 1;

/// The generator is saturated above this CPU use, in cores, because all clients share one thread.
const GENERATOR_CORES_MAX: f64 = 0.9;

/// The generator is saturated if the p99 of its scheduling lag exceeds this, microseconds.
const GENERATOR_LAG_MAX_US: f64 = 2000.0;

/// The share of the latency's p99 below which the generator's lag causes no warning.
const NEGLIGIBLE_LAG_SHARE: f64 = 0.1;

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
    /// The number of clients, each of which ran one acquire-release cycle after another.
    pub clients: u64,
    /// The number of connections that the sessions shared.
    pub connections: u64,
    /// Whether all clients were tasks in one session.
    #[serde(default)]
    pub shared_session: bool,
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
    /// Latency from request (in an open loop, from the due time) to the end of the write,
    /// microseconds, if the workload writes.
    #[serde(default)]
    pub written_us: Option<Latency>,
    /// The mean number of clients that were in a cycle.
    #[serde(default)]
    pub busy_clients: f64,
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
    /// Bytes per cycle that this machine wrote to the servers' disk; unknown for given servers.
    #[serde(default)]
    pub disk_bytes_per_cycle: Option<f64>,
    /// Memory use (proportional set size) of the servers and the load generator at the end of the
    /// run, in bytes.
    pub memory_bytes: Memory,
    /// CPU use of all other processes on this machine, in cores. Above about 0.3, the results are
    /// unreliable.
    pub other_load_cores: f64,
    /// Latency of a small append with `fdatasync`, measured before the run, microseconds. With
    /// `servers_given`, this describes the generator's disk and not the servers'.
    pub disk_sync_us: SyncLatency,
    /// The longest time in which no client was granted anything, milliseconds.
    pub longest_gap_ms: f64,
    /// The longest time that any one client went without a grant, milliseconds.
    #[serde(default)]
    pub worst_client_gap_ms: f64,
    /// The periods of more than a second in which clients tried, and completed no cycle.
    #[serde(default)]
    pub outages: Vec<Outage>,
    /// Whether the user ended the measurement early.
    #[serde(default)]
    pub interrupted: bool,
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
    /// Whether the user supplied the servers, which may then run on other machines.
    #[serde(default)]
    pub servers_given: bool,
    /// The cell under load, if the service is lockd.
    #[serde(default)]
    pub cell: Option<Cell>,
    /// The outcome of `--find-rate`. All other fields then describe its last step.
    #[serde(default)]
    pub search: Option<Search>,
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
        let peer = Peer::from_str(&self.driver, false);
        let had_to_work = peer.is_ok_and(|peer| peer.service() == Service::Cell);
        self.violations == 0 && !(had_to_work && self.failure().is_some())
    }

    /// Returns whether the cell or the fence has violated a guarantee.
    #[must_use]
    pub fn has_broken_a_promise(&self) -> bool {
        self.violations > 0 || self.special.as_ref().and_then(Special::failure).is_some()
    }

    /// Returns the number of failed operations.
    #[must_use]
    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Returns the mean time for which a cycle occupied its client, in microseconds.
    #[must_use]
    pub fn cycle_us(&self) -> Option<f64> {
        (self.cycles > 0).then(|| self.busy_clients / self.cycles_per_s * 1e6)
    }

    /// Returns whether to warn of a saturated generator. A search has a diagnosis of its own, and a
    /// lag that is small beside the latency does not explain it.
    #[must_use]
    pub fn warns_of_saturation(&self) -> bool {
        let generator = self.generator;
        let is_small = |lag: Latency| lag.p99 < self.acquire_us.p99 * NEGLIGIBLE_LAG_SHARE;
        let is_harmless =
            generator.cores <= GENERATOR_CORES_MAX && generator.lag_us.is_some_and(is_small);
        generator.saturated && !is_harmless && self.search.is_none()
    }

    /// Describes the outages and the errors, in one sentence each.
    #[must_use]
    pub fn incidents(&self) -> Vec<String> {
        let mut incidents = Vec::new();
        let outages = self.outages.iter();
        if let Some(longest) = outages.clone().max_by(|a, b| a.for_s.total_cmp(&b.for_s)) {
            incidents.push(format!(
                "{}: no cycle completed for {:.1} of {:.1} s; the longest lasted {:.1} s, from \
                 {:.1} s on",
                several(self.outages.len() as u64, "outage"),
                outages.map(|outage| outage.for_s).sum::<f64>(),
                self.duration_s,
                longest.for_s,
                longest.at_s
            ));
        }
        if let Some((commonest, _)) = self.errors.iter().max_by_key(|(_, count)| **count) {
            let errors = several(self.error_count(), "error");
            incidents.push(format!("{errors}, most often: {commonest}"));
        }
        incidents
    }

    /// Explains that an open loop had too few clients for its rate, if so. More clients would not
    /// help if they compete for locks, or if the service stood still.
    #[must_use]
    pub fn lack_of_clients(&self) -> Option<String> {
        let workload = Workload::from_str(&self.workload, false).ok()?;
        let (rate, cycle_us) = (self.open_loop.as_ref()?.rate_per_s, self.cycle_us()?);
        let needed = rate * cycle_us / 1e6;
        let is_plain = !workload.is_contended() && workload.others() == 0 && self.surge.is_none();
        (is_plain && self.outages.is_empty() && needed > self.clients as f64).then(|| {
            format!(
                "a cycle took {}, so this rate needs more than {needed:.0} clients: raise \
                 --clients. If cycles then take longer, the service is the limit",
                milliseconds(cycle_us)
            )
        })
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
        let special = self.special.as_ref().and_then(Special::failure);
        match &self.search {
            Some(search) if search.stopped_by.is_none() && search.rate_per_s.is_none() => {
                Some("no rate holds the p99 of --find-rate".to_owned())
            }
            None if self.cycles == 0 && self.has_cycles() && !self.interrupted => {
                Some("no cycle completed during the measurement: raise --duration".to_owned())
            }
            _ => special,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
