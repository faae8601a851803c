//! Renders a result as one self-contained HTML page, without scripts, other files or network
//! access. The page follows the reader's colour scheme.

use std::collections::BTreeSet;

use maud::{DOCTYPE, Html, html};

use super::chart::short;
use super::results::{self, Measured, Results};
use super::{plots, search};
use crate::run::latency::milliseconds;
use crate::run::report::Report;
use crate::run::scene::special::{NamedValue, Special};
use crate::run::search::result::Search;

/// The content security policy, which forbids the page to load anything, even if a name in a result
/// contains markup.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

const STYLE: &str = include_str!("page.css");

#[must_use]
pub fn html(results: &Results) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                meta http-equiv="Content-Security-Policy" content=(POLICY);
                title { "loadtest: " (subject(results)) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                main {
                    (head(results))
                    (verdict(results))
                    @for search in searches(results) { (search::section(search)) }
                    @for workload in workloads(results) { (section(results, &workload)) }
                    (environment(results))
                    (reading())
                }
            }
        }
    };
    page.into_string()
}

fn subject(results: &Results) -> String {
    let drivers: Vec<&str> = plots::drivers(results);
    let workloads = workloads(results).join(", ");
    match drivers.as_slice() {
        [one] => format!("{one}, {workloads}"),
        [first, others @ ..] => format!("{first} and {} others, {workloads}", others.len()),
        [] => workloads,
    }
}

/// Returns the workloads in the order in which they were measured.
fn workloads(results: &Results) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let each = results.measured.iter().map(|it| it.key.workload.clone());
    each.filter(|it| seen.insert(it.clone())).collect()
}

fn searches(results: &Results) -> impl Iterator<Item = &Search> {
    results.rounds().filter_map(|round| round.search.as_ref())
}

fn head(results: &Results) -> Html {
    let times: BTreeSet<&str> = results.rounds().map(|it| it.measured_at.as_str()).collect();
    let cycles: u64 = results.rounds().map(|round| round.cycles).sum();
    html! {
        header {
            p.eyebrow { "lockd loadtest" }
            h1 { (subject(results)) }
            p {
                (count(results.measured.len(), "result")) ", "
                (count(results.rounds().count(), "round")) ", "
                (short(cycles as f64)) " cycles"
                @if let Some(first) = times.first().filter(|first| !first.is_empty()) {
                    ", from " time datetime=(first) { (first) }
                }
            }
        }
    }
}

/// Renders the violations, outages and errors, and warnings about unreliable measurements.
fn verdict(results: &Results) -> Html {
    let violations = results.violations();
    let saturated = results
        .rounds()
        .filter(|round| round.warns_of_saturation())
        .count();
    let busiest = results.rounds().map(|round| round.other_load_cores);
    let busiest = busiest.fold(0.0, f64::max);
    let incidents = incidents(results);
    let hides_nodes = |round: &Report| round.servers_given && round.memory_bytes.servers.is_none();
    html! {
        @if !incidents.is_empty() {
            div.bad { @for incident in &incidents { p { (incident) } } }
        }
        @for search in searches(results) { (search::banner(search)) }
        @for round in results.rounds() {
            @if round.interrupted {
                p.warn { (format!("The run was interrupted after {:.1} s.", round.duration_s)) }
            }
        }
        @for measured in &results.measured {
            @for warning in &measured.warnings { p.warn { (measured.key) ": " (warning) "." } }
            @if let Some(lack) = measured.median_round().and_then(Report::lack_of_clients) {
                p.warn { (measured.key) ": " (lack) "." }
            }
        }
        @if violations == 0 {
            p class=(if incidents.is_empty() { "good" } else { "plain" }) {
                "0 violations: every answer of the lock service was checked."
            }
        } @else {
            div.bad {
                p { (violations) " violations. The service broke its promises:" }
                @for measured in &results.measured {
                    @for story in stories(measured) { pre { (measured.key) ": " (story) } }
                }
            }
        }
        @if saturated > 0 {
            p.warn {
                "In " (count(saturated, "round")) " the load generator itself was saturated: their \
                 results describe the load generator."
            }
        }
        @if busiest > 0.3 {
            p.warn {
                (format!("{busiest:.2}")) " cores were busy with other work: above 0.3, the \
                 results say little. Repeat the run on an idle machine."
                @if results.rounds().any(hides_nodes) {
                    " Servers on the generator's machine count as other work, unless --pids names \
                     them."
                }
            }
        }
        @for (key, why) in &results.missing { p.warn { (key) ": not measured: " (why) } }
    }
}

