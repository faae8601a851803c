//! Result files: one run, or a comparison with its rows and rounds. Callers need not know which.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::target::TicketScope;
use lockd_harness::names::Named as _;
use serde::Deserialize;
use serde_json::Value;

use crate::compare::report::{self as comparison, Comparison};
use crate::run::choice::{Shape, Workload};
use crate::run::report::{self as run, Report, several};
use crate::run::scene::route::RouteSummary;
use crate::run::scene::special::Special;

/// Maximum size of a result file, bytes.
const FILE_MAX: u64 = 256 << 20;

/// Default TTL of sessions, milliseconds.
const USUAL_TTL_MS: f64 = 10_000.0;

#[derive(Clone, Debug, Default)]
pub struct Results {
    pub measured: Vec<Measured>,
    /// Rows of a comparison that could not be measured, each with the reason.
    pub missing: Vec<(Key, String)>,
}

/// Identifies a measurement. Only measurements with equal keys are compared.
#[derive(Clone, Debug, PartialEq)]
pub struct Key {
    pub driver: String,
    pub workload: String,
    pub clients: u64,
    /// Further parameters of the load; `None` if nothing was measured.
    pub settings: Option<Box<Settings>>,
}

/// Parameters of a measurement other than its workload and number of clients.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    rate: Option<f64>,
    shape: Shape,
    connections: u64,
    shared_session: bool,
    tickets: bool,
    /// The transport that the load test's clients used. `None` means QUIC, which older reports do
    /// not name.
    transport: Option<String>,
    ttl_ms: f64,
    hold_ms: f64,
    think_ms: f64,
    route: Option<RouteSummary>,
}

impl From<&Report> for Settings {
    fn from(report: &Report) -> Settings {
        Settings {
            rate: report.open_loop.as_ref().map(|open| open.rate_per_s),
            shape: report.shape,
            connections: report.connections,
            shared_session: report.shared_session,
            tickets: report.tickets,
            transport: report.transport.clone().filter(|name| name != "quic"),
            ttl_ms: report.ttl_ms,
            hold_ms: report.hold_ms,
            think_ms: report.think_ms,
            route: report.route.clone().or_else(|| implied_route(report)),
        }
    }
}

/// Infers how writes were made in a result from an earlier release, which did not record that.
fn implied_route(report: &Report) -> Option<RouteSummary> {
    let upstream = match &report.special {
        Some(Special::FencedWrites(writes)) => writes.upstream.as_str(),
        _ if report.workload == Workload::UnfencedWrites.name() => "postgres",
        _ => return None,
    };
    Some(RouteSummary {
        upstream: upstream.to_owned(),
        ticket_scope: TicketScope::Session,
        pipelined: false,
        gateway: None,
    })
}

impl Key {
    fn new(driver: &str, workload: &str, clients: u64, rounds: &[Report]) -> Key {
        Key {
            driver: driver.to_owned(),
            workload: workload.to_owned(),
            clients,
            settings: rounds.first().map(|round| Box::new(Settings::from(round))),
        }
    }

    /// Returns the requests per second of an open loop, or `None` for a closed loop.
    #[must_use]
    pub fn rate(&self) -> Option<f64> {
        self.settings.as_ref().and_then(|settings| settings.rate)
    }
}

/// A measurement and its rounds.
#[derive(Clone, Debug)]
pub struct Measured {
    pub key: Key,
    /// Where a grant is stored by the time its holder receives it, if the result records that.
    pub grant_is_in: Option<String>,
    /// The product and version of the lock service, if a comparison has recorded them.
    pub peer_version: Option<String>,
    /// A comparison's reasons why the throughput may be understated.
    pub warnings: Vec<String>,
    /// The reports of the measurement's rounds, of which there is at least one.
    pub rounds: Vec<Report>,
}

/// A metric summarized over several rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The metric's median over the rounds; the lower middle value if their number is even.
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

