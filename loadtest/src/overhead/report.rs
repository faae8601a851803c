//! The results: for each load and each way to the server, the round of median throughput, compared
//! with direct access in the same rounds.

use std::fmt;

use lockd_harness::names::Named as _;
use serde::Serialize;

use super::Database;
use super::advance::Advances;
use super::tool::{Load, Sample};
use crate::machine::Machine;
use crate::run::latency::Latency;
use crate::run::report::several;
use crate::table::Table;

/// Version of the JSON: raised when a field changes its name or its meaning.
const SCHEMA: u32 = 2;

/// The name of the route that connects directly to the server, which is the baseline.
const DIRECT: &str = "direct";

#[derive(Clone, Debug, Serialize)]
pub struct Overhead {
    /// The version of the JSON report's schema.
    pub schema: u32,
    pub machine: Machine,
    /// The result for each workload and route, in the order measured.
    pub rows: Vec<Row>,
    /// Admission latencies of new holders, by database.
    pub advances: Vec<(Database, Advances)>,
    /// Databases that could not be measured, each with the reason.
    pub missing: Vec<(Database, String)>,
}

/// The results of one workload on one route to the server.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub database: Database,
    pub load: &'static str,
    /// Number of clients, each with its own connection.
    pub clients: u64,
    pub way: &'static str,
    /// The samples of all rounds, in order. The rounds alternated between the routes of one
    /// workload.
    pub rounds: Vec<Sample>,
}

impl Row {
    #[must_use]
    pub fn new(database: Database, load: &Load, clients: u64, way: &'static str) -> Row {
        Row {
            database,
            load: load.name,
            clients,
            way,
            rounds: Vec::new(),
        }
    }

    /// Returns the round with the (lower) median throughput.
    fn median(&self) -> Option<&Sample> {
        let mut rounds: Vec<&Sample> = self.rounds.iter().collect();
        rounds.sort_by(|a, b| a.per_s.total_cmp(&b.per_s));
        rounds.get(rounds.len().saturating_sub(1) / 2).copied()
    }

    /// Returns the median ratio of this route's throughput to the direct route's in the same round.
    fn share_of(&self, direct: &Row) -> Option<f64> {
        let pairs = self.rounds.iter().zip(&direct.rounds);
        let mut shares: Vec<f64> = pairs.map(|(own, of)| own.per_s / of.per_s).collect();
        shares.sort_by(f64::total_cmp);
        shares.get(shares.len().saturating_sub(1) / 2).copied()
    }
}

impl Overhead {
    #[must_use]
    pub fn new(machine: Machine) -> Overhead {
        Overhead {
            schema: SCHEMA,
            machine,
            rows: Vec::new(),
            advances: Vec::new(),
            missing: Vec::new(),
        }
    }
}

impl fmt::Display for Overhead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let same =
            |a: &Row, b: &Row| (a.database, a.load, a.clients) == (b.database, b.load, b.clients);
        for rows in self.rows.chunk_by(same) {
            write_load(f, rows)?;
        }
        for (database, advances) in &self.advances {
            write_advances(f, *database, advances)?;
        }
        for (database, reason) in &self.missing {
            writeln!(f, "{}: not measured: {reason}", database.name())?;
        }
        write!(
            f,
            "machine: {} cores, {}",
            self.machine.cores, self.machine.cpu
        )
    }
}

fn write_load(f: &mut fmt::Formatter<'_>, rows: &[Row]) -> fmt::Result {
    let Some(first) = rows.first() else {
        return Ok(());
    };
    let (database, load) = (first.database.name(), first.load);
    let clients = several(first.clients, "client");
    writeln!(f, "{database}, {load}, {clients}")?;
    let mut table = Table::default().left(&[""]).right(&[
        "per second\nmedian",
        &format!("of\n{DIRECT}"),
        "p50 us",
        "p99 us",
        "CPU us/operation\nserver",
        "CPU us/operation\nrelay",
    ]);
    for row in rows {
        let Some(round) = row.median() else {
            continue;
        };
        let share = row.share_of(first).unwrap_or(f64::NAN);
        table.row([
            row.way.to_owned(),
            format!("{:.0}", round.per_s),
            format!("{share:.2}"),
            format!("{:.0}", round.p50_us),
            format!("{:.0}", round.p99_us),
            format!("{:.1}", round.server_cpu_us),
            format!("{:.1}", round.relay_cpu_us),
        ]);
    }
    writeln!(f, "{table}")
}

fn write_advances(
    f: &mut fmt::Formatter<'_>,
    database: Database,
    advances: &Advances,
) -> fmt::Result {
    writeln!(
        f,
        "{}, from a newer ticket to its answer (the time to admit a new holder)",
        database.name()
    )?;
    let mut table = Table::default()
        .left(&[""])
        .right(&["p50 us", "p99 us", "max us"]);
    let busy = format!("{} busy sessions before it", advances.busy_sessions);
    let rows = [
        ("nobody else writes", advances.idle_us),
        (busy.as_str(), advances.busy_us),
        ("to compare: one fenced transaction", advances.write_us),
    ];
    for (name, took) in rows {
        let Latency { p50, p99, max, .. } = took;
        let [p50, p99, max] = [p50, p99, max].map(|us| format!("{us:.0}"));
        table.row([name.to_owned(), p50, p99, max]);
    }
    writeln!(f, "{table}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::tests::without_padding;

    fn row(way: &'static str, throughputs: &[f64]) -> Row {
        let load = Load {
            name: "get",
            script: "get",
            manner: "1",
        };
        let mut row = Row::new(Database::Redis, &load, 16, way);
        row.rounds = throughputs
            .iter()
            .map(|&per_s| Sample {
                per_s,
                p50_us: 1e6 / per_s,
                p99_us: 2e6 / per_s,
                server_cpu_us: 3.0,
                relay_cpu_us: 4.0,
            })
            .collect();
        row
    }

    #[test]
    fn throughput_ratio_is_computed_round_by_round() {
        // In this test data, both routes are three times slower in the second round, as on a busy
        // machine.
        let direct = row(DIRECT, &[900.0, 300.0, 900.0]);
        let gateway = row("gateway", &[810.0, 270.0, 450.0]);
        assert_eq!(gateway.share_of(&direct), Some(0.9));
        assert_eq!(gateway.median().map(|round| round.per_s), Some(450.0));
    }

    #[test]
    fn table_lists_routes_and_unmeasured_databases() {
        let mut overhead = Overhead::new(Machine::default());
        overhead.rows = vec![row(DIRECT, &[1000.0]), row("gateway", &[900.0])];
        let reason = "cannot run sysbench".to_owned();
        overhead.missing = vec![(Database::Mariadb, reason)];
        let text = without_padding(&overhead);
        assert!(text.contains("redis, get, 16 clients\n"), "{text}");
        assert!(text.contains("gateway 900 0.90"), "{text}");
        assert!(
            text.contains("mariadb: not measured: cannot run sysbench"),
            "{text}"
        );
    }
}
