//! The result of `compare --accident`, which injects faults into lock holders: a table for people,
//! and versioned JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use lockd_harness::names::Named as _;
use serde::Serialize;

use super::scene::Trial;
use super::system::{Accident, System, Way};
use crate::machine::Machine;
use crate::peer::version;
use crate::table::Table;

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
pub const SCHEMA: u32 = 1;

/// The results of all faults that were injected into lock holders.
#[derive(Clone, Debug, Serialize)]
pub struct Accidents {
    pub schema: u32,
    /// Version of this program.
    pub version: &'static str,
    pub machine: Machine,
    /// The number of lock holders that suffer each fault.
    pub trials: u64,
    /// TTL of sessions and of locks that have one, milliseconds.
    pub ttl_ms: f64,
    /// One result for each combination of a fault and a lock system.
    pub rows: Vec<Row>,
    /// Whether the user chose the lock systems by name, in which case an untested one is a failure.
    #[serde(skip)]
    all_asked_for: bool,
}

/// The result of injecting one kind of fault into the holders of one lock system.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The name of the tested system, which says how the lock was taken and how the database row
    /// was reached.
    pub system: String,
    /// The product and version of the lock service, if it reports one.
    pub peer_version: Option<String>,
    /// The name of the injected fault.
    pub accident: String,
    /// The number of holders whose lock was granted to the next holder before they had written.
    pub granted_meanwhile: usize,
    /// Lost updates: two writes were accepted, but the counter rose by only one.
    pub lost: i64,
    /// The number of superseded holders whose client library reported the loss of the lock just
    /// before they wrote.
    pub told: usize,
    /// The number of locks that were never granted again after the fault ended.
    pub stuck: usize,
    /// The number of refused writes for each error code.
    pub refused: BTreeMap<String, usize>,
    /// The reason why no trials ran, with a remedy.
    pub not_tried: Option<String>,
    /// The outcome for each holder.
    pub trials: Vec<Trial>,
    /// Whether the system guarantees that no write is lost.
    #[serde(skip)]
    promised: bool,
    /// Whether this fault cannot be injected into this lock system.
    #[serde(skip)]
    impossible: bool,
    #[serde(skip)]
    kind: Accident,
}

impl Row {
    /// Summarizes the trials, or records why there were none.
    #[must_use]
    pub fn new(system: System, accident: Accident, played: Result<Vec<Trial>, String>) -> Row {
        let (trials, not_tried) = match played {
            Ok(trials) => (trials, None),
            Err(reason) => (Vec::new(), Some(reason)),
        };
        let mut refused = BTreeMap::new();
        for code in trials.iter().filter_map(|trial| trial.refused.clone()) {
            *refused.entry(code).or_default() += 1;
        }
        let granted = || trials.iter().filter(|trial| trial.granted_meanwhile);
        Row {
            system: system.name(),
            peer_version: None,
            accident: accident.name(),
            granted_meanwhile: granted().count(),
            lost: trials.iter().map(|trial| trial.lost).sum(),
            told: granted().filter(|trial| trial.told).count(),
            stuck: trials.iter().filter(|trial| trial.stuck).count(),
            refused,
            not_tried,
            promised: system.way == Way::Gateway,
            impossible: accident.impossible(system).is_some(),
            kind: accident,
            trials,
        }
    }
}

impl Accidents {
    /// Builds the result. `all_asked_for` is whether systems were chosen by name.
    #[must_use]
    pub fn new(rows: Vec<Row>, trials: u64, ttl: Duration, all_asked_for: bool) -> Accidents {
        Accidents {
            schema: SCHEMA,
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::describe(),
            trials,
            ttl_ms: ttl.as_secs_f64() * 1e3,
            rows,
            all_asked_for,
        }
    }

    /// Returns whether no write was lost behind the gateway. The other systems make no such
    /// guarantee.
    #[must_use]
    pub fn passed(&self) -> bool {
        let mut promised = self.rows.iter().filter(|row| row.promised);
        promised.all(|row| row.lost == 0)
    }

    /// Returns whether lockd and every system chosen by name were tried.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let needed =
            |row: &&Row| !row.impossible && (self.all_asked_for || row.system.starts_with("lockd"));
        let mut needed = self.rows.iter().filter(needed);
        needed.all(|row| row.not_tried.is_none())
    }
}

impl fmt::Display for Accidents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rows in self.rows.chunk_by(|a, b| a.kind == b.kind) {
            self.write_table(f, rows)?;
        }
        let measured = self.rows.iter().filter(|row| !row.trials.is_empty());
        let versions = version::line(measured.map(|row| (row.system.clone(), &row.peer_version)));
        writeln!(f, "{versions}")?;
        if self.passed() {
            return write!(f, "no write was lost behind the gateway");
        }
        write!(f, "FAILED: writes were lost behind the gateway")
    }
}