/// An error reading a result file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read {path}: {source}")]
    Io {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{path} is longer than {FILE_MAX} bytes: give a file that `--json` has written")]
    TooLong { path: PathBuf },
    /// The file is not JSON, or has the wrong fields.
    #[error("{path} is not a result of `loadtest run` or `loadtest compare`: {problem}")]
    NotAResult { path: PathBuf, problem: String },
    /// The file has another schema version.
    #[error(
        "{path} has schema {found}, and this program reads {known}: use the loadtest that \
             wrote it"
    )]
    Schema {
        path: PathBuf,
        found: Value,
        known: u32,
    },
    #[error("{path} has no rounds: {why}")]
    Empty {
        path: PathBuf,
        /// The reason why nothing was measured, if the result file records one.
        why: String,
    },
}

/// A comparison as stored in a file.
#[derive(Deserialize)]
struct ComparisonFile {
    rows: Vec<RowFile>,
}

/// A row of a [`ComparisonFile`].
#[derive(Deserialize)]
struct RowFile {
    peer: String,
    workload: String,
    clients: u64,
    grant_is_in: String,
    peer_version: Option<String>,
    #[serde(default)]
    warnings: Vec<String>,
    not_measured: Option<String>,
    rounds: Vec<Report>,
}

impl Results {
    /// Reads a file written by `--json`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn read(path: &Path) -> Result<Results, ReadError> {
        let failed = |source| ReadError::Io {
            path: path.to_owned(),
            source,
        };
        let file = File::open(path).map_err(failed)?;
        let mut text = Vec::new();
        file.take(FILE_MAX + 1)
            .read_to_end(&mut text)
            .map_err(failed)?;
        if text.len() as u64 > FILE_MAX {
            return Err(ReadError::TooLong {
                path: path.to_owned(),
            });
        }
        Results::parse(&text, path)
    }

    fn parse(text: &[u8], path: &Path) -> Result<Results, ReadError> {
        let problem = |problem: String| ReadError::NotAResult {
            path: path.to_owned(),
            problem,
        };
        let value: Value =
            serde_json::from_slice(text).map_err(|error| problem(error.to_string()))?;
        let known = match (value.get("rows"), value.get("cycles")) {
            (Some(_), _) => comparison::SCHEMA,
            (None, Some(_)) => run::SCHEMA,
            (None, None) => return Err(problem("it has neither `rows` nor `cycles`".to_owned())),
        };
        if value["schema"] != known {
            return Err(ReadError::Schema {
                path: path.to_owned(),
                found: value["schema"].clone(),
                known,
            });
        }
        let results = if value.get("rows").is_some() {
            ComparisonFile::deserialize(value).map(Results::from)
        } else {
            Report::deserialize(value).map(Results::from)
        };
        let results = results.map_err(|error| problem(error.to_string()))?;
        if results.measured.is_empty() {
            let why = results.missing.first().map(|(_, why)| why.clone());
            return Err(ReadError::Empty {
                path: path.to_owned(),
                why: why.unwrap_or_else(|| "nothing was measured".to_owned()),
            });
        }
        Ok(results)
    }

    fn add(&mut self, row: RowFile) {
        let key = Key::new(&row.peer, &row.workload, row.clients, &row.rounds);
        if let Some(why) = row.not_measured {
            self.missing.push((key.clone(), why));
        }
        if !row.rounds.is_empty() {
            self.measured.push(Measured {
                key,
                grant_is_in: Some(row.grant_is_in),
                peer_version: row.peer_version,
                warnings: row.warnings,
                rounds: row.rounds,
            });
        }
    }

    /// Returns the rounds of all measurements.
    pub fn rounds(&self) -> impl Iterator<Item = &Report> {
        self.measured.iter().flat_map(|it| &it.rounds)
    }

    /// Returns the number of violations in all rounds.
    #[must_use]
    pub fn violations(&self) -> u64 {
        self.rounds().map(|round| round.violations).sum()
    }
}

impl From<Report> for Results {
    fn from(report: Report) -> Results {
        let measured = Measured {
            key: Key::new(
                &report.driver,
                &report.workload,
                report.clients,
                std::slice::from_ref(&report),
            ),
            grant_is_in: None,
            peer_version: None,
            warnings: Vec::new(),
            rounds: vec![report],
        };
        Results {
            measured: vec![measured],
            missing: Vec::new(),
        }
    }
}

