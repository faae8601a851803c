//! The result of `compare --takeover`: a table for people, and versioned JSON.

use std::fmt;
use std::time::Duration;

use lockd_harness::names::Named as _;
use serde::Serialize;

use crate::compare::CompareArgs;
use crate::compare::times::{in_words, median_min_max, milliseconds};
use crate::machine::Machine;
use crate::peer::{Peer, version};
use crate::table::Table;

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
pub const SCHEMA: u32 = 1;

/// The result of all takeovers.
#[derive(Clone, Debug, Serialize)]
pub struct Takeovers {
    pub schema: u32,
    /// Version of this program.
    pub version: &'static str,
    pub machine: Machine,
    /// The TTL of the holders that are given one, milliseconds.
    pub ttl_ms: f64,
    /// The number of killed holders of each kind.
    pub trials: u64,
    /// One row for each kind of holder.
    pub rows: Vec<Row>,
    /// Whether lock services were chosen by name, so that an untried one is a failure.
    #[serde(skip)]
    all_asked_for: bool,
}

/// The results for one kind of holder.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub peer: Peer,
    /// The product and version of the lock service, if it reports one.
    pub peer_version: Option<String>,
    /// The killed program: a `lockd` command, or the peer's name for its client library.
    pub holder: String,
    /// Each trial's time from the kill until the successor held the lock, milliseconds.
    #[serde(rename = "times_ms", serialize_with = "milliseconds")]
    pub times: Vec<Duration>,
    /// The number of successors that got the lock while its holder was alive.
    pub violations: u64,
    /// The reason why trials are missing.
    pub not_measured: Option<String>,
}

impl Row {
    pub(super) fn new(peer: Peer, holder: String) -> Row {
        Row {
            peer,
            peer_version: None,
            holder,
            times: Vec::new(),
            violations: 0,
            not_measured: None,
        }
    }
}

impl Takeovers {
    pub(super) fn new(rows: Vec<Row>, arguments: &CompareArgs) -> Takeovers {
        Takeovers {
            schema: SCHEMA,
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::describe(),
            ttl_ms: arguments.ttl.as_secs_f64() * 1e3,
            trials: arguments.trials,
            rows,
            all_asked_for: arguments.names_peers(),
        }
    }

    /// Returns whether lockd granted no lock early. The other services are not judged, because
    /// some of their clients do not renew a lock.
    #[must_use]
    pub fn passed(&self) -> bool {
        let mut own = self.rows.iter().filter(|row| row.peer == Peer::Lockd);
        own.all(|row| row.violations == 0)
    }

    /// Returns whether lockd and every service chosen by name were measured.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let needed = |row: &&Row| self.all_asked_for || row.peer == Peer::Lockd;
        let mut needed = self.rows.iter().filter(needed);
        needed.all(|row| row.not_measured.is_none())
    }
}

impl fmt::Display for Takeovers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trials, seconds) = (self.trials, self.ttl_ms / 1e3);
        writeln!(
            f,
            "from kill -9 of the holder to its successor's grant, {trials} trials, TTL {seconds} s"
        )?;
        let table = Table::default().left(&[""]);
        let mut table = table.right(&["median", "min", "max"]);
        for row in &self.rows {
            if let Some(times) = median_min_max(&row.times) {
                let [median, min, max] = times.map(in_words);
                table.row([row.holder.clone(), median, min, max]);
            }
            if row.violations > 0 {
                let note = format!("{} locks passed on before the kill", row.violations);
                table.note(&row.holder, note);
            }
            if let Some(reason) = &row.not_measured {
                table.note(&row.holder, format!("not measured: {reason}"));
            }
        }
        let measured = self.rows.iter().filter(|row| !row.times.is_empty());
        let versions = version::line(measured.map(|row| (row.peer.name(), &row.peer_version)));
        write!(f, "{table}\n{versions}")
    }
}