/// Describes the failures, outages and errors of all rounds.
fn incidents(results: &Results) -> Vec<String> {
    let mut incidents = Vec::new();
    for Measured { key, rounds, .. } in &results.measured {
        let of_round = |round: &Report| round.failure().into_iter().chain(round.incidents());
        for incident in rounds.iter().flat_map(of_round) {
            incidents.push(match results.measured.len() {
                1 => incident,
                _ => format!("{key}: {incident}"),
            });
        }
    }
    incidents
}

fn stories(measured: &Measured) -> Vec<String> {
    let of_round = |round: &Report| {
        let told = round.violation_details.iter().map(ToString::to_string);
        let refused = round.histories.refused.iter();
        let refused = refused.map(|story| format!("not linearizable: {story}"));
        told.chain(refused).collect::<Vec<_>>()
    };
    measured.rounds.iter().flat_map(of_round).collect()
}

fn section(results: &Results, workload: &str) -> Html {
    let measured = results.measured.iter();
    let measured: Vec<&Measured> = measured.filter(|it| it.key.workload == workload).collect();
    let plots = plots::of_workload(&measured, &plots::drivers(results));
    html! {
        section {
            h2 { (workload) @if searches(results).next().is_some() { ", in the last step" } }
            div.plots { @for plot in plots { (plot) } }
            div.wide {
                @if measured.iter().any(|it| !metrics(it).is_empty()) {
                    (table_of_metrics(&measured))
                } @else { (table(&measured)) }
            }
        }
    }
}

/// Returns the workload-specific metrics of the median round.
fn metrics(measured: &Measured) -> Vec<NamedValue> {
    measured
        .median_round()
        .map_or_else(Vec::new, Report::metrics)
}

fn table_of_metrics(measured: &[&Measured]) -> Html {
    let names = measured.iter().map(|it| metrics(it));
    let names = names.max_by_key(Vec::len).unwrap_or_default();
    html! {
        table {
            thead {
                tr {
                    th { "" } th { "clients" }
                    @for metric in &names { th { (metric.name) } }
                    th.text { "notes" }
                }
            }
            tbody {
                @for measured in measured {
                    tr {
                        th { (service(measured)) }
                        td { (measured.key.clients) }
                        @for metric in metrics(measured) { td { (metric.value) } }
                        td.text { @for note in notes(measured) { div { (note) } } }
                    }
                }
            }
        }
    }
}

fn table(measured: &[&Measured]) -> Html {
    let has_grants = measured.iter().any(|it| it.grant_is_in.is_some());
    let has_notes = measured.iter().any(|it| !notes(it).is_empty());
    html! {
        table {
            thead {
                tr {
                    th.text { @if has_grants { "where a grant is" } }
                    th { "clients" } th { "cycles/s" } th { "acquire p50" } th { "p99" }
                    th { "p99.9" } th { "CPU µs/cycle" } th { "memory" } th { "fairness" }
                    th { "longest wait" }
                    @if has_notes { th.text { "notes" } }
                }
            }
            @for as_many in measured.chunk_by(|a, b| a.key.clients == b.key.clients) {
                tbody { @for measured in as_many { (row(measured, has_notes)) } }
            }
        }
    }
}

