//! The table that compares fenced with unfenced writes to one data store.

use std::fmt;

use lockd_harness::names::Named as _;

use super::{Row, write_trouble};
use crate::run::scene::special::Special;
use crate::run::workload::Workload;

/// Writes each measurement's throughput and CPU time, then compares the fenced measurements with
/// the unfenced ones.
pub(super) fn write_table(f: &mut fmt::Formatter<'_>, rows: &[Row]) -> fmt::Result {
    writeln!(
        f,
        "  {:<20} {:>9} {:>15}    CPU us per cycle",
        "", "cycles/s", "all rounds"
    )?;
    writeln!(
        f,
        "  {:<20} {:>9} {:>15} {:>8} {:>8} {:>8} {:>8}",
        "", "median", "min - max", "nodes", "gateway", "database", "client"
    )?;
    for row in rows {
        write_row(f, row)?;
        if is_fenced(row) {
            write_ratios(f, row, rows)?;
        }
        write_trouble(f, row)?;
    }
    writeln!(f)
}

fn is_fenced(row: &Row) -> bool {
    row.workload == Workload::FencedWrites
}

fn write_row(f: &mut fmt::Formatter<'_>, row: &Row) -> fmt::Result {
    let (Some(round), Some(route)) = (row.median(), &row.route) else {
        return Ok(());
    };
    let us = |cpu: Option<f64>| cpu.map_or_else(|| "-".to_owned(), |cpu| format!("{cpu:.0}"));
    let parts = round.server_cpu_us_per_cycle;
    let kind = if is_fenced(row) { "fenced" } else { "unfenced" };
    write!(
        f,
        "  {:<20} {:>9.0} {:>15} {:>8} {:>8} {:>8} {:>8.0}",
        format!("{}, {kind}", row.peer.name()),
        round.cycles_per_s,
        row.range(),
        us(parts.and_then(|parts| parts.nodes)),
        us(parts.map(|parts| parts.gateway)),
        us(parts.and_then(|parts| parts.database)),
        round.cpu_us_per_cycle.client
    )?;
    if route.pipelined {
        write!(f, "  pipelined")?;
    }
    if let Some(program) = &route.gateway {
        write!(f, "  through {program}")?;
    }
    writeln!(f)
}

/// Writes a fenced measurement's throughput as a multiple of each unfenced one's, and the baselines
/// for that comparison.
fn write_ratios(f: &mut fmt::Formatter<'_>, fenced: &Row, rows: &[Row]) -> fmt::Result {
    let Some(round) = fenced.median() else {
        return Ok(());
    };
    let ratio = |row: &Row| {
        let unfenced = row.median().filter(|it| it.cycles_per_s > 0.0)?;
        let ratio = round.cycles_per_s / unfenced.cycles_per_s;
        Some(format!("{ratio:.2} x {}", row.peer.name()))
    };
    let unfenced = rows.iter().filter(|row| !is_fenced(row));
    let ratios: Vec<String> = unfenced.filter_map(ratio).collect();
    if !ratios.is_empty() {
        writeln!(f, "    {:<18} {}", "against unfenced", ratios.join(", "))?;
    }
    for metric in round.special.iter().flat_map(Special::metrics) {
        writeln!(f, "    {:<18} {}", metric.name, metric.value)?;
    }
    Ok(())
}
