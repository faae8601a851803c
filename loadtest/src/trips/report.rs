//! The result of `loadtest trips`, as a table and as JSON.

use std::fmt;

use lockd_harness::names::Named as _;
use serde::Serialize;

use super::{Database, Lock, TripsArgs};
use crate::machine::{Machine, SyncLatency};
use crate::table::Table;

/// The version of the JSON document.
const SCHEMA: u32 = 1;

#[derive(Debug, Serialize)]
pub struct Trips {
    pub schema: u32,
    pub machine: Machine,
    pub disk_sync_us: SyncLatency,
    /// The round-trip times that were added to each leg while rates were measured.
    pub cell_delay_us: u128,
    pub gateway_delay_us: u128,
    pub database_delay_us: u128,
    pub rows: Vec<Row>,
}

/// One client's transaction, without and with the fence.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub database: Database,
    /// The value of `--gateway`, unless it is the default.
    pub gateway: Option<String>,
    /// `built-in`, or the name of a worker's driver.
    pub client: String,
    pub lock: Lock,
    /// The number of connections that write at once under the lock.
    pub connections: usize,
    /// Without lock, gateway and guard.
    pub direct: Figures,
    /// Through the gateway. With the lock `none`, these transactions are not fenced.
    pub fenced: Figures,
    /// Sequential round trips of a fenced transaction between client and gateway.
    pub trips_to_gateway: u64,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Figures {
    /// Sequential round trips to the database, until every connection has committed once.
    pub trips: u64,
    /// Syncs of the database's log; only for one connection to PostgreSQL or MariaDB.
    pub syncs: Option<u64>,
    /// Statements, including nested ones; only for one connection to MariaDB.
    pub statements: Option<u64>,
    /// Transactions per second in each round.
    pub per_s: Vec<f64>,
    /// CPU time per transaction in each round.
    pub cpu_us: Vec<Cpu>,
}

/// CPU time per transaction, in microseconds. The cell's is not included.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Cpu {
    pub database: f64,
    pub gateway: f64,
    /// The built-in client's time includes the forwarders that delay the links.
    pub client: f64,
}

impl Cpu {
    fn total(self) -> f64 {
        self.database + self.gateway + self.client
    }
}

impl Trips {
    pub(super) fn new(arguments: &TripsArgs, machine: Machine, disk_sync_us: SyncLatency) -> Trips {
        Trips {
            schema: SCHEMA,
            machine,
            disk_sync_us,
            cell_delay_us: arguments.cell_delay.as_micros(),
            gateway_delay_us: arguments.gateway_delay.as_micros(),
            database_delay_us: arguments.database_delay.as_micros(),
            rows: Vec::new(),
        }
    }
}

impl Row {
    pub(super) fn new(database: Database, client: &str, lock: Lock, connections: usize) -> Row {
        Row {
            database,
            gateway: None,
            client: client.to_owned(),
            lock,
            connections,
            direct: Figures::default(),
            fenced: Figures::default(),
            trips_to_gateway: 0,
        }
    }

    pub(super) fn title(&self) -> String {
        let lock = match self.lock {
            Lock::Kept => "kept lock",
            Lock::New => "new lock",
            Lock::Login => "login",
            Lock::Absent => "no ticket",
        };
        let title = format!("{}, {lock}", self.client);
        match self.connections {
            1 => title,
            connections => format!("{title}, {connections} connections"),
        }
    }

    fn cells(&self) -> [String; 8] {
        let both = |figure: fn(&Figures) -> Option<u64>| {
            let pair = figure(&self.fenced).zip(figure(&self.direct));
            pair.map(|(fenced, direct)| format!("{fenced} ({direct})"))
        };
        let rates = self.fenced.median_per_s().zip(self.direct.median_per_s());
        let cpu = self.fenced.median_cpu().zip(self.direct.median_cpu());
        let cells = [
            Some(self.trips_to_gateway.to_string()),
            both(|figures| Some(figures.trips)),
            both(|figures| figures.syncs),
            both(|figures| figures.statements),
            rates.map(|(fenced, direct)| format!("{fenced:.0} ({direct:.0})")),
            rates.map(|(fenced, direct)| format!("{:.2}", fenced / direct)),
            cpu.map(|(fenced, direct)| format!("{:.0} ({:.0})", fenced.total(), direct.total())),
            cpu.map(|(it, _)| format!("{:.0}+{:.0}+{:.0}", it.database, it.gateway, it.client)),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}

impl Figures {
    fn median_cpu(&self) -> Option<Cpu> {
        let mut rounds = self.cpu_us.clone();
        rounds.sort_by(|a, b| a.total().total_cmp(&b.total()));
        rounds.get(rounds.len() / 2).copied()
    }

    fn median_per_s(&self) -> Option<f64> {
        let mut rates = self.per_s.clone();
        rates.sort_by(f64::total_cmp);
        rates.get(rates.len() / 2).copied()
    }
}

impl fmt::Display for Trips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rows in self.rows.chunk_by(|a, b| a.database == b.database) {
            write!(f, "{}", table(rows))?;
            write_login_costs(f, rows)?;
            writeln!(f)?;
        }
        writeln!(f, "in brackets: direct, without lock and gateway")?;
        writeln!(
            f,
            "added to a round trip: {} us to the cell, {} us to the gateway, {} us to the database",
            self.cell_delay_us, self.gateway_delay_us, self.database_delay_us
        )?;
        write!(
            f,
            "machine: {} cores, {}; disk sync p50 {:.0} us",
            self.machine.cores, self.machine.cpu, self.disk_sync_us.p50
        )
    }
}

/// Builds the table of one database's rows, of which there is at least one.
fn table(rows: &[Row]) -> Table {
    let table = Table::default().left(&[&rows[0].database.name()]).right(&[
        "trips to\ngateway",
        "trips to\ndatabase",
        "syncs",
        "statements",
        "transactions\nper second",
        "against\ndirect",
        "CPU us per\ntransaction",
        "database+\ngateway+client",
    ]);
    let mut table = table.left(&[""]);
    for row in rows {
        let through = row.gateway.as_ref().map(|it| format!("through {it}"));
        table.row([row.title()].into_iter().chain(row.cells()).chain(through));
    }
    table
}

/// Compares the CPU time of each login's row with that of its baseline, which follows it.
fn write_login_costs(f: &mut fmt::Formatter<'_>, rows: &[Row]) -> fmt::Result {
    for (login, baseline) in rows.iter().zip(rows.iter().skip(1)) {
        let cpu = login.fenced.median_cpu().zip(baseline.fenced.median_cpu());
        if let (Lock::Login, Some((with, without))) = (login.lock, cpu) {
            let (title, ratio) = (login.title(), with.total() / without.total());
            writeln!(
                f,
                "  {title}: {ratio:.2} times the CPU time without a ticket"
            )?;
        }
    }
    Ok(())
}
