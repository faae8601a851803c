//! The part of the page about a search: its conclusion, latency against rate, and its steps.

use maud::{Html, html};

use super::chart::{Axis, Line, Mark, Plot, Point, short};
use crate::run::latency::{Latency, milliseconds};
use crate::run::search::result::Search;
use crate::run::search::step::{Bottleneck, Step};

/// Renders the conclusion, for the top of the page.
pub(super) fn banner(search: &Search) -> Html {
    let is_service = search.bottleneck == Some(Bottleneck::Service);
    html! {
        p class=(if search.rate_per_s.is_some() { "good" } else { "bad" }) { (search.answer()) }
        @if let Some(explanation) = search.explanation() {
            p class=(if is_service { "plain" } else { "warn" }) { (explanation) }
        }
    }
}

pub(super) fn section(search: &Search) -> Html {
    html! {
        section {
            h2 { "Steps of the search" }
            div.plots {
                (plot(search))
                div.wide {
                    table {
                        thead {
                            tr {
                                th { "requests/s" } th { "seconds" } th { "cycles/s" }
                                th { "p50" } th { "p99" } th {}
                            }
                        }
                        tbody { @for step in &search.steps { (row(step)) } }
                    }
                }
            }
        }
    }
}

fn row(step: &Step) -> Html {
    html! {
        tr {
            td { (step.rate_per_s) }
            td { (format!("{:.0}", step.duration_s)) }
            td { (short(step.cycles_per_s)) }
            td { (milliseconds(step.latency_us.p50)) }
            td { (milliseconds(step.latency_us.p99)) }
            td { (step.verdict()) }
        }
    }
}

fn plot(search: &Search) -> Html {
    let mut steps = Vec::from_iter(search.steps.iter().filter(|it| it.latency_us.p99 > 0.0));
    steps.sort_by_key(|step| step.rate_per_s);
    let points = |confirms: bool, of: fn(Latency) -> f64| {
        let steps = steps.iter().filter(|step| step.confirms == confirms);
        Vec::from_iter(steps.map(|step| point(step, of(step.latency_us))))
    };
    let ends = steps.first().into_iter().chain(steps.last());
    let limit = ends.map(|step| point(step, search.p99_limit_us)).collect();
    let lines = [
        ("p50", points(false, |it| it.p50)),
        ("p99", points(false, |it| it.p99)),
        ("limit of p99", limit),
        ("p99 of the long steps", points(true, |it| it.p99)),
    ];
    let lines = lines.into_iter().enumerate();
    let lines = Vec::from_iter(lines.map(|(style, (name, points))| Line {
        name: name.to_owned(),
        style,
        points,
    }));
    let all = || lines.iter().flat_map(|line| &line.points);
    let marks = search.rate_per_s.map(|rate| Mark {
        x: rate.into(),
        what: format!("the result: {rate} requests/s"),
    });
    let plot = Plot {
        title: "Latency against rate".to_owned(),
        x: Axis::logarithmic("requests/s", all().map(|point| point.x)),
        y: Axis::logarithmic("ms", all().map(|point| point.y)),
        marks: marks.into_iter().collect(),
        lines,
    };
    plot.markup()
}

fn point(step: &Step, us: f64) -> Point {
    Point {
        x: step.rate_per_s.into(),
        y: us / 1e3,
        range: None,
        title: format!("{} at {} requests/s", milliseconds(us), step.rate_per_s),
    }
}