impl From<ComparisonFile> for Results {
    fn from(file: ComparisonFile) -> Results {
        let mut results = Results::default();
        for row in file.rows {
            results.add(row);
        }
        results
    }
}

impl From<&Comparison> for Results {
    fn from(comparison: &Comparison) -> Results {
        let mut results = Results::default();
        for row in &comparison.rows {
            results.add(RowFile {
                peer: row.peer.name(),
                workload: row.workload.name(),
                clients: row.clients,
                grant_is_in: row.grant_is_in.to_owned(),
                peer_version: row.peer_version.clone(),
                warnings: row.warnings.clone(),
                not_measured: row.not_measured.clone(),
                rounds: row.rounds.clone(),
            });
        }
        results
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clients = several(self.clients, "client");
        write!(f, "{}, {}, {clients}", self.driver, self.workload)?;
        match &self.settings {
            Some(settings) => settings.write(f, self.clients),
            None => Ok(()),
        }
    }
}

impl Settings {
    /// Writes the settings that differ from the defaults.
    fn write(&self, f: &mut fmt::Formatter<'_>, clients: u64) -> fmt::Result {
        if let Some(rate) = self.rate {
            write!(f, ", open loop of {rate}/s")?;
        }
        if self.connections != clients {
            write!(f, ", {}", several(self.connections, "connection"))?;
        }
        if self.shared_session {
            write!(f, ", 1 session")?;
        }
        if let Some(route) = &self.route {
            write!(f, ", {route}")?;
        }
        if let Some(transport) = &self.transport {
            write!(f, ", transport {transport}")?;
        }
        if self.tickets {
            write!(f, ", with tickets")?;
        }
        for (what, ms, usual) in [
            ("hold", self.hold_ms, 0.0),
            ("think", self.think_ms, 0.0),
            ("TTL", self.ttl_ms, USUAL_TTL_MS),
        ] {
            if ms != usual {
                write!(f, ", {what} {ms} ms")?;
            }
        }
        let usual = Shape::default();
        for (what, number, usual) in [
            ("locks", self.shape.locks, usual.locks),
            ("permits", self.shape.permits, usual.permits),
            ("% reads", self.shape.reads, usual.reads),
        ] {
            if number != usual {
                write!(f, ", {number} {what}")?;
            }
        }
        match self.shape.watch == usual.watch {
            true => Ok(()),
            false => write!(f, ", by prefix"),
        }
    }
}

impl Measured {
    /// Summarizes a metric over the rounds that have it.
    pub fn spread(&self, of: impl Fn(&Report) -> Option<f64>) -> Option<Spread> {
        let mut values: Vec<f64> = self.rounds.iter().filter_map(of).collect();
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        Some(Spread {
            median: values[(values.len() - 1) / 2],
            min,
            max,
        })
    }

