//! Text tables of one result or of two side by side, and the thresholds that were exceeded.

use std::fmt;

use super::results::{Key, Measured, Results, Spread};
use super::threshold::{Metric, Threshold, change};
use crate::table::Table;

/// An exceeded threshold: a metric that regressed by too much.
#[derive(Clone, Debug, PartialEq)]
pub struct Passed {
    pub key: Key,
    pub metric: Metric,
    pub from: f64,
    pub to: f64,
    /// The allowed change, as a fraction.
    pub allowed: f64,
}

/// The reason why two results cannot be compared.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CannotCompare {
    /// The results have no measurement in common.
    #[error(
        "the results have no measurement in common: the first has {first}; the second has {second}"
    )]
    NothingInCommon {
        /// The measurements in the first result.
        first: String,
        /// The measurements in the second result.
        second: String,
    },
    /// A threshold cannot be checked, because the second result lacks a measurement.
    #[error("{key} is not in the second result: measure it there too, or leave out --fail-if")]
    NotMeasured {
        /// The measurement that only the first result contains.
        key: Key,
    },
    /// A metric is missing from at least one result.
    #[error("{} of {key} is not known in both results: take it out of --fail-if", .metric.name())]
    Unknown { key: Key, metric: Metric },
}

/// The table of two results.
pub struct Difference<'a> {
    pairs: Vec<(&'a Measured, &'a Measured)>,
    /// Measurements that only one of the results contains.
    single: Vec<(&'static str, &'a Key)>,
}

impl<'a> Difference<'a> {
    /// Pairs the measurements that both results contain.
    ///
    /// # Errors
    /// [`CannotCompare::NothingInCommon`].
    pub fn new(first: &'a Results, second: &'a Results) -> Result<Difference<'a>, CannotCompare> {
        let find = |results: &'a Results, key: &Key| {
            let mut measured = results.measured.iter();
            measured.find(|measured| measured.key == *key)
        };
        let mut difference = Difference {
            pairs: Vec::new(),
            single: Vec::new(),
        };
        for before in &first.measured {
            match find(second, &before.key) {
                Some(after) => difference.pairs.push((before, after)),
                None => difference.single.push(("first", &before.key)),
            }
        }
        for after in &second.measured {
            if find(first, &after.key).is_none() {
                difference.single.push(("second", &after.key));
            }
        }
        if difference.pairs.is_empty() {
            return Err(CannotCompare::NothingInCommon {
                first: keys(first),
                second: keys(second),
            });
        }
        Ok(difference)
    }

    /// Returns every metric that changed by more than its threshold.
    ///
    /// # Errors
    /// [`CannotCompare`], if a measurement or metric is missing.
    pub fn passed(&self, thresholds: &[Threshold]) -> Result<Vec<Passed>, CannotCompare> {
        let lacking = self.single.iter().find(|(only, _)| *only == "first");
        if let (Some((_, key)), false) = (lacking, thresholds.is_empty()) {
            return Err(CannotCompare::NotMeasured {
                key: (*key).clone(),
            });
        }
        let mut passed = Vec::new();
        for (before, after) in &self.pairs {
            for threshold in thresholds {
                let metric = threshold.metric;
                let key = before.key.clone();
                let spreads = metric.of(before).zip(metric.of(after));
                let Some((from, to)) = spreads else {
                    return Err(CannotCompare::Unknown { key, metric });
                };
                if threshold.is_passed(from.median, to.median) {
                    passed.push(Passed {
                        key,
                        metric,
                        from: from.median,
                        to: to.median,
                        allowed: threshold.change,
                    });
                }
            }
        }
        Ok(passed)
    }
}

/// Formats the number of rounds: `1 round`, `3 rounds`.
pub(super) fn rounds(measured: &Measured) -> String {
    match measured.rounds.len() {
        1 => "1 round".to_owned(),
        count => format!("{count} rounds"),
    }
}

fn keys(results: &Results) -> String {
    let keys = results.measured.iter().map(|it| it.key.to_string());
    keys.collect::<Vec<_>>().join(" / ")
}

impl fmt::Display for Difference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (before, after) in &self.pairs {
            writeln!(f, "{}", before.key)?;
            let (first, second) = (rounds(before), rounds(after));
            let mut table = Table::default().left(&[""]).right(&[
                &format!("first ({first})"),
                &format!("second ({second})"),
                "change",
            ]);
            for metric in Metric::ALL {
                table.row(cells(metric, metric.of(before), metric.of(after)));
            }
            write!(f, "{table}")?;
            write_remarks(f, "first: ", before)?;
            write_remarks(f, "second: ", after)?;
            writeln!(f)?;
        }
        for (only, key) in &self.single {
            writeln!(f, "only in the {only}: {key}")?;
        }
        write!(
            f,
            "Medians of the rounds (lowest to highest); ~: their ranges overlap, so the change may \
             be chance."
        )
    }
}

/// Writes the version and the warnings that a comparison has recorded for a measurement.
fn write_remarks(f: &mut fmt::Formatter<'_>, label: &str, measured: &Measured) -> fmt::Result {
    if let Some(version) = &measured.peer_version {
        writeln!(f, "  {label}{version}")?;
    }
    for warning in &measured.warnings {
        writeln!(f, "WARNING: {label}{warning}")?;
    }
    Ok(())
}

