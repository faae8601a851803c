//! Judges one step of a search: whether its rate has held, and which resource ran out if not.

use serde::{Deserialize, Serialize};

use crate::run::latency::{Latency, milliseconds};
use crate::run::report::{Generator, Report};

/// The share of the due requests that may still wait for a client when a step ends. Under a
/// generous p99, only this shows a queue that would keep growing.
const BACKLOG_SHARE_MAX: f64 = 0.02;

/// The number of requests that may wait in addition, as some do by chance in a step with few.
const BACKLOG_BY_CHANCE: f64 = 4.0;

/// Above this share of its processors, the generator's thread or its machine delays requests.
const BUSY_SHARE: f64 = 0.85;

/// A cycle counts as slowed by the load if it takes this many times as long as in the fastest step.
const SLOWED: f64 = 1.5;

/// One round of a search.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Step {
    pub rate_per_s: u32,
    pub duration_s: f64,
    /// Whether this is one of the long steps at the end.
    pub confirms: bool,
    pub cycles_per_s: f64,
    /// Latency from a request's due time to its grant, or to its write if it has one, microseconds.
    pub latency_us: Latency,
    /// The number of failed operations.
    pub errors: u64,
    /// The reason why the rate has not held; `None` if it has.
    pub miss: Option<Miss>,
    pub generator: Generator,
    /// The share of the generator's machine's processors that any process used.
    pub machine_busy: f64,
    /// The mean time for which a cycle occupied its client, microseconds.
    pub cycle_us: Option<f64>,
    /// The p99 of the time from a request's due time until a client began it, microseconds.
    pub start_delay_p99_us: f64,
}

/// The reason why a rate has not held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Miss {
    Violation,
    Errors,
    Outage,
    Latency,
    /// Requests became due faster than cycles completed, or no cycle completed at all.
    Backlog,
}

/// The resource that keeps the rate from rising further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bottleneck {
    /// The cell, or the gateway and database of a workload that writes.
    Service,
    /// The generator's one thread.
    GeneratorCpu,
    /// The generator has too few clients for the rate.
    GeneratorClients,
    /// The processors of the generator's machine.
    GeneratorMachine,
    /// The generator issued its requests late.
    GeneratorLag,
}

impl Step {
    /// Judges the report of an open loop with this rate.
    #[must_use]
    pub fn judge(report: &Report, rate_per_s: u32, confirms: bool, p99_limit_us: f64) -> Step {
        // Only the grants' latency includes the requests that were still waiting at the end.
        let written = report.written_us;
        let written = written.filter(|written| written.p99 > report.acquire_us.p99);
        let latency_us = written.unwrap_or(report.acquire_us);
        let open = report.open_loop.as_ref();
        let is_behind = open.is_some_and(|it| {
            it.skipped as f64 > it.due as f64 * BACKLOG_SHARE_MAX + BACKLOG_BY_CHANCE
        });
        let errors = report.error_count();
        let misses = [
            (report.has_broken_a_promise(), Miss::Violation),
            (errors > 0, Miss::Errors),
            (!report.outages.is_empty(), Miss::Outage),
            (latency_us.p99 > p99_limit_us, Miss::Latency),
            (is_behind || report.cycles == 0, Miss::Backlog),
        ];
        let servers = report.cpu_us_per_cycle.servers.unwrap_or(0.0) * report.cycles_per_s / 1e6;
        let cores = servers + report.generator.cores + report.other_load_cores;
        Step {
            rate_per_s,
            duration_s: report.duration_s,
            confirms,
            cycles_per_s: report.cycles_per_s,
            latency_us,
            errors,
            miss: misses.iter().find(|it| it.0).map(|it| it.1),
            generator: report.generator,
            machine_busy: cores / report.machine.cores.max(1) as f64,
            cycle_us: report.cycle_us(),
            start_delay_p99_us: open.map_or(0.0, |it| it.delay_us.p99),
        }
    }

    /// Describes the outcome in a few words.
    #[must_use]
    pub fn verdict(&self) -> String {
        match self.miss {
            None => "holds".to_owned(),
            Some(Miss::Violation) => "fails: a guarantee was violated".to_owned(),
            Some(Miss::Errors) => format!("fails: {} errors", self.errors),
            Some(Miss::Outage) => "fails: an outage".to_owned(),
            Some(Miss::Latency) => format!("fails: p99 {}", milliseconds(self.latency_us.p99)),
            Some(Miss::Backlog) if self.cycles_per_s == 0.0 => {
                "fails: no cycle completed within the step".to_owned()
            }
            Some(Miss::Backlog) => "fails: requests pile up".to_owned(),
        }
    }

