//! Results that only some workloads have.

use serde::{Deserialize, Serialize};

use super::expiry::MassExpiry;
use super::fan_out::WatchFanOut;
use super::soak::SessionSoak;
use super::writes::{FencedWrites, Rate};
use crate::run::latency::{Latency, milliseconds};
use crate::run::spending::Cpu;

/// Workload-specific results.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Special {
    SessionSoak(SessionSoak),
    /// Results of the workload in which many sessions die while others wait for their locks.
    MassExpiry(MassExpiry),
    /// Results of the workload in which many clients watch one lock.
    WatchFanOut(WatchFanOut),
    /// Results of the workload in which clients write through a gateway.
    FencedWrites(FencedWrites),
}

/// A named metric, formatted for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedValue {
    pub name: &'static str,
    pub value: String,
}

impl Special {
    /// Returns the metrics, in a fixed order for each workload.
    #[must_use]
    pub fn metrics(&self) -> Vec<NamedValue> {
        let metric = |(name, value)| NamedValue { name, value };
        let metrics = match self {
            Special::SessionSoak(soak) => vec![
                ("renewals/s", format!("{:.0}", soak.renewals_per_s)),
                ("CPU/renewal", cpu(soak.cpu_us_per_renewal)),
                ("lost", soak.lost.to_string()),
            ],
            Special::MassExpiry(expiry) => vec![
                ("served", format!("{} of {}", expiry.served, expiry.died)),
                ("after", middle_and_last(expiry.served_after_us)),
                ("others before", tail(expiry.others_before_us)),
                ("others after", tail(expiry.others_after_us)),
            ],
            Special::WatchFanOut(fan_out) => vec![
                ("changes", fan_out.changes.to_string()),
                ("last notified", tail(fan_out.last_told_us)),
                ("gaps", fan_out.gaps.to_string()),
            ],
            Special::FencedWrites(writes) => vec![
                ("ticket, write", tail(writes.write_us)),
                ("lock kept", rate(Some(writes.lock_kept))),
                ("plain write", rate(writes.plain)),
            ],
        };
        metrics.into_iter().map(metric).collect()
    }

    /// Describes why the workload failed, if it did.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        match self {
            Special::SessionSoak(soak) if soak.lost > 0 => {
                Some(format!("{} sessions were lost", soak.lost))
            }
            Special::MassExpiry(expiry) if expiry.served < expiry.died => {
                let unserved = expiry.died - expiry.served;
                Some(format!(
                    "{unserved} locks of sessions that had died were not granted again"
                ))
            }
            Special::WatchFanOut(fan_out) if fan_out.gaps > 0 => Some(format!(
                "{} changes were missed by a watcher, or arrived out of order",
                fan_out.gaps
            )),
            Special::FencedWrites(writes) if writes.stale > 0 => Some(format!(
                "{} writes were accepted under a stale ticket",
                writes.stale
            )),
            _ => None,
        }
    }
}

fn cpu(cpu: Cpu) -> String {
    let servers = cpu.servers.map(|servers| format!("{servers:.1}"));
    let servers = servers.unwrap_or_else(|| "?".to_owned());
    format!("{servers} + {:.1} us", cpu.client)
}

fn tail(latency: Latency) -> String {
    let (p50, p99) = (milliseconds(latency.p50), milliseconds(latency.p99));
    format!("p50 {p50}, p99 {p99}, max {}", milliseconds(latency.max))
}

fn middle_and_last(latency: Latency) -> String {
    let seconds = |us: f64| format!("{:.2} s", us / 1e6);
    format!(
        "p50 {}, last {}",
        seconds(latency.p50),
        seconds(latency.max)
    )
}

fn rate(rate: Option<Rate>) -> String {
    match rate {
        Some(rate) => format!(
            "{:.0}/s, p50 {}, p99 {}",
            rate.writes_per_s,
            milliseconds(rate.write_us.p50),
            milliseconds(rate.write_us.p99)
        ),
        None => "-".to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds sample results of the `session-soak` workload, with one lost session.
    pub(crate) fn soak() -> Special {
        Special::SessionSoak(SessionSoak {
            renewals_per_s: 300.0,
            cpu_us_per_renewal: Cpu {
                servers: Some(12.0),
                client: 3.0,
            },
            lost: 1,
        })
    }

    #[test]
    fn the_json_names_the_workload_that_it_is_of() {
        let json = serde_json::to_value(soak()).unwrap();
        assert_eq!(json["session_soak"]["cpu_us_per_renewal"]["servers"], 12.0);
        let read: Special = serde_json::from_value(json).unwrap();
        assert_eq!(read.metrics(), soak().metrics());
        assert_eq!(read.failure().as_deref(), Some("1 sessions were lost"));
    }
}