fn row(measured: &Measured, has_notes: bool) -> Html {
    let latency = |of: fn(&Report) -> f64| {
        let spread = measured.spread(|round| Some(of(round)));
        with_range(spread, milliseconds)
    };
    let cpu = |of: fn(&Report) -> Option<f64>| {
        measured
            .spread(of)
            .map_or("?".to_owned(), |it| format!("{:.1}", it.median))
    };
    let bytes = measured.spread(|it| it.memory_bytes.servers.map(|bytes| bytes as f64));
    let jain = measured.spread(|it| Some(it.fairness_jain));
    let wait = measured.spread(|it| Some(it.worst_client_gap_ms * 1e3));
    html! {
        tr {
            th {
                (service(measured))
                @if let Some(rate) = measured.key.rate() { small { "open, " (short(rate)) "/s" } }
                @if let Some(place) = &measured.grant_is_in { small { (place) } }
            }
            td { (measured.key.clients) }
            td { (with_range(measured.spread(|it| Some(it.cycles_per_s)), short)) }
            td { (latency(|it| it.acquire_us.p50)) }
            td { (latency(|it| it.acquire_us.p99)) }
            td { (latency(|it| it.acquire_us.p999)) }
            td {
                (cpu(|it| it.cpu_us_per_cycle.servers))
                small { "client " (cpu(|it| Some(it.cpu_us_per_cycle.client))) }
            }
            td { (bytes.map_or("?".to_owned(), |it| memory(it.median))) }
            td {
                (jain.map_or(String::new(), |it| format!("{:.3}", it.median)))
                @if let Some(round) = measured.median_round().filter(|_| measured.key.clients > 1) {
                    small { (round.cycles_per_client.min) " – " (round.cycles_per_client.max) }
                }
            }
            td { (with_range(wait, milliseconds)) }
            @if has_notes { td.text { @for note in notes(measured) { div { (note) } } } }
        }
    }
}

fn service(measured: &Measured) -> Html {
    html! {
        (measured.key.driver)
        @if let Some(version) = &measured.peer_version { small { (version) } }
    }
}

/// Renders a median, and its range if the rounds differ.
fn with_range(spread: Option<results::Spread>, text: impl Fn(f64) -> String) -> Html {
    html! {
        @if let Some(spread) = spread {
            (text(spread.median))
            @if spread.min < spread.max { small { (text(spread.min)) " – " (text(spread.max)) } }
        }
    }
}

fn memory(bytes: f64) -> String {
    let mib = bytes / f64::from(1 << 20);
    match mib < 10_000.0 {
        true => format!("{mib:.0} MiB"),
        false => format!("{:.0} GiB", mib / 1024.0),
    }
}

/// Formats a count with its noun, in the plural if needed.
fn count(count: usize, what: &str) -> String {
    match count {
        1 => format!("1 {what}"),
        count => format!("{count} {what}s"),
    }
}

/// Returns remarks on a measurement, such as failures, errors and injected faults.
fn notes(measured: &Measured) -> Vec<String> {
    let mut notes: Vec<String> = measured.rounds.iter().filter_map(Report::failure).collect();
    let sum = |of: fn(&Report) -> u64| measured.rounds.iter().map(of).sum::<u64>();
    let open = |of: fn(&Report) -> Option<u64>| sum_of(measured, of);
    for (count, what) in [
        (sum(|it| it.violations), "violations"),
        (sum(Report::error_count), "errors"),
        (sum(|it| it.unfinished_clients as u64), "clients unfinished"),
        (
            open(|it| it.open_loop.as_ref().map(|it| it.late)),
            "requests late",
        ),
        (
            open(|it| it.open_loop.as_ref().map(|it| it.skipped)),
            "requests skipped",
        ),
    ] {
        if count > 0 {
            notes.push(format!("{count} {what}"));
        }
    }
    if measured.rounds.iter().any(Report::warns_of_saturation) {
        notes.push("generator saturated".to_owned());
    }
    let handovers = measured.spread(|it| Some(it.handovers_per_s));
    if let Some(handovers) = handovers.filter(|it| it.median > 0.0) {
        notes.push(format!("{} handovers/s", short(handovers.median)));
    }
    let faults = measured.rounds.iter().flat_map(|it| &it.faults);
    notes.extend(faults.map(|fault| format!("{:.1} s: {}", fault.at_s, fault.what)));
    notes
}