fn cells(metric: Metric, from: Option<Spread>, to: Option<Spread>) -> [String; 4] {
    let moved = match (from, to) {
        (Some(from), Some(to)) => {
            let overlap = from.min <= to.max && to.min <= from.max;
            let doubt = if overlap { "~" } else { "" };
            format!("{doubt}{:+.1} %", change(from.median, to.median) * 100.0)
        }
        _ => String::new(),
    };
    [metric.describe().to_owned(), text(from), text(to), moved]
}

fn text(spread: Option<Spread>) -> String {
    spread.map_or_else(|| "unknown".to_owned(), |it| it.to_string())
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = match self.median.abs() {
            median if median < 10.0 => 2,
            median if median < 100.0 => 1,
            _ => 0,
        };
        write!(f, "{:.digits$}", self.median)?;
        if self.min < self.max {
            write!(f, " ({:.digits$} - {:.digits$})", self.min, self.max)?;
        }
        Ok(())
    }
}

impl fmt::Display for Passed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} went from {:.1} to {:.1}, by {:+.1} %, and {:+.1} % is allowed",
            self.key,
            self.metric.name(),
            self.from,
            self.to,
            change(self.from, self.to) * 100.0,
            self.allowed * 100.0
        )
    }
}

/// The table of a single result.
pub struct Overview<'a>(pub &'a Results);

impl fmt::Display for Overview<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for measured in &self.0.measured {
            writeln!(f, "{} ({})", measured.key, rounds(measured))?;
            let mut table = Table::default().left(&[""]).right(&[""]);
            for metric in Metric::ALL {
                table.row([metric.describe().to_owned(), text(metric.of(measured))]);
            }
            write!(f, "{table}")?;
            write_remarks(f, "", measured)?;
            for round in &measured.rounds {
                for incident in round.incidents() {
                    writeln!(f, "WARNING: {incident}")?;
                }
                if let Some(search) = &round.search {
                    writeln!(f, "\n{search}")?;
                }
            }
            writeln!(f)?;
        }
        for (key, why) in &self.0.missing {
            writeln!(f, "not measured: {key}: {why}")?;
        }
        write!(f, "Medians of the rounds (lowest to highest).")
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::measured;
    use super::*;

    fn results(measured: Vec<Measured>) -> Results {
        Results {
            measured,
            missing: Vec::new(),
        }
    }

    fn passed(from: &[f64], to: &[f64], threshold: &str) -> Vec<Passed> {
        let first = results(vec![measured("lockd", from)]);
        let second = results(vec![measured("lockd", to)]);
        let difference = Difference::new(&first, &second).unwrap();
        difference.passed(&[threshold.parse().unwrap()]).unwrap()
    }

    #[test]
    fn medians_are_compared_with_the_threshold() {
        assert_eq!(passed(&[100.0], &[96.0], "cycles-5%"), []);
        let found = passed(&[100.0, 50.0, 150.0], &[94.0, 200.0, 1.0], "cycles-5%");
        assert_eq!(found.len(), 1);
        assert_eq!(
            found[0].to_string(),
            "lockd, uncontended, 64 clients: cycles went from 100.0 to 94.0, by -6.0 %, and -5.0 % \
             is allowed"
        );
    }

    #[test]
    fn table_shows_changes_and_marks_overlapping_ranges() {
        let first = results(vec![measured("lockd", &[100.0, 90.0, 110.0])]);
        let second = results(vec![measured("lockd", &[150.0]), measured("redis", &[1.0])]);
        let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = words(Difference::new(&first, &second).unwrap().to_string());
        for part in [
            "lockd, uncontended, 64 clients first (3 rounds) second (1 round) change",
            "cycles/s 100 (90 - 110) 150 +50.0 %",
            "CPU us/cycle 60.0 60.0 ~+0.0 %",
            "only in the second: redis, uncontended, 64 clients",
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
        let alone = words(Overview(&first).to_string());
        assert!(
            alone.contains("64 clients (3 rounds) cycles/s 100 (90 - 110) acquire"),
            "{alone}"
        );
    }

    #[test]
    fn incomparable_results_are_refused_with_the_reason() {
        let lockd = results(vec![measured("lockd", &[1.0])]);
        let redis = results(vec![measured("redis", &[1.0])]);
        let both = results(vec![measured("lockd", &[1.0]), measured("redis", &[1.0])]);
        let error = Difference::new(&lockd, &redis).err().unwrap().to_string();
        assert!(
            error.ends_with("the second has redis, uncontended, 64 clients"),
            "{error}"
        );
        let threshold: Threshold = "cpu+1%".parse().unwrap();
        let difference = Difference::new(&both, &lockd).unwrap();
        assert_eq!(difference.passed(&[]), Ok(vec![]));
        let error = difference
            .passed(std::slice::from_ref(&threshold))
            .unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("redis, uncontended, 64 clients is not in")
        );
        // A measurement that only the second result contains is not an error.
        let difference = Difference::new(&lockd, &both).unwrap();
        assert_eq!(
            difference.passed(std::slice::from_ref(&threshold)),
            Ok(vec![])
        );
        let mut unknown = lockd.clone();
        unknown.measured[0].rounds[0].cpu_us_per_cycle.servers = None;
        let difference = Difference::new(&lockd, &unknown).unwrap();
        let error = difference.passed(&[threshold]).unwrap_err().to_string();
        assert!(
            error.starts_with("cpu of lockd, uncontended, 64 clients is not known"),
            "{error}"
        );
    }
}
