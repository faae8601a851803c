//! Formats a comparison as text: one table for each workload and number of clients.

use std::fmt;

use lockd_harness::names::Named as _;

use super::{Comparison, Row, writes};
use crate::peer::version;
use crate::run::latency::milliseconds;
use crate::run::report::{OpenLoop, Report, several};
use crate::run::scene::special::NamedValue;
use crate::table::Table;

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rows in self.rows.chunk_by(Row::is_comparable_with) {
            write_table(f, rows)?;
        }
        let measured = self.rows.iter().filter(|row| !row.rounds.is_empty());
        let versions = version::line(measured.map(|row| (row.peer.name(), &row.peer_version)));
        writeln!(f, "{versions}")?;
        let busiest = self.rows.iter().flat_map(|row| &row.rounds);
        let busiest = busiest
            .map(|round| round.other_load_cores)
            .fold(0.0, f64::max);
        writeln!(
            f,
            "machine: {} cores, at most {busiest:.2} of them busy with other work; its disk sync \
             p50 {:.0} us, p99 {:.0} us",
            self.machine.cores, self.disk_sync_us.p50, self.disk_sync_us.p99
        )?;
        if let Some(left) = &self.left_behind {
            writeln!(f, "{left}")?;
        }
        self.write_verdict(f)
    }
}

impl Comparison {
    fn write_verdict(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let violations: u64 = self.rows.iter().map(Row::violations).sum();
        if violations == 0 {
            return write!(f, "0 violations");
        }
        write!(f, "FAILED: {violations} violations, the first of each:")?;
        for row in &self.rows {
            let rounds = || row.rounds.iter();
            if let Some(story) = rounds().flat_map(|round| &round.violation_details).next() {
                write!(f, "\n{}: {story}", row.describe())?;
            }
            if let Some(story) = rounds().flat_map(|round| &round.histories.refused).next() {
                write!(f, "\n{}, not linearizable: {story}", row.describe())?;
            }
        }
        Ok(())
    }
}

/// Writes the rows of one workload and number of clients.
fn write_table(f: &mut fmt::Formatter<'_>, rows: &[Row]) -> fmt::Result {
    let Some(first) = rows.first() else {
        return Ok(());
    };
    let clients = describe_clients(first.clients, rows);
    if let Some(route) = &first.route {
        let scope = route.ticket_scope.name();
        writeln!(f, "writes to {}, {scope} scope, {clients}", route.upstream)?;
        return writeln!(f, "{}", writes::table(rows));
    }
    writeln!(f, "{}, {clients}", first.workload.name())?;
    let metrics = rows.iter().map(|row| row.median().map(Report::metrics));
    let metrics: Vec<Vec<NamedValue>> = metrics.map(Option::unwrap_or_default).collect();
    if metrics.iter().any(|metrics| !metrics.is_empty()) {
        return writeln!(f, "{}", metrics_table(rows, &metrics));
    }
    writeln!(f, "{}", cycles_table(rows, first.workload.is_contended()))
}

/// Returns a heading such as `16 clients in one session`. It also names each peer that cannot share
/// a session, and so has a connection for each client.
fn describe_clients(count: u64, rows: &[Row]) -> String {
    let clients = several(count, "client");
    if !rows.iter().any(Row::shares_session) {
        return clients;
    }
    let apart = rows
        .iter()
        .filter(|row| !row.rounds.is_empty() && !row.shares_session());
    let apart = Vec::from_iter(apart.map(|row| row.peer.name())).join(", ");
    match apart.is_empty() {
        true => format!("{clients} in one session"),
        false => format!("{clients} in one session ({apart}: a connection for each client)"),
    }
}

