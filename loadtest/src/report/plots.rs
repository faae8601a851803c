//! Chooses and builds the plots for a workload.

use maud::Html;

use super::chart::{Axis, Bar, Bars, Line, Mark, Plot, Point, short};
use super::results::{Measured, Results, Spread};
use crate::run::interval::Interval;
use crate::run::latency::milliseconds;
use crate::run::report::{Report, several};

/// Minimum length of a run that gets a timeline, in seconds.
const SECONDS_MIN: usize = 3;

/// Returns the lock services in the order measured. A service's index selects its colour.
#[must_use]
pub fn drivers(results: &Results) -> Vec<&str> {
    let mut drivers: Vec<&str> = Vec::new();
    for measured in &results.measured {
        if !drivers.contains(&measured.key.driver.as_str()) {
            drivers.push(&measured.key.driver);
        }
    }
    drivers
}

/// Builds the plots for the measurements of one workload.
#[must_use]
pub fn of_workload(measured: &[&Measured], drivers: &[&str]) -> Vec<Html> {
    let style = |measured: &Measured| {
        let mut places = drivers.iter();
        let place = places.position(|driver| *driver == measured.key.driver);
        place.unwrap_or_default()
    };
    let most = measured.iter().map(|it| it.key.clients).max().unwrap_or(0);
    let fullest: Vec<(usize, &Measured)> = measured
        .iter()
        .filter(|it| it.key.clients == most)
        .map(|it| (style(it), *it))
        .collect();
    let mut clients: Vec<u64> = measured.iter().map(|it| it.key.clients).collect();
    clients.sort_unstable();
    clients.dedup();
    let has_cycles = measured.iter().flat_map(|it| &it.rounds);
    if !has_cycles.into_iter().any(|round| round.cycles > 0) {
        return Vec::new();
    }
    let mut plots = Vec::new();
    if clients.len() > 1 {
        let styled: Vec<(usize, &Measured)> = measured.iter().map(|it| (style(it), *it)).collect();
        plots.extend(against_clients(&styled, &clients));
    }
    plots.push(spectrum(&fullest, most));
    plots.extend(timelines(&fullest));
    if clients.len() == 1 && fullest.len() > 1 {
        plots.push(throughput(&fullest));
    }
    plots.push(cpu(&fullest, most));
    plots
}

/// Returns the label of a line or a bar.
fn name(measured: &Measured) -> String {
    match measured.key.rate() {
        Some(rate) => format!("{}, {}/s", measured.key.driver, short(rate)),
        None => measured.key.driver.clone(),
    }
}

fn throughput(measured: &[(usize, &Measured)]) -> Html {
    let bar = |(style, measured): &(usize, &Measured)| {
        let cycles = measured.spread(|it| Some(it.cycles_per_s));
        let cycles = cycles.unwrap_or(Spread {
            median: 0.0,
            min: 0.0,
            max: 0.0,
        });
        let title = range(cycles, "cycles/s", short);
        Bar {
            name: name(measured),
            label: short(cycles.median),
            parts: vec![(cycles.median, *style, title)],
        }
    };
    let bars = Bars {
        title: "Throughput, cycles/s".to_owned(),
        legend: Vec::new(),
        bars: measured.iter().map(bar).collect(),
    };
    bars.markup()
}

/// Formats a median with its range.
fn range(spread: Spread, unit: &str, text: impl Fn(f64) -> String) -> String {
    let median = text(spread.median);
    let (min, max) = (text(spread.min), text(spread.max));
    match spread.min < spread.max {
        true => format!("{median} {unit} ({min} – {max})"),
        false => format!("{median} {unit}"),
    }
}

fn against_clients(measured: &[(usize, &Measured)], clients: &[u64]) -> Vec<Html> {
    let x = || {
        let ticks = clients.iter().map(|it| (*it as f64, it.to_string()));
        Axis::with_ticks("clients", ticks.collect())
    };
    // A round without grants has no latency, and zero does not fit a logarithmic axis.
    let known = |it: &Report, value: f64| (it.cycles > 0).then_some(value);
    let latency = |it: &Report, us: f64| known(it, us / 1e3);
    let throughput = lines(measured, "cycles/s", |it| known(it, it.cycles_per_s));
    let p50 = lines(measured, "ms", |it| latency(it, it.acquire_us.p50));
    let p99 = lines(measured, "ms", |it| latency(it, it.acquire_us.p99));
    let plot = |title: &str, y: Axis, lines| {
        let plot = Plot {
            title: title.to_owned(),
            x: x(),
            y,
            lines,
            marks: Vec::new(),
        };
        plot.markup()
    };
    let logarithmic = |label, lines: &[Line]| Axis::logarithmic(label, values(lines));
    vec![
        plot(
            "Throughput against clients",
            logarithmic("cycles/s", &throughput),
            throughput,
        ),
        plot(
            "Median latency against clients",
            logarithmic("ms from asking to the grant", &p50),
            p50,
        ),
        plot(
            "p99 of the latency against clients",
            logarithmic("ms from asking to the grant", &p99),
            p99,
        ),
    ]
}

