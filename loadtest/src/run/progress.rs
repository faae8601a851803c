//! Progress of a running workload: a live view on a terminal, a line each second elsewhere.
//! Everything goes to standard error, so that standard output has the result alone.

use std::cell::Cell;
use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use lockd_client::{ClientConfig, NodeReader};

use super::interval::Interval;
use super::latency::milliseconds;
use super::measure::Measure;
use super::report::several;
use super::workload::{Phases, Shared};

/// The interval at which the live progress view on a terminal is redrawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// How often a line is written if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a cell is asked for its leader, and how long it may take to answer.
const LEADER_INTERVAL: Duration = Duration::from_secs(1);

/// Shows progress until the future is dropped or the run ends. `cell` is the `client.toml` of the
/// cell under load, if the service is lockd.
pub async fn show(shared: &Shared, title: &str, phases: Phases, cell: Option<&Path>) {
    if std::io::stderr().is_terminal() {
        let leader = Cell::new(None);
        // Box the future that polls for the leader, because it would dominate the size of the run's
        // future.
        tokio::select! {
            () = draw(shared, title, phases, &leader, cell.is_some()) => {}
            () = Box::pin(watch_leader(cell, &leader)) => {}
        }
    } else {
        write_lines(shared).await;
    }
}

async fn draw(
    shared: &Shared,
    title: &str,
    phases: Phases,
    leader: &Cell<Option<u64>>,
    has_leader: bool,
) {
    let total = phases.warmup + phases.duration;
    let bar = ProgressBar::new(u64::try_from(total.as_millis()).unwrap_or(u64::MAX));
    let style = ProgressStyle::with_template("{bar:40.cyan/dim} {msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let start = Instant::now();
    while start.elapsed() < total {
        tokio::time::sleep(DRAW_INTERVAL).await;
        let elapsed = start.elapsed().min(total);
        bar.set_position(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX));
        let leads = has_leader.then(|| match leader.get() {
            Some(node) => format!("node {node} leads"),
            None => "no leader is known".to_owned(),
        });
        let now = Instant::now();
        let mut measure = shared.measure.borrow_mut();
        measure.pass(now);
        let violations = shared.oracle.borrow().violations();
        let outage = shared.activity.borrow().current_outage(now);
        let view = view(&measure, violations, outage, leads.as_deref());
        bar.set_message(format!(
            "{:.1} of {:.1} s\n{title}{}\n{view}",
            elapsed.as_secs_f64(),
            total.as_secs_f64(),
            if elapsed < phases.warmup {
                ", warming up"
            } else {
                ""
            },
        ));
    }
    bar.finish_and_clear();
}

/// Formats the metrics of the last second and of the run so far.
fn view(
    measure: &Measure,
    violations: u64,
    outage: Option<Duration>,
    leads: Option<&str>,
) -> String {
    let now = measure.intervals().last().map_or("-".to_owned(), second);
    let failed: u64 = measure.troubles().values().sum();
    let mut lines = vec![
        format!("  last second  {now}"),
        format!("  so far       {}", overall(measure)),
        format!("  checks       {violations} violations, {failed} errors"),
    ];
    lines.extend(outage.map(|lasted| format!("  outage       {}", stalled(lasted))));
    lines.extend(leads.map(|leads| format!("  cell         {leads}")));
    let faults = measure.faults().iter();
    lines.extend(faults.map(|it| format!("  fault        {:.1} s: {}", it.at_s, it.what)));
    lines.join("\n")
}

fn second(interval: &Interval) -> String {
    let mut text = format!("{:.0} cycles/s", interval.cycles as f64 / interval.for_s);
    let acquire = interval.acquire_us;
    if acquire.max > 0.0 {
        let (p50, p99) = (milliseconds(acquire.p50), milliseconds(acquire.p99));
        text += &format!(", acquire p50 {p50}, p99 {p99}");
    }
    if interval.errors > 0 {
        text += &format!(", {}", several(interval.errors, "error"));
    }
    text
}

fn stalled(lasted: Duration) -> String {
    format!("stalled for {:.1} s", lasted.as_secs_f64())
}