    /// Finds the cause of this step's failure, by comparison with `all` steps. `clients` is their
    /// number, unless they compete for locks, so that more of them would not help.
    #[must_use]
    pub fn bottleneck(&self, all: &[Step], clients: Option<u64>) -> Bottleneck {
        let half_of_latency = self.latency_us.p99 / 2.0;
        let fastest = all.iter().filter_map(|it| it.cycle_us).reduce(f64::min);
        // A slow cell also keeps all clients busy, but then each cycle takes longer.
        let lacks_clients = match (self.cycle_us, fastest, clients) {
            (Some(cycle_us), Some(fastest), Some(clients)) => {
                let needed = f64::from(self.rate_per_s) * cycle_us / 1e6;
                cycle_us <= fastest * SLOWED
                    && needed >= clients as f64 / 2.0
                    && self.start_delay_p99_us >= half_of_latency
            }
            _ => false,
        };
        let lag = self.generator.lag_us.map_or(0.0, |lag| lag.p99);
        if self.generator.cores > BUSY_SHARE {
            Bottleneck::GeneratorCpu
        } else if matches!(self.miss, Some(Miss::Errors | Miss::Outage)) {
            Bottleneck::Service
        } else if lacks_clients {
            Bottleneck::GeneratorClients
        } else if self.machine_busy > BUSY_SHARE {
            Bottleneck::GeneratorMachine
        } else if lag > half_of_latency {
            Bottleneck::GeneratorLag
        } else {
            Bottleneck::Service
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::activity::Outage;
    use crate::run::report::tests::{late_schedule, report};

    fn p99(p99: f64) -> Latency {
        Latency {
            p99,
            ..Latency::default()
        }
    }

    #[test]
    fn a_rate_holds_only_if_every_condition_does() {
        let miss = |change: fn(&mut Report)| {
            let mut report = report();
            (report.open_loop, report.acquire_us) = (Some(late_schedule()), p99(1000.0));
            change(&mut report);
            Step::judge(&report, 500, false, 1000.0).miss
        };
        assert_eq!(miss(|_| ()), None);
        assert_eq!(miss(|it| it.acquire_us.p99 += 1.0), Some(Miss::Latency));
        let slow_write = miss(|it| it.written_us = Some(p99(1001.0)));
        assert_eq!(slow_write, Some(Miss::Latency));
        assert_eq!(miss(|it| it.violations = 1), Some(Miss::Violation));
        let failing = miss(|it| it.errors = [("lost".to_owned(), 1)].into());
        assert_eq!(failing, Some(Miss::Errors));
        let stalled = miss(|it| {
            let (at_s, for_s) = (0.0, 2.0);
            it.outages.push(Outage { at_s, for_s });
        });
        assert_eq!(stalled, Some(Miss::Outage));
        let behind = miss(|it| it.open_loop.as_mut().unwrap().skipped = 100);
        assert_eq!(behind, Some(Miss::Backlog));
        assert_eq!(miss(|it| it.cycles = 0), Some(Miss::Backlog));
    }

    #[test]
    fn requests_are_said_to_pile_up_only_if_some_were_due() {
        let verdict = |due, cycles: u64| {
            let mut report = report();
            let open = report.open_loop.insert(late_schedule());
            (open.due, open.skipped) = (due, due - cycles);
            (report.cycles, report.cycles_per_s) = (cycles, cycles as f64);
            Step::judge(&report, 1, false, f64::MAX).verdict()
        };
        assert_eq!(verdict(0, 0), "fails: no cycle completed within the step");
        assert_eq!(verdict(100, 10), "fails: requests pile up");
    }

    #[test]
    fn the_generator_is_told_from_the_service() {
        let light = Step {
            cycle_us: Some(2000.0),
            ..Step::default()
        };
        // All 64 clients are busy, because each cycle takes ten times as long as at a low rate.
        let overloaded = Step {
            rate_per_s: 4000,
            latency_us: p99(90_000.0),
            miss: Some(Miss::Latency),
            cycle_us: Some(20_000.0),
            start_delay_p99_us: 70_000.0,
            ..Step::default()
        };
        let cause = |clients, change: fn(&mut Step)| {
            let mut step = overloaded.clone();
            change(&mut step);
            step.bottleneck(&[light.clone(), step.clone()], clients)
        };
        assert_eq!(cause(Some(64), |_| ()), Bottleneck::Service);
        let fast = |step: &mut Step| step.cycle_us = Some(2100.0);
        assert_eq!(cause(Some(8), fast), Bottleneck::GeneratorClients);
        assert_eq!(cause(Some(64), fast), Bottleneck::Service, "a short stall");
        assert_eq!(cause(None, fast), Bottleneck::Service, "a contended lock");
        let busy = cause(Some(64), |it| it.generator.cores = 0.95);
        assert_eq!(busy, Bottleneck::GeneratorCpu);
        let crowded = cause(Some(64), |it| it.machine_busy = 0.95);
        assert_eq!(crowded, Bottleneck::GeneratorMachine);
        let late = cause(Some(64), |it| it.generator.lag_us = Some(p99(60_000.0)));
        assert_eq!(late, Bottleneck::GeneratorLag);
    }
}
