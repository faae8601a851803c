//! Formats the result of a run as human-readable text.

use std::fmt;

use super::{Memory, OpenLoop, Report};
use crate::run::latency::{Latency, milliseconds};
use crate::run::scene::special::Special;
use crate::run::spending::Cpu;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_head(f)?;
        writeln!(f)?;
        self.write_subject(f)?;
        for metric in self.special.iter().flat_map(Special::metrics) {
            writeln!(f, "  {:<11} {}", metric.name, metric.value)?;
        }
        if self.has_cycles() {
            self.write_cycles(f)?;
        }
        self.write_load(f)?;
        self.write_costs(f)?;
        self.write_events(f)?;
        if let Some(search) = &self.search {
            writeln!(f, "\nThat was the last step of this search:\n\n{search}")?;
        }
        self.write_verdict(f)
    }
}

impl Report {
    fn write_head(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tickets = if self.tickets { "on" } else { "off" };
        let transport = self.transport.as_ref().map(|name| format!(" ({name})"));
        let transport = transport.unwrap_or_default();
        let load = match &self.open_loop {
            Some(open) => format!(
                "open loop, {} requests/s ({})",
                open.rate_per_s, open.arrivals
            ),
            None => format!("{} loop", self.kind),
        };
        writeln!(
            f,
            "{} {}: {load}, {} over {}{transport}, tickets {tickets}, {:.1} s after \
             {:.1} s of warm-up, seed {}",
            self.driver,
            self.workload,
            several(self.clients, "client"),
            several(self.connections, "connection"),
            self.duration_s,
            self.warmup_s,
            self.seed
        )
    }

    fn write_subject(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cell) = &self.cell {
            writeln!(f, "  cell        {}", cell.id)?;
            for node in &cell.nodes {
                writeln!(f, "              {node}")?;
            }
        }
        if let Some(route) = &self.route {
            writeln!(f, "  data in     {route}")?;
        }
        if let Some(Special::FencedWrites(writes)) = &self.special
            && let Some(table) = &writes.table
        {
            writeln!(f, "  table       {table}")?;
        }
        Ok(())
    }

    fn write_cycles(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  cycles      {:>10.0} /s    {} in all, {} to {} per client (Jain's index {:.3})",
            self.cycles_per_s,
            self.cycles,
            self.cycles_per_client.min,
            self.cycles_per_client.max,
            self.fairness_jain
        )?;
        if let Some(share) = self.slowest_to_median_second {
            writeln!(
                f,
                "  steadiness  the slowest second has {share:.2} of the median's cycles"
            )?;
        }
        if self.handovers_per_s > 0.0 {
            writeln!(f, "  handovers   {:>10.0} /s", self.handovers_per_s)?;
        }
        writeln!(f, "  acquire     {}", self.acquire_us)?;
        if let Some(written) = self.written_us {
            writeln!(f, "  with write  {written}")?;
        }
        writeln!(f, "  release     {}", self.release_us)?;
        writeln!(
            f,
            "  longest gap {:.1} ms without any grant, {:.1} ms without one for the same client",
            self.longest_gap_ms, self.worst_client_gap_ms
        )
    }

    fn write_load(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(open) = &self.open_loop {
            let OpenLoop {
                due, late, skipped, ..
            } = open;
            writeln!(
                f,
                "  schedule    {due} requests were due, {late} began late, {skipped} never began; \
                 the latency of acquire counts from when they were due"
            )?;
        }
        if let Some(lack) = self.lack_of_clients() {
            writeln!(f, "  CLIENTS     {lack}")?;
        }
        if self.warns_of_saturation() {
            writeln!(
                f,
                "  SATURATED   the load generator itself ({:.2} cores{}): these are its results, \
                 not the service's",
                self.generator.cores,
                self.generator.lag_us.map_or(String::new(), |lag| format!(
                    ", its schedule lags by p99 {}",
                    milliseconds(lag.p99)
                ))
            )?;
        }
        Ok(())
    }
}

impl Report {
    fn write_costs(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unknown = || "unknown (not started here)".to_owned();
        if self.has_cycles() {
            let Cpu { servers, client } = self.cpu_us_per_cycle;
            let us = |cpu: Option<f64>| cpu.map_or_else(unknown, |cpu| format!("{cpu:.1} us"));
            let servers = match self.server_cpu_us_per_cycle {
                Some(parts) => format!(
                    "{}, gateway {:.1} us{}",
                    us(parts.nodes),
                    parts.gateway,
                    (parts.database).map_or(String::new(), |cpu| format!(", database {cpu:.1} us"))
                ),
                None => us(servers),
            };
            writeln!(f, "  CPU/cycle   nodes {servers}, client {client:.1} us")?;
            if let Some(bytes) = self.disk_bytes_per_cycle {
                writeln!(f, "  disk/cycle  {bytes:.0} bytes written")?;
            }
        }
        let Memory { servers, client } = self.memory_bytes;
        let servers = servers.map_or_else(unknown, mib);
        writeln!(f, "  memory      nodes {servers}, client {}", mib(client))?;
        if !self.servers_given {
            writeln!(
                f,
                "  disk sync   p50 {:.0} us, p99 {:.0} us (128 bytes, before the run; {})",
                self.disk_sync_us.p50, self.disk_sync_us.p99, self.disk_sync_us.filesystem
            )?;
        }
        let whose = match self.servers_given {
            true => "the generator's: ",
            false => "",
        };
        writeln!(
            f,
            "  machine     {whose}{} cores ({}), {:.2} of them busy with other work; Linux {}",
            self.machine.cores, self.machine.cpu, self.other_load_cores, self.machine.kernel
        )
    }

