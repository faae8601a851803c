//! Summarises and formats the times of repeated trials.

use std::time::Duration;

pub(super) fn milliseconds<S: serde::Serializer>(
    times: &[Duration],
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(times.iter().map(|time| time.as_secs_f64() * 1e3))
}

/// Returns the (lower) median, the minimum and the maximum.
pub(super) fn median_min_max(times: &[Duration]) -> Option<[Duration; 3]> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let median = sorted.get(sorted.len().saturating_sub(1) / 2)?;
    Some([*median, *sorted.first()?, *sorted.last()?])
}

pub(super) fn in_words(time: Duration) -> String {
    match time.as_millis() {
        ms @ ..100 => format!("{ms} ms"),
        _ => format!("{:.2} s", time.as_secs_f64()),
    }
}