impl Accidents {
    /// Writes the result table for one kind of fault.
    fn write_table(&self, f: &mut fmt::Formatter<'_>, rows: &[Row]) -> fmt::Result {
        let Some(first) = rows.first() else {
            return Ok(());
        };
        let (trials, seconds) = (self.trials, self.ttl_ms / 1e3);
        let what = first.kind.describe();
        writeln!(
            f,
            "{}: {what}; {trials} holders, TTL {seconds:.0} s",
            first.accident
        )?;
        let counts = ["passed on", "lost", "told", "stuck"];
        let mut table = Table::default()
            .left(&[""])
            .right(&counts)
            .left(&["refused"]);
        for row in rows {
            if let Some(reason) = &row.not_tried {
                table.note(&row.system, format!("not tried: {reason}"));
                continue;
            }
            let refused = row
                .refused
                .iter()
                .map(|(code, count)| format!("{count} x {code}"));
            table.row([
                row.system.clone(),
                row.granted_meanwhile.to_string(),
                row.lost.to_string(),
                row.told.to_string(),
                row.stuck.to_string(),
                Vec::from_iter(refused).join(", "),
            ]);
        }
        writeln!(f, "{table}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::Peer;
    use crate::table::tests::without_padding;

    fn lost(count: i64) -> Trial {
        Trial {
            granted_meanwhile: true,
            told: count > 0,
            refused: (count == 0).then(|| "FN001".to_owned()),
            lost: count,
            stuck: false,
        }
    }

    fn of(rows: Vec<Row>, all_asked_for: bool) -> Accidents {
        Accidents::new(rows, 2, Duration::from_secs(2), all_asked_for)
    }

    fn row(peer: Peer, way: Way, played: Result<Vec<Trial>, String>) -> Row {
        Row::new(System { peer, way }, Accident::Pause, played)
    }

    #[test]
    fn lost_write_fails_only_behind_the_gateway() {
        let safe = || row(Peer::Lockd, Way::Gateway, Ok(vec![lost(0), lost(0)]));
        let unsafe_row = || row(Peer::Redis, Way::Apart, Ok(vec![lost(1), lost(1)]));
        let good = of(vec![safe(), unsafe_row()], false);
        assert!(good.passed() && good.is_complete());
        let text = without_padding(&good);
        assert!(text.contains("gateway 2 0 0 0 2 x FN001"), "{text}");
        assert!(text.contains("redis 2 2 2 0\n"), "{text}");
        let broken = row(Peer::Lockd, Way::Gateway, Ok(vec![lost(0), lost(1)]));
        let bad = of(vec![broken], false);
        assert!(!bad.passed());
        assert!(bad.to_string().contains("FAILED"), "{bad}");
    }

    #[test]
    fn untried_system_fails_only_if_chosen_by_name() {
        let missing = || row(Peer::Redis, Way::Apart, Err("no Redis".to_owned()));
        let some = of(vec![missing()], false);
        assert!(some.is_complete());
        assert!(some.to_string().contains("not tried: no Redis"), "{some}");
        assert!(!of(vec![missing()], true).is_complete());
        // A fault that cannot be injected into a lock system does not make the report incomplete.
        let system = System {
            peer: Peer::Etcd,
            way: Way::Apart,
        };
        let why = Accident::ServerClock.impossible(system).unwrap();
        let never = Row::new(system, Accident::ServerClock, Err(why.to_owned()));
        assert!(of(vec![never], true).is_complete());
    }

    #[test]
    fn the_fields_of_the_json_keep_their_names() {
        let rows = vec![row(Peer::Lockd, Way::Gateway, Ok(vec![lost(0)]))];
        let json = serde_json::to_value(of(rows, false)).unwrap();
        for (pointer, expected) in [
            ("/schema", 1.into()),
            ("/trials", 2.into()),
            ("/ttl_ms", 2000.0.into()),
            ("/rows/0/system", "lockd+gateway".into()),
            ("/rows/0/accident", "pause".into()),
            ("/rows/0/granted_meanwhile", 1.into()),
            ("/rows/0/lost", 0.into()),
            ("/rows/0/told", 0.into()),
            ("/rows/0/stuck", 0.into()),
            ("/rows/0/refused/FN001", 1.into()),
            ("/rows/0/not_tried", serde_json::Value::Null),
            ("/rows/0/trials/0/granted_meanwhile", true.into()),
            ("/rows/0/trials/0/refused", "FN001".into()),
        ] {
            assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
        }
    }
}