fn values(lines: &[Line]) -> impl Iterator<Item = f64> {
    let points = lines.iter().flat_map(|line| &line.points);
    points.flat_map(|point| {
        let (low, high) = point.range.unwrap_or((point.y, point.y));
        [low, high]
    })
}

/// Builds one line per lock service, with the number of clients on the x axis.
fn lines(
    measured: &[(usize, &Measured)],
    unit: &str,
    of: impl Fn(&Report) -> Option<f64>,
) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for (style, measured) in measured {
        let Some(spread) = measured.spread(&of) else {
            continue;
        };
        let clients = measured.key.clients;
        let point = Point {
            x: clients as f64,
            y: spread.median,
            range: (spread.min < spread.max).then_some((spread.min, spread.max)),
            title: format!(
                "{} with {}",
                range(spread, unit, short),
                several(clients, "client")
            ),
        };
        let name = name(measured);
        match lines.iter_mut().find(|line| line.name == name) {
            Some(line) => line.points.push(point),
            None => lines.push(Line {
                name,
                style: *style,
                points: vec![point],
            }),
        }
    }
    for line in &mut lines {
        line.points.sort_by(|a, b| a.x.total_cmp(&b.x));
    }
    lines
}

/// Plots latency by percentile.
fn spectrum(measured: &[(usize, &Measured)], clients: u64) -> Html {
    let line = |(style, measured): &(usize, &Measured)| {
        let round = measured.median_round()?;
        Some(Line {
            name: name(measured),
            style: *style,
            points: spectrum_points(round),
        })
    };
    let lines: Vec<Line> = measured.iter().filter_map(line).collect();
    let furthest = lines.iter().flat_map(|line| &line.points);
    let furthest = furthest.map(|point| point.x).fold(10.0, f64::max);
    let plot = Plot {
        title: format!("Latency spectrum, {}", several(clients, "client")),
        x: Axis::with_ticks("of the requests took no longer", percentiles(furthest)),
        y: Axis::logarithmic("ms from asking to the grant", values(&lines)),
        lines,
        marks: Vec::new(),
    };
    plot.markup()
}

fn spectrum_points(round: &Report) -> Vec<Point> {
    let requests = round.cycles.max(1) as f64;
    let points = round.acquire_spectrum.iter();
    let points = points.map(|point| Point {
        // The plot's last point is the slowest request, so its tail probability is 1 in `requests`.
        x: (1.0 / (1.0 - point.share)).min(requests).max(1.0),
        y: point.us / 1e3,
        range: None,
        title: format!(
            "{} % took no longer than {}",
            percent(point.share),
            milliseconds(point.us)
        ),
    });
    points.collect()
}

/// Formats a fraction as a percentage, with more digits the closer it is to 100 %.
fn percent(share: f64) -> String {
    let digits = match 1.0 - share {
        left if left >= 0.01 || left <= 0.0 => 0,
        // Tolerate floating-point error around powers of ten.
        left => (-left.log10() - 1e-6).floor() as usize - 1,
    };
    format!("{:.digits$}", share * 100.0)
}

/// Returns ticks at 0 %, 90 %, 99 % and so on, until they cover `furthest`.
fn percentiles(furthest: f64) -> Vec<(f64, String)> {
    let mut ticks = vec![(1.0, "0 %".to_owned())];
    let mut nines = 1;
    while ticks.last().is_some_and(|(at, _)| *at < furthest) && nines < 12 {
        let at = 10_f64.powi(nines);
        ticks.push((at, format!("{} %", percent(1.0 - 1.0 / at))));
        nines += 1;
    }
    ticks
}

fn cpu(measured: &[(usize, &Measured)], clients: u64) -> Html {
    let has_cycles = |(_, measured): &&(usize, &Measured)| {
        let round = measured.median_round();
        round.is_some_and(|round| round.cycles > 0)
    };
    let bar = |(_, measured): &(usize, &Measured)| {
        let servers = measured.spread(|it| it.cpu_us_per_cycle.servers);
        let client = measured.spread(|it| Some(it.cpu_us_per_cycle.client));
        let mut parts = Vec::new();
        for (style, (spread, who)) in [(servers, "servers"), (client, "clients")]
            .iter()
            .enumerate()
        {
            if let Some(spread) = spread {
                let title = format!("{who}: {}", range(*spread, "µs", short));
                parts.push((spread.median, style, title));
            }
        }
        let sum: f64 = parts.iter().map(|(length, ..)| length).sum();
        let known = if servers.is_some() { "" } else { " + ?" };
        Bar {
            name: name(measured),
            label: format!("{}{known}", short(sum)),
            parts,
        }
    };
    let bars = Bars {
        title: format!(
            "CPU time for each cycle, µs, {}",
            several(clients, "client")
        ),
        legend: vec![(0, "servers"), (1, "clients")],
        bars: measured.iter().filter(has_cycles).map(bar).collect(),
    };
    bars.markup()
}

