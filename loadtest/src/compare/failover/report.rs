//! The result of the failovers: a table for people, and JSON with a version.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use lockd_harness::keeper::{Fate, Timeouts};
use lockd_harness::names::Named as _;
use serde::Serialize;

use crate::compare::CompareArgs;
use crate::compare::times::{in_words, median_min_max, milliseconds};
use crate::machine::Machine;
use crate::oracle::Violation;
use crate::peer::{Peer, version};
use crate::table::Table;

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
pub const SCHEMA: u32 = 1;

/// The result of all failovers.
#[derive(Clone, Debug, Serialize)]
pub struct Failovers {
    /// The version of this JSON document's schema: see [`SCHEMA`].
    pub schema: u32,
    /// Version of this program.
    pub version: &'static str,
    /// The machine on which the measurement ran.
    pub machine: Machine,
    /// The number of clients, each with a connection and a lock of its own.
    pub clients: u64,
    /// TTL of the sessions, milliseconds.
    pub ttl_ms: f64,
    /// The requested number of trials for each cluster and way of losing its leader.
    pub trials: u64,
    /// One row for each cluster and way of losing its leader.
    pub rows: Vec<Row>,
    /// Whether clusters were chosen by name, so that an untried one is a failure.
    #[serde(skip)]
    all_asked_for: bool,
}

/// The results for one cluster and one way of losing its leader.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The lock service whose cluster was tested.
    pub peer: Peer,
    /// The product and version of the lock service, if it reports one.
    pub peer_version: Option<String>,
    /// How the leader was lost.
    pub loss: Fate,
    /// A description of the cluster's timeouts.
    pub timeouts: &'static str,
    /// Each trial's longest time without any grant, milliseconds.
    #[serde(rename = "gaps_ms", serialize_with = "milliseconds")]
    pub gaps: Vec<Duration>,
    /// Each trial's longest time without a grant for a single client, milliseconds.
    #[serde(rename = "client_gaps_ms", serialize_with = "milliseconds")]
    pub client_gaps: Vec<Duration>,
    /// The number of failed operations for each error message.
    pub errors: BTreeMap<String, u64>,
    /// The number of clients that did not finish their last acquire-release cycle.
    pub unfinished_clients: usize,
    pub violations: u64,
    /// The first violations, with their histories.
    pub violation_details: Vec<Violation>,
    /// An explanation of each history that is not linearizable.
    pub not_linearizable: Vec<String>,
    /// The reason why trials are missing, with a remedy.
    pub not_measured: Option<String>,
}

impl Row {
    #[must_use]
    pub fn new(peer: Peer, loss: Fate, timeouts: Timeouts) -> Row {
        Row {
            peer,
            peer_version: None,
            loss,
            timeouts: describe(peer, timeouts),
            gaps: Vec::new(),
            client_gaps: Vec::new(),
            errors: BTreeMap::new(),
            unfinished_clients: 0,
            violations: 0,
            violation_details: Vec::new(),
            not_linearizable: Vec::new(),
            not_measured: None,
        }
    }
}

/// Describes the cluster's leader timeout and its clients' timeouts.
fn describe(peer: Peer, timeouts: Timeouts) -> &'static str {
    match (peer, timeouts) {
        (Peer::Lockd, _) => {
            "election timeout 0.25 to 0.5 s, or 0.1 s if the leader's process has exited"
        }
        (Peer::Etcd, Timeouts::Default) => {
            "heartbeat 0.1 s, election timeout 1 s; clients give an attempt up after 0.15 to 0.35 s"
        }
        (Peer::Etcd, Timeouts::LikeLockd) => {
            "heartbeat 0.05 s, election timeout 0.5 s; clients give an attempt up after 0.15 to \
             0.35 s"
        }
        (_, Timeouts::Default) => {
            "tickTime 2 s, syncLimit 5; clients give a connection up after 3/5 of the TTL"
        }
        (_, Timeouts::LikeLockd) => {
            "tickTime 0.1 s, syncLimit 5; clients give a connection up after 3/5 of the TTL"
        }
    }
}

impl Failovers {
    /// Builds the result. `all_asked_for` is whether clusters were chosen by name.
    #[must_use]
    pub fn new(
        rows: Vec<Row>,
        clients: u64,
        arguments: &CompareArgs,
        all_asked_for: bool,
    ) -> Failovers {
        Failovers {
            schema: SCHEMA,
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::describe(),
            clients,
            ttl_ms: arguments.ttl.as_secs_f64() * 1e3,
            trials: arguments.trials,
            rows,
            all_asked_for,
        }
    }

    /// Returns whether there were no violations.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.rows.iter().all(|row| row.violations == 0)
    }

    /// Returns whether lockd and every cluster chosen by name were tried.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let needed = |row: &&Row| self.all_asked_for || row.peer == Peer::Lockd;
        let mut needed = self.rows.iter().filter(needed);
        needed.all(|row| row.not_measured.is_none())
    }
}