fn overall(measure: &Measure) -> String {
    let counted = measure.duration().as_secs_f64().max(0.001);
    let acquire = measure.acquire();
    format!(
        "{:.0} cycles/s, acquire p50 {}, p99 {}",
        measure.cycles() as f64 / counted,
        milliseconds(acquire.p50),
        milliseconds(acquire.p99)
    )
}

/// Polls the cell for its leader. Never returns.
async fn watch_leader(cell: Option<&Path>, leader: &Cell<Option<u64>>) {
    let Some(cell) = cell else {
        return std::future::pending().await;
    };
    loop {
        if let Some(reader) = connect(cell).await {
            while let Ok(status) = reader.status().await {
                leader.set(status.leader.map(|node| node.0));
                tokio::time::sleep(LEADER_INTERVAL).await;
            }
        }
        leader.set(None);
        tokio::time::sleep(DRAW_INTERVAL).await;
    }
}

/// Connects to any node of the cell that answers.
async fn connect(cell: &Path) -> Option<NodeReader> {
    let config = ClientConfig::load(cell).ok()?;
    NodeReader::connect_any(&config, LEADER_INTERVAL).await.ok()
}

/// Writes a line at the end of each interval of the measurement.
async fn write_lines(shared: &Shared) {
    let start = Instant::now();
    let (mut faults_shown, mut intervals_shown) = (0, 0);
    let mut pause = LINE_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        let now = Instant::now();
        let seconds = (now - start).as_secs_f64();
        let mut measure = shared.measure.borrow_mut();
        let Some(until_next) = measure.pass(now) else {
            eprintln!("{seconds:5.1} s  warming up");
            continue;
        };
        pause = until_next;
        for fault in &measure.faults()[faults_shown..] {
            eprintln!(
                "{seconds:5.1} s  {} {:.1} s after counting began",
                fault.what, fault.at_s
            );
        }
        faults_shown = measure.faults().len();
        if let Some(last) = measure.intervals()[intervals_shown..].last() {
            let violations = shared.oracle.borrow().violations();
            let outage = shared.activity.borrow().current_outage(now);
            let outage = outage.map_or_else(String::new, |it| format!(", {}", stalled(it)));
            let last = second(last);
            eprintln!("{seconds:5.1} s  {last}{outage}, {violations} violations");
        }
        intervals_shown = measure.intervals().len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::ClientIndex;

    #[test]
    fn view_shows_metrics_leader_and_faults() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut measure = Measure::new(1, 1);
        measure.begin(at(0), Duration::from_secs(3));
        measure.granted(ClientIndex(0), at(0), at(2));
        measure.released(ClientIndex(0), at(2), at(3));
        measure.mark(at(500), "node 1, the leader, was killed".to_owned());
        measure.granted(ClientIndex(0), at(1000), at(1010));
        measure.released(ClientIndex(0), at(1010), at(1011));
        let view = view(&measure, 7, None, Some("node 2 leads"));
        let lines: Vec<&str> = view.lines().collect();
        assert!(
            lines[0].starts_with("  last second  1 cycles/s, acquire p50 2.00 ms"),
            "{view}"
        );
        assert!(lines[1].contains("p99 10.0 ms"), "{view}");
        assert_eq!(lines[2], "  checks       7 violations, 0 errors");
        assert_eq!(lines[3], "  cell         node 2 leads");
        assert_eq!(
            lines[4],
            "  fault        0.5 s: node 1, the leader, was killed"
        );
        assert_eq!(lines.len(), 5);
    }

    #[test]
    fn a_second_without_any_event_replaces_the_last_busy_one() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut measure = Measure::new(1, 1);
        measure.begin(at(0), Duration::from_secs(9));
        measure.granted(ClientIndex(0), at(0), at(2));
        measure.released(ClientIndex(0), at(2), at(3));
        assert_eq!(measure.pass(at(3200)), Some(Duration::from_millis(800)));
        let view = view(&measure, 0, Some(Duration::from_secs(3)), None);
        assert!(view.starts_with("  last second  0 cycles/s\n"), "{view}");
        assert!(view.ends_with("stalled for 3.0 s"), "{view}");
    }
}