    fn write_events(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(kill) = self.leader_killed {
            writeln!(
                f,
                "  failover    node {}, the leader, killed at {:.1} s: {:.0} ms without a grant",
                kill.node, kill.at_s, kill.longest_gap_after_ms
            )?;
        }
        if let Some(surge) = self.surge {
            let normal = match surge.normal_after_s {
                Some(after) => format!("latencies recovered {after:.1} s after the surge"),
                None => "latencies had not recovered when the run ended".to_owned(),
            };
            writeln!(
                f,
                "  surge       {} times as many requests from {:.1} to {:.1} s: {:.0} cycles/s, \
                 {normal}",
                surge.times, surge.from_s, surge.until_s, surge.cycles_per_s
            )?;
        }
        for (what, count) in &self.errors {
            writeln!(f, "  error       {count} x {what}")?;
        }
        if self.unfinished_clients > 0 {
            writeln!(
                f,
                "  unfinished  {} clients were still waiting at the end",
                self.unfinished_clients
            )?;
        }
        Ok(())
    }

    fn write_verdict(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f)?;
        writeln!(
            f,
            "histories     {} operations on {} locks are {}linearizable",
            self.histories.operations,
            self.histories.locks,
            if self.histories.refused.is_empty() {
                ""
            } else {
                "not all "
            }
        )?;
        for story in &self.histories.refused {
            writeln!(f, "not linearizable: {story}")?;
        }
        if let Some(failure) = self.failure() {
            writeln!(f, "FAILED: {failure}")?;
        }
        if self.interrupted {
            writeln!(f, "INTERRUPTED after {:.1} s", self.duration_s)?;
        }
        for incident in self.incidents() {
            writeln!(f, "WARNING: {incident}")?;
        }
        if self.violations == 0 {
            return write!(f, "0 violations");
        }
        writeln!(
            f,
            "FAILED: {} violations, the first of them:",
            self.violations
        )?;
        self.violation_details
            .iter()
            .try_for_each(|violation| writeln!(f, "  {violation}"))
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "p50 {}, p99 {}, p99.9 {}, max {}",
            milliseconds(self.p50),
            milliseconds(self.p99),
            milliseconds(self.p999),
            milliseconds(self.max)
        )
    }
}

/// Formats a count with its noun: `1 client`, `16 clients`.
pub(crate) fn several(count: u64, of: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {of}{plural}")
}

/// Formats bytes as MiB.
pub(super) fn mib(bytes: u64) -> String {
    format!("{:.0} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{late_schedule, report};
    use super::super::{Generator, LeaderKill};
    use super::*;

    #[test]
    fn text_names_the_workload_and_its_metrics() {
        let text = report().to_string();
        for part in [
            "lockd uncontended: closed loop, 64 clients",
            "nodes 40.0 us",
            "0 violations",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn the_readme_quotes_the_text_apart_from_its_numbers() {
        let readme = include_str!("../../../../README.md");
        let excerpt = lockd_testbed::manual::block_with(readme, "console", "-p loadtest");
        let mut report = report();
        report.leader_killed = Some(LeaderKill {
            node: 1,
            at_s: 2.0,
            longest_gap_after_ms: 1.0,
        });
        let words = |text: &str| text.replace(|c: char| c.is_numeric() || c == '.', "");
        let printed = words(&report.to_string());
        for line in excerpt.lines().skip(1) {
            assert!(printed.contains(&words(line)), "{line:?}:\n{report}");
        }
    }

    #[test]
    fn too_few_clients_are_named_unless_more_would_not_help() {
        let mut report = Report {
            open_loop: Some(late_schedule()),
            busy_clients: 64.0,
            cycles_per_s: 320.0,
            ..report()
        };
        let advice = "a cycle took 200 ms, so this rate needs more than 100 clients";
        assert!(report.to_string().contains(advice), "{report}");
        report.workload = "contended".to_owned();
        assert_eq!(report.lack_of_clients(), None);
    }

    #[test]
    fn open_loop_text_reports_late_and_skipped_requests() {
        let lag = Latency {
            p99: 2001.0,
            ..Latency::default()
        };
        let open = Report {
            kind: "open".into(),
            open_loop: Some(late_schedule()),
            generator: Generator::new(0.5, Some(lag)),
            ..report()
        };
        let text = open.to_string();
        for part in [
            "open loop, 500 requests/s (poisson), 64 clients",
            "2500 requests were due, 7 began late, 1 never began",
            "SATURATED   the load generator itself (0.50 cores, its schedule lags by p99 2.00 ms)",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert!(!Generator::new(0.9, None).saturated && Generator::new(0.91, None).saturated);
        assert!(!report().to_string().contains("SATURATED"));
        let mut stalled = open;
        stalled.acquire_us.p99 = 3e6;
        assert!(!stalled.to_string().contains("SATURATED"));
    }
}
