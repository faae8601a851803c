//! The table that compares fenced with unfenced writes to one data store.

use lockd_harness::names::Named as _;

use super::Row;
use super::text::add_trouble;
use crate::run::scene::special::Special;
use crate::run::workload::Workload;
use crate::table::Table;

/// Lists each measurement's throughput and CPU time, and compares the fenced measurements with the
/// unfenced ones.
pub(super) fn table(rows: &[Row]) -> Table {
    let table = Table::default().left(&[""]).right(&[
        "cycles/s\nmedian",
        "all rounds\nmin - max",
        "CPU us/cycle\nnodes",
        "CPU us/cycle\ngateway",
        "CPU us/cycle\ndatabase",
        "CPU us/cycle\nclient",
    ]);
    let mut table = table.left(&[""]);
    for row in rows {
        add_row(&mut table, row);
        if is_fenced(row) {
            add_ratios(&mut table, row, rows);
        }
        add_trouble(&mut table, row);
    }
    table
}

fn is_fenced(row: &Row) -> bool {
    row.workload == Workload::FencedWrites
}

fn add_row(table: &mut Table, row: &Row) {
    let (Some(round), Some(route)) = (row.median(), &row.route) else {
        return;
    };
    let us = |cpu: Option<f64>| cpu.map_or_else(|| "-".to_owned(), |cpu| format!("{cpu:.0}"));
    let parts = round.server_cpu_us_per_cycle;
    let kind = if is_fenced(row) { "fenced" } else { "unfenced" };
    let pipelined = route.pipelined.then(|| "pipelined".to_owned());
    let through = route.gateway.as_ref().map(|it| format!("through {it}"));
    table.row([
        format!("{}, {kind}", row.peer.name()),
        format!("{:.0}", round.cycles_per_s),
        row.range(),
        us(parts.and_then(|parts| parts.nodes)),
        us(parts.map(|parts| parts.gateway)),
        us(parts.and_then(|parts| parts.database)),
        us(Some(round.cpu_us_per_cycle.client)),
        Vec::from_iter(pipelined.into_iter().chain(through)).join(", "),
    ]);
}

/// Adds a fenced measurement's throughput as a multiple of each unfenced one's, and the baselines
/// for that comparison.
fn add_ratios(table: &mut Table, fenced: &Row, rows: &[Row]) {
    let Some(round) = fenced.median() else {
        return;
    };
    let ratio = |row: &Row| {
        let unfenced = row.median().filter(|it| it.cycles_per_s > 0.0)?;
        let ratio = round.cycles_per_s / unfenced.cycles_per_s;
        Some(format!("{ratio:.2} x {}", row.peer.name()))
    };
    let unfenced = rows.iter().filter(|row| !is_fenced(row));
    let ratios: Vec<String> = unfenced.filter_map(ratio).collect();
    if !ratios.is_empty() {
        table.note("  against unfenced", ratios.join(", "));
    }
    for metric in round.special.iter().flat_map(Special::metrics) {
        table.note(&format!("  {}", metric.name), metric.value);
    }
}