fn sum_of(measured: &Measured, of: fn(&Report) -> Option<u64>) -> u64 {
    measured.rounds.iter().filter_map(of).sum()
}

/// Renders the machine and the software versions of the measurement.
fn environment(results: &Results) -> Html {
    let Some(round) = results.rounds().next() else {
        return html! {};
    };
    let machine = &round.machine;
    let mut versions: BTreeSet<String> = BTreeSet::new();
    for round in results.rounds() {
        versions.insert(format!("loadtest {}", round.version));
        let servers = round.server_versions.iter();
        versions.extend(servers.map(|(name, version)| format!("{name}: {version}")));
    }
    let mut rows = Vec::new();
    if let Some(cell) = results.rounds().find_map(|round| round.cell.as_ref()) {
        let nodes = cell.nodes.iter().map(ToString::to_string);
        rows.push(("cell", [cell.id.clone()].into_iter().chain(nodes).collect()));
    }
    if let (Some(route), Some(Special::FencedWrites(writes))) = (&round.route, &round.special)
        && let Some(table) = &writes.table
    {
        rows.push(("data", vec![format!("{route}, table {table}")]));
    }
    let has_given = results.rounds().any(|round| round.servers_given);
    let host = vec![
        format!("{} processors: {}", machine.cores, machine.cpu),
        format!("{} of memory", memory(machine.memory_bytes as f64)),
        format!("{}, Linux {}", machine.os, machine.kernel),
    ];
    rows.push((
        if has_given {
            "generator's machine"
        } else {
            "machine"
        },
        host,
    ));
    if let Some(own) = results.rounds().find(|round| !round.servers_given) {
        let disk = &own.disk_sync_us;
        let sync = format!("p50 {:.0} µs, p99 {:.0} µs", disk.p50, disk.p99);
        rows.push(("file system", vec![disk.filesystem.clone()]));
        rows.push(("disk sync (128 bytes)", vec![sync]));
    }
    let (warmup, duration) = (round.warmup_s, round.duration_s);
    let phases = format!("{warmup:.1} s and {duration:.1} s a round");
    rows.push(("warm-up and measuring", vec![phases]));
    rows.push(("programs", versions.into_iter().collect()));
    html! {
        section {
            h2 { "Where" }
            dl {
                @for (name, lines) in rows {
                    dt { (name) }
                    dd { @for line in lines { div { (line) } } }
                }
            }
        }
    }
}