    /// Returns the round with the median throughput, for views that show a single round.
    #[must_use]
    pub fn median_round(&self) -> Option<&Report> {
        let mut rounds: Vec<&Report> = self.rounds.iter().collect();
        rounds.sort_by(|a, b| a.cycles_per_s.total_cmp(&b.cycles_per_s));
        rounds.get(rounds.len().saturating_sub(1) / 2).copied()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::run::report::tests::report;

    /// Builds a measurement whose rounds have these throughputs.
    pub(crate) fn measured(driver: &str, throughputs: &[f64]) -> Measured {
        let round = |&cycles_per_s: &f64| Report {
            driver: driver.to_owned(),
            cycles_per_s,
            ..report()
        };
        Measured {
            key: Key::new(driver, "uncontended", 64, &[report()]),
            grant_is_in: None,
            peer_version: None,
            warnings: Vec::new(),
            rounds: throughputs.iter().map(round).collect(),
        }
    }

    fn parse(text: &str) -> Result<Results, String> {
        Results::parse(text.as_bytes(), Path::new("a.json")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_run_is_read_as_it_was_written() {
        let text = serde_json::to_string(&report()).unwrap();
        let results = parse(&text).unwrap();
        let [measured] = &results.measured[..] else {
            panic!("{results:?}");
        };
        assert_eq!(measured.key.to_string(), "lockd, uncontended, 64 clients");
        assert_eq!(serde_json::to_string(&measured.rounds[0]).unwrap(), text);
    }

    #[test]
    fn different_settings_give_different_keys() {
        let usual = Results::from(report()).measured.remove(0).key;
        let held = Report {
            hold_ms: 1.0,
            tickets: true,
            connections: 1,
            shared_session: false,
            ..report()
        };
        let held = Results::from(held).measured.remove(0).key;
        assert_ne!(usual, held);
        let expected = "lockd, uncontended, 64 clients, 1 connection, with tickets, hold 1 ms";
        assert_eq!(held.to_string(), expected);
        for (name, is_usual) in [("quic", true), ("tcp", false)] {
            let transport = Some(name.to_owned());
            let named = Results::from(Report {
                transport,
                ..report()
            });
            assert_eq!(named.measured[0].key == usual, is_usual);
        }
    }

    #[test]
    fn comparison_keeps_its_unmeasured_rows() {
        let round = serde_json::to_value(report()).unwrap();
        let row = |peer: &str, rounds: &[&Value], why: Value| {
            serde_json::json!({
                "peer": peer, "workload": "contended", "clients": 4, "grant_is_in": "memory",
                "tokens": false, "not_measured": why, "median_round": 0, "rounds": rounds,
            })
        };
        let rows = [
            row("lockd", &[&round, &round], Value::Null),
            row("redis", &[], "not installed".into()),
        ];
        let file = serde_json::json!({"schema": 1, "rows": rows});
        let results = parse(&file.to_string()).unwrap();
        assert_eq!(results.measured.len(), 1);
        assert_eq!(results.measured[0].rounds.len(), 2);
        assert_eq!(results.measured[0].grant_is_in.as_deref(), Some("memory"));
        let (key, why) = &results.missing[0];
        assert_eq!(
            (key.driver.as_str(), why.as_str()),
            ("redis", "not installed")
        );
        let nothing = serde_json::json!({"schema": 1, "rows": [rows[1]]});
        let error = parse(&nothing.to_string()).unwrap_err();
        assert_eq!(error, "a.json has no rounds: not installed");
    }

    #[test]
    fn invalid_result_file_is_refused_with_the_reason() {
        let mut newer = serde_json::to_value(report()).unwrap();
        newer["schema"] = 2.into();
        let mut broken = serde_json::to_value(report()).unwrap();
        broken["cycles_per_s"] = "many".into();
        for (text, expected) in [
            (
                "",
                "a.json is not a result of `loadtest run` or `loadtest compare`: EOF",
            ),
            ("{}", "it has neither `rows` nor `cycles`"),
            ("[1]", "it has neither `rows` nor `cycles`"),
            (
                &newer.to_string(),
                "a.json has schema 2, and this program reads 1",
            ),
            (&broken.to_string(), "invalid type: string \"many\""),
            (r#"{"schema":1,"rows":[{}]}"#, "missing field `peer`"),
            (r#"{"rows":[]}"#, "a.json has schema null"),
            (
                r#"{"schema":1,"rows":[]}"#,
                "a.json has no rounds: nothing was measured",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let missing = Results::read(Path::new("/nonexistent/a.json")).unwrap_err();
        assert!(
            missing
                .to_string()
                .starts_with("cannot read /nonexistent/a.json: ")
        );
    }

    #[test]
    fn spread_has_the_median_and_range_of_the_rounds() {
        let cycles = |throughputs: &[f64]| {
            let spread = measured("lockd", throughputs).spread(|it| Some(it.cycles_per_s));
            let spread = spread.unwrap();
            (spread.median, spread.min, spread.max)
        };
        assert_eq!(cycles(&[30.0, 10.0, 20.0]), (20.0, 10.0, 30.0));
        assert_eq!(cycles(&[30.0, 10.0]), (10.0, 10.0, 30.0));
        let median = measured("lockd", &[30.0, 10.0, 20.0]);
        assert_eq!(median.median_round().unwrap().cycles_per_s, 20.0);
        assert_eq!(median.spread(|_| None), None);
    }
}