impl fmt::Display for Failovers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (clients, trials) = (self.clients, self.trials);
        let seconds = self.ttl_ms / 1e3;
        writeln!(
            f,
            "longest time without any grant, {clients} clients, {trials} trials, TTL {seconds} s"
        )?;
        let table = Table::default().left(&["", "leader"]);
        let mut table = table.right(&["median", "min", "max", "violations"]);
        self.rows.iter().for_each(|row| row.add_to(&mut table));
        writeln!(f, "{table}")?;
        let mut told: Vec<&Peer> = Vec::new();
        for row in &self.rows {
            if !told.contains(&&row.peer) {
                writeln!(f, "  {}: {}", row.peer.name(), row.timeouts)?;
                told.push(&row.peer);
            }
        }
        let measured = self.rows.iter().filter(|row| !row.gaps.is_empty());
        let versions = version::line(measured.map(|row| (row.peer.name(), &row.peer_version)));
        writeln!(f, "{versions}")?;
        self.write_verdict(f)
    }
}

impl Row {
    fn add_to(&self, table: &mut Table) {
        let (peer, loss) = (self.peer.name(), self.loss.name());
        if let Some(gaps) = median_min_max(&self.gaps) {
            let [median, min, max] = gaps.map(in_words);
            let violations = self.violations.to_string();
            table.row([peer.clone(), loss.to_owned(), median, min, max, violations]);
        }
        if let Some(gaps) = median_min_max(&self.client_gaps) {
            let [median, min, max] = gaps.map(in_words);
            let label = "  its slowest client".to_owned();
            table.row([label, String::new(), median, min, max]);
        }
        if let Some(reason) = &self.not_measured {
            table.note(&peer, format!("{loss}: not measured: {reason}"));
        }
        for (what, count) in &self.errors {
            table.note("", format!("{count} x {what}"));
        }
        let waiting = self.unfinished_clients;
        if waiting > 0 {
            let warning = format!("{waiting} clients were still waiting at the end");
            table.note("", warning);
        }
    }
}

impl Failovers {
    fn write_verdict(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let violations: u64 = self.rows.iter().map(|row| row.violations).sum();
        if violations == 0 {
            return write!(f, "0 violations");
        }
        write!(f, "FAILED: {violations} violations, the first of each:")?;
        for row in &self.rows {
            let (peer, loss) = (row.peer.name(), row.loss.name());
            if let Some(story) = row.violation_details.first() {
                write!(f, "\n{peer}, {loss}: {story}")?;
            }
            if let Some(story) = row.not_linearizable.first() {
                write!(f, "\n{peer}, {loss}, not linearizable: {story}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::tests::without_padding;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: CompareArgs,
    }

    fn of(rows: Vec<Row>, all_asked_for: bool) -> Failovers {
        let arguments = Line::parse_from(["compare", "--failover"]).arguments;
        Failovers::new(rows, 16, &arguments, all_asked_for)
    }

    fn row(gaps: &[u64]) -> Row {
        let mut row = Row::new(Peer::Etcd, Fate::Kill, Timeouts::Default);
        row.gaps = gaps.iter().copied().map(Duration::from_millis).collect();
        row.client_gaps = row.gaps.iter().map(|gap| *gap * 2).collect();
        row
    }

    #[test]
    fn a_row_has_the_median_the_shortest_and_the_longest_gap() {
        let text = without_padding(&of(vec![row(&[1300, 990, 4560])], false));
        assert!(
            text.contains("etcd kill 1.30 s 0.99 s 4.56 s 0\n"),
            "{text}"
        );
        assert!(text.contains("slowest client 2.60 s"), "{text}");
        assert!(text.contains("etcd: heartbeat 0.1 s"), "{text}");
        assert_eq!(median_min_max(&[]), None);
        let even = median_min_max(&row(&[1, 2, 3, 4]).gaps).map(|gaps| gaps[0]);
        assert_eq!(even, Some(Duration::from_millis(2)));
    }

    #[test]
    fn violation_or_untried_named_cluster_fails() {
        let mut broken = row(&[1]);
        broken.violations = 1;
        broken.not_linearizable.push("lock 0: no order".into());
        let broken = of(vec![broken], false);
        assert!(!broken.passed());
        assert!(broken.to_string().contains("lock 0: no order"), "{broken}");
        let missing = || Row {
            not_measured: Some("no etcd".to_owned()),
            ..row(&[])
        };
        let some = of(vec![missing()], false);
        assert!(some.passed() && some.is_complete());
        assert!(some.to_string().contains("not measured: no etcd"), "{some}");
        assert!(!of(vec![missing()], true).is_complete());
    }

    #[test]
    fn the_fields_of_the_json_keep_their_names() {
        let json = serde_json::to_value(of(vec![row(&[1300])], false)).unwrap();
        for (pointer, expected) in [
            ("/schema", 1.into()),
            ("/clients", 16.into()),
            ("/trials", 10.into()),
            ("/ttl_ms", 10_000.0.into()),
            ("/rows/0/peer", "etcd".into()),
            ("/rows/0/loss", "kill".into()),
            ("/rows/0/gaps_ms/0", 1300.0.into()),
            ("/rows/0/client_gaps_ms/0", 2600.0.into()),
            ("/rows/0/violations", 0.into()),
            ("/rows/0/unfinished_clients", 0.into()),
            ("/rows/0/not_measured", serde_json::Value::Null),
        ] {
            assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
        }
        assert!(json["rows"][0]["timeouts"].is_string());
    }
}
