//! The outcome of a search: its JSON fields, its table of steps, and its conclusion in words.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::step::{Bottleneck, Step};
use crate::run::latency::milliseconds;
use crate::table::Table;

/// The outcome of `--find-rate`. The report around it describes the last step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Search {
    /// The value of `--find-rate`, microseconds.
    pub p99_limit_us: f64,
    /// The highest confirmed rate; `None` if no rate held or the search was stopped.
    pub rate_per_s: Option<u32>,
    /// The cause of the lowest failure above that rate.
    pub bottleneck: Option<Bottleneck>,
    /// The reason why the search ended early, if it did.
    pub stopped_by: Option<String>,
    /// The completed steps, in order.
    pub steps: Vec<Step>,
}

impl Search {
    #[must_use]
    pub fn new(p99_limit: Duration) -> Search {
        Search {
            p99_limit_us: p99_limit.as_secs_f64() * 1e6,
            rate_per_s: None,
            bottleneck: None,
            stopped_by: None,
            steps: Vec::new(),
        }
    }

    /// Records the result of a complete search. For `clients`, see [`Step::bottleneck`].
    pub fn conclude(&mut self, rate_per_s: Option<u32>, clients: Option<u64>) {
        self.rate_per_s = rate_per_s;
        let failed = self.limiting_step();
        self.bottleneck = failed.map(|step| step.bottleneck(&self.steps, clients));
    }

    /// States the rate that was found, or why there is none.
    #[must_use]
    pub fn answer(&self) -> String {
        let limit = milliseconds(self.p99_limit_us);
        let held = self.steps.iter().filter(|step| step.miss.is_none());
        let highest = held.map(|step| step.rate_per_s).max();
        match (&self.stopped_by, self.rate_per_s, &self.steps[..]) {
            (Some(reason), ..) => {
                let so_far = highest.map_or_else(String::new, |rate| {
                    format!(" The best step had {rate} requests/s, which is not confirmed.")
                });
                format!("The search did not finish: {reason}.{so_far}")
            }
            (None, Some(rate), [.., higher, last]) => format!(
                "{rate} requests/s hold a p99 within {limit}: it was {} over {:.0} s. The step \
                 before held {} requests/s, so the rate has a reserve.",
                milliseconds(last.latency_us.p99),
                last.duration_s,
                higher.rate_per_s
            ),
            _ if highest.is_some() => format!(
                "No rate holds a p99 within {limit} reliably: some steps held, but no two long \
                 ones in a row."
            ),
            _ => format!("No rate holds a p99 within {limit}."),
        }
    }

    /// Explains the bottleneck, with its remedy if it is the generator.
    #[must_use]
    pub fn explanation(&self) -> Option<String> {
        let step = self.limiting_step()?;
        let cause = match self.bottleneck? {
            Bottleneck::Service => {
                return Some(format!(
                    "The limit is the installation, not the generator: a rate of {} requests/s {}.",
                    step.rate_per_s,
                    step.verdict()
                ));
            }
            Bottleneck::GeneratorCpu => format!(
                "its one thread used {:.2} cores. Run several generators at once, and add their \
                 rates",
                step.generator.cores
            ),
            Bottleneck::GeneratorClients => {
                "requests waited for a free client, while cycles were as fast as at lower rates. \
                 Raise --clients"
                    .to_owned()
            }
            Bottleneck::GeneratorMachine => {
                return Some(format!(
                    "The generator's machine is the limit: at {} requests/s, its processors were \
                     {:.0} % busy, with {:.2} cores for the generator. The cell may take more if \
                     the generator has an idle machine, apart from the nodes.",
                    step.rate_per_s,
                    (step.machine_busy * 100.0).min(100.0),
                    step.generator.cores
                ));
            }
            Bottleneck::GeneratorLag => format!(
                "it issued requests {} late (p99). Run it on an idle machine, apart from the nodes",
                milliseconds(step.generator.lag_us.map_or(0.0, |lag| lag.p99))
            ),
        };
        Some(format!(
            "The generator is the limit, so the cell may take more: at {} requests/s, {cause}.",
            step.rate_per_s
        ))
    }

    /// Returns the latest step with the lowest rate that failed above the result.
    fn limiting_step(&self) -> Option<&Step> {
        let above = |step: &&Step| step.miss.is_some() && Some(step.rate_per_s) > self.rate_per_s;
        let failed = self.steps.iter().rev().filter(above);
        failed.min_by_key(|step| step.rate_per_s)
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figures = [
            "requests/s",
            "seconds",
            "cycles/s",
            "p50",
            "p99",
            "generator's cores",
        ];
        let mut table = Table::default().right(&figures).left(&[""]);
        for step in &self.steps {
            table.row([
                step.rate_per_s.to_string(),
                format!("{:.1}", step.duration_s),
                format!("{:.0}", step.cycles_per_s),
                milliseconds(step.latency_us.p50),
                milliseconds(step.latency_us.p99),
                format!("{:.2}", step.generator.cores),
                step.verdict(),
            ]);
        }
        write!(f, "{table}\n{}", self.answer())?;
        match self.explanation() {
            Some(explanation) => write!(f, "\n{explanation}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::run::search::step::Miss;

    /// Builds a search that finds 680 requests/s. The step with 1600 exhausts the generator.
    pub(crate) fn search() -> Search {
        let mut search = Search::new(Duration::from_millis(10));
        for (rate_per_s, p99) in [(400, 30), (400, 2), (1600, 90), (800, 9), (680, 4)] {
            let mut step = Step {
                rate_per_s,
                duration_s: 30.0,
                miss: (p99 > 10).then_some(Miss::Latency),
                ..Step::default()
            };
            step.latency_us.p99 = f64::from(p99) * 1e3;
            step.generator.cores = f64::from(rate_per_s) / 1600.0;
            search.steps.push(step);
        }
        search.conclude(Some(680), Some(64));
        search
    }

    #[test]
    fn the_bottleneck_is_that_of_the_lowest_failure_above_the_result() {
        let text = search().to_string();
        for part in [
            "680 requests/s hold a p99 within 10.0 ms: it was 4.00 ms over 30 s",
            "The generator is the limit, so the cell may take more: at 1600 requests/s",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn a_stopped_search_promises_no_rate() {
        let stopped = Search {
            stopped_by: Some("interrupted".to_owned()),
            steps: search().steps,
            ..Search::new(Duration::from_millis(10))
        };
        assert_eq!(
            (stopped.answer().as_str(), stopped.explanation()),
            (
                "The search did not finish: interrupted. The best step had 800 requests/s, which \
                 is not confirmed.",
                None
            )
        );
    }
}