/// Builds the table of a workload that has its own metrics.
fn metrics_table(rows: &[Row], metrics: &[Vec<NamedValue>]) -> Table {
    let longest = metrics.iter().max_by_key(|metrics| metrics.len());
    let names = Vec::from_iter(longest.into_iter().flatten().map(|metric| metric.name));
    let mut table = Table::default().left(&[""]).left(&names);
    for (row, metrics) in rows.iter().zip(metrics) {
        if !metrics.is_empty() {
            let values = metrics.iter().map(|metric| metric.value.clone());
            table.row([row.peer.name()].into_iter().chain(values));
        }
        add_trouble(&mut table, row);
    }
    table
}

fn cycles_table(rows: &[Row], contended: bool) -> Table {
    let mut table = Table::default().left(&[""]).right(&[
        "cycles/s\nmedian",
        "all rounds\nmin - max",
        "acquire\np50",
        "acquire\np99",
        "CPU us/cycle\nservers",
        "CPU us/cycle\nclient",
        "violations",
    ]);
    if contended {
        table = table.right(&["client's cycles\nmin - max", "Jain", "longest\nwait"]);
    }
    let mut table = table.left(&["a grant is in"]);
    for row in rows {
        if let Some(round) = row.median() {
            table.row(cycles_cells(row, round));
        }
        add_trouble(&mut table, row);
    }
    table
}

fn cycles_cells(row: &Row, round: &Report) -> Vec<String> {
    let servers = round.cpu_us_per_cycle.servers;
    let mut cells = vec![
        row.peer.name(),
        format!("{:.0}", round.cycles_per_s),
        row.range(),
        milliseconds(round.acquire_us.p50),
        milliseconds(round.acquire_us.p99),
        servers.map_or_else(|| "unknown".to_owned(), |cpu| format!("{cpu:.1}")),
        format!("{:.1}", round.cpu_us_per_cycle.client),
        row.violations().to_string(),
    ];
    if row.workload.is_contended() {
        let cycles = round.cycles_per_client;
        cells.extend([
            format!("{} - {}", cycles.min, cycles.max),
            format!("{:.3}", round.fairness_jain),
            milliseconds(round.worst_client_gap_ms * 1e3),
        ]);
    }
    cells.push(row.grant_is_in.to_owned());
    cells
}

/// Warns if the load generator was saturated, or requests were late or skipped.
fn add_load_warnings(table: &mut Table, row: &Row) {
    let rounds = row.rounds.len();
    let saturated = row.rounds.iter().filter(|round| round.generator.saturated);
    let saturated = saturated.count();
    if saturated > 0 {
        let warning = format!(
            "the load generator was saturated in {saturated} of {rounds} rounds: the service may \
             do more"
        );
        table.note("", warning);
    }
    let schedules = || {
        row.rounds
            .iter()
            .filter_map(|round| round.open_loop.as_ref())
    };
    let sum = |count: fn(&OpenLoop) -> u64| schedules().map(count).sum::<u64>();
    let (due, late, skipped) = (sum(|it| it.due), sum(|it| it.late), sum(|it| it.skipped));
    if late + skipped > 0 {
        let warning = format!("{due} requests were due, {late} began late, {skipped} never began");
        table.note("", warning);
    }
}

/// Adds a row's errors and warnings to the table.
pub(super) fn add_trouble(table: &mut Table, row: &Row) {
    if let Some(reason) = &row.not_measured {
        table.note(&row.peer.name(), format!("not measured: {reason}"));
    }
    for warning in &row.warnings {
        table.note("", format!("WARNING: {warning}"));
    }
    add_load_warnings(table, row);
    for (number, round) in (1..).zip(&row.rounds) {
        let mut note = |text: String| table.note("", format!("round {number}: {text}"));
        for (what, count) in &round.errors {
            note(format!("{count} x {what}"));
        }
        if let Some(failure) = round.failure() {
            let verdict = if round.passed() { "" } else { "FAILED: " };
            note(format!("{verdict}{failure}"));
        }
        let waiting = round.unfinished_clients;
        if waiting > 0 {
            note(format!("{waiting} clients were still waiting at the end"));
        }
    }
}