/// Renders the section that explains the metrics.
fn reading() -> Html {
    html! {
        section.reading {
            h2 { "How to read this" }
            p {
                b { "Closed loop: " }
                "each client asks again when it has given its lock back, so a slow service is \
                 asked less often. Throughput holds only for this number of clients. "
                b { "Open loop: " }
                "requests are due by a schedule, and their latency counts from when they were due, \
                 also if they had to wait for a client."
            }
            p {
                "Values are medians over the rounds, with the lowest and the highest. Fairness is \
                 Jain's index of the clients' cycles: 1 if all had as many; below it, the fewest \
                 and the most cycles of a client. The longest wait is the longest time that any \
                 one client went without a grant. No durable lock is granted faster than the disk \
                 syncs."
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::measured;
    use super::*;
    use crate::oracle::Violation;
    use crate::run::activity::Outage;
    use crate::run::interval::Interval;
    use crate::run::latency::{Latency, Quantile};
    use crate::run::measure::Fault;
    use crate::run::search::result::tests::search;

    fn page_of(measured: Vec<Measured>) -> String {
        html(&Results {
            measured,
            missing: Vec::new(),
        })
    }

    /// Builds a test measurement that lasted several seconds.
    fn run() -> Measured {
        let mut run = measured("lockd", &[100.0]);
        let round = &mut run.rounds[0];
        let second = |second: u32| Interval {
            at_s: f64::from(second),
            for_s: 1.0,
            cycles: 100,
            errors: 0,
            acquire_us: Latency {
                p50: 500.0,
                p99: 900.0,
                p999: 1000.0,
                ..Latency::default()
            },
            worst_client_gap_ms: 1.0,
        };
        round.intervals = (0..5).map(second).collect();
        round.acquire_spectrum = [(0.0, 100.0), (0.5, 500.0), (1.0, 1000.0)]
            .map(|(share, us)| Quantile { share, us })
            .to_vec();
        round.faults.push(Fault {
            at_s: 2.0,
            what: "node 1, the leader, was killed".to_owned(),
        });
        run
    }

    #[test]
    fn a_page_loads_nothing_and_runs_nothing() {
        let mut strange = run();
        strange.key.driver = "<script src='http://x'>".to_owned();
        let page = page_of(vec![strange]);
        assert!(page.starts_with("<!DOCTYPE html>"), "{page}");
        for loads in [
            "<script", "<link", "<img", "src=\"", "href=", "url(", "@import",
        ] {
            assert!(!page.contains(loads), "{loads}\n{page}");
        }
        assert!(page.contains(POLICY));
    }

    #[test]
    fn a_run_has_its_spectrum_its_timeline_and_its_faults() {
        let page = page_of(vec![run()]);
        for part in [
            "Latency spectrum",
            "Throughput over time",
            "Latency over time",
            "CPU time for each cycle",
            "node 1, the leader, was killed",
            "0 violations",
            "prefers-color-scheme: dark",
        ] {
            assert!(page.contains(part), "{part}\n{page}");
        }
    }

    #[test]
    fn warnings_come_before_the_metrics() {
        let mut violated = run();
        violated.rounds[0].violations = 2;
        violated.rounds[0].violation_details.push(Violation {
            what: "exclusion: broken".into(),
            history: vec!["an event".into()],
        });
        violated.rounds[0].generator.saturated = true;
        violated.rounds[0].other_load_cores = 0.5;
        let page = page_of(vec![violated]);
        let (head, rest) = page.split_once("<section>").unwrap();
        for part in [
            "2 violations",
            "exclusion: broken",
            "an event",
            "In 1 round the load generator itself was saturated",
            "0.50 cores were busy",
        ] {
            assert!(head.contains(part), "{part}\n{head}");
        }
        assert!(rest.contains("generator saturated"));
    }

    #[test]
    fn an_outage_or_an_error_replaces_the_green_banner() {
        assert!(page_of(vec![run()]).contains("class=\"good\""));
        let (mut stalled, mut failing) = (run(), run());
        let (at_s, for_s) = (1.0, 3.5);
        stalled.rounds[0].outages.push(Outage { at_s, for_s });
        failing.rounds[0].errors.insert("lost".to_owned(), 13);
        for (measured, banner) in [
            (stalled, "1 outage: no cycle completed for 3.5 of 5.0 s"),
            (failing, "13 errors, most often: lost"),
        ] {
            let page = page_of(vec![measured]);
            let banner = format!("<div class=\"bad\"><p>{banner}");
            assert!(page.contains(&banner), "{page}");
            assert!(!page.contains("class=\"good\""), "{page}");
        }
    }

    #[test]
    fn a_search_has_its_answer_on_top_and_its_chart() {
        let mut searched = run();
        searched.rounds[0].search = Some(search());
        let page = page_of(vec![searched]);
        let (head, rest) = page.split_once("<section>").unwrap();
        assert!(head.contains("680 requests/s hold"), "{head}");
        assert!(head.contains("The generator is the limit"), "{head}");
        assert!(rest.contains("p99: 90.0 ms at 1600 requests/s"), "{rest}");
    }

    #[test]
    fn several_numbers_of_clients_become_the_x_axis() {
        let with = |clients: u64, throughputs: &[f64]| {
            let mut it = measured("lockd", throughputs);
            it.key.clients = clients;
            it
        };
        let page = page_of(vec![with(1, &[50.0]), with(16, &[90.0, 80.0, 100.0])]);
        assert!(!page.contains("Throughput, cycles/s"));
        for part in [
            "Throughput against clients",
            "p99 of the latency against clients",
            "90 cycles/s (80 – 100)",
        ] {
            assert!(page.contains(part), "{part}\n{page}");
        }
    }
}