/// Plots the median rounds over time, if they lasted long enough.
fn timelines(measured: &[(usize, &Measured)]) -> Vec<Html> {
    let rounds: Vec<(usize, String, &Report)> = measured
        .iter()
        .filter_map(|(style, it)| Some((*style, name(it), it.median_round()?)))
        .filter(|(_, _, round)| round.intervals.len() >= SECONDS_MIN)
        .collect();
    let Some(longest) = rounds.iter().map(|(.., it)| it.duration_s).reduce(f64::max) else {
        return Vec::new();
    };
    let throughput: Vec<Line> = rounds
        .iter()
        .map(|(style, name, round)| {
            let value = |it: &Interval| it.cycles as f64 / it.for_s;
            course(*style, name.clone(), round, value, "cycles/s")
        })
        .collect();
    let mut latency: Vec<Line> = match rounds.as_slice() {
        [(_, _, round)] => percentile_courses(round),
        several => several
            .iter()
            .map(|(style, name, round)| {
                let value = |it: &Interval| it.acquire_us.p99 / 1e3;
                course(*style, name.clone(), round, value, "ms")
            })
            .collect(),
    };
    // A second without grants has no latency, and would be drawn as the fastest.
    for line in &mut latency {
        line.points.retain(|point| point.y > 0.0);
    }
    let alone = rounds.len() == 1;
    let of = if alone { "" } else { " (p99)" };
    let mut marks = Vec::new();
    for (_, _, round) in &rounds {
        marks.extend(round.faults.iter().map(|fault| Mark {
            x: fault.at_s,
            what: format!("{:.1} s: {}", fault.at_s, fault.what),
        }));
        marks.extend(round.outages.iter().map(|outage| Mark {
            x: outage.at_s,
            what: format!("{:.1} s: an outage of {:.1} s", outage.at_s, outage.for_s),
        }));
    }
    let plot = |title: String, y: Axis, lines| {
        let plot = Plot {
            title,
            x: Axis::until("seconds", longest),
            y,
            lines,
            marks: marks.clone(),
        };
        plot.markup()
    };
    let cycles = Axis::linear("cycles/s", values(&throughput));
    let took = Axis::logarithmic("ms from asking to the grant", values(&latency));
    vec![
        plot("Throughput over time".to_owned(), cycles, throughput),
        plot(format!("Latency over time{of}"), took, latency),
    ]
}

/// Extracts a metric from a one-second interval.
type Value = fn(&Interval) -> f64;

fn percentile_courses(round: &Report) -> Vec<Line> {
    let of: [(&str, Value); 3] = [
        ("p50", |it| it.acquire_us.p50 / 1e3),
        ("p99", |it| it.acquire_us.p99 / 1e3),
        ("p99.9", |it| it.acquire_us.p999 / 1e3),
    ];
    let lines = of.iter().enumerate();
    lines
        .map(|(style, (name, value))| course(style, (*name).to_owned(), round, value, "ms"))
        .collect()
}

/// Builds a line with one point in the middle of each second.
fn course(
    style: usize,
    name: String,
    round: &Report,
    value: impl Fn(&Interval) -> f64,
    unit: &str,
) -> Line {
    let points = round.intervals.iter().map(|second| Point {
        x: second.at_s + second.for_s / 2.0,
        y: value(second),
        range: None,
        title: format!(
            "{} {unit} from {:.0} s on",
            short(value(second)),
            second.at_s
        ),
    });
    Line {
        name,
        style,
        points: points.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_percentiles_have_more_digits() {
        assert_eq!(percent(0.5), "50");
        assert_eq!(percent(0.99), "99");
        assert_eq!(percent(0.999), "99.9");
        assert_eq!(percent(0.9999), "99.99");
        assert_eq!(percent(0.99999), "99.999");
        assert_eq!(percent(1.0), "100");
        let labels: Vec<String> = percentiles(2000.0).into_iter().map(|(_, it)| it).collect();
        assert_eq!(labels, ["0 %", "90 %", "99 %", "99.9 %", "99.99 %"]);
    }
}
