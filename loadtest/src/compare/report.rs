//! The result of a comparison, which is also its JSON report.

mod text;
mod writes;

use lockd_harness::names::Named as _;
use serde::Serialize;

use super::trend;
use super::warmup::JvmWarmup;
use crate::machine::{Machine, SyncLatency};
use crate::peer::{Peer, Service};
use crate::run::choice::Needs;
use crate::run::report::{Report, several};
use crate::run::scene::route::{Route, RouteSummary};
use crate::run::workload::Workload;

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
pub const SCHEMA: u32 = 1;

/// The result of a comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    pub schema: u32,
    /// Version of this program.
    pub version: &'static str,
    /// The machine on which the measurement ran.
    pub machine: Machine,
    /// Latency of a small append with `fdatasync`, measured before the first round, microseconds.
    pub disk_sync_us: SyncLatency,
    /// All planned measurements, including failed ones.
    pub rows: Vec<Row>,
    /// Objects that could not be removed from user-supplied servers, with a remedy.
    pub left_behind: Option<String>,
    /// Whether the user chose the lock implementations by name, in which case an unmeasured one is
    /// a failure.
    #[serde(skip)]
    all_asked_for: bool,
}

/// The measurement of one lock implementation with one workload and number of clients.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub peer: Peer,
    /// The product and version of the lock service, if it reports one.
    pub peer_version: Option<String>,
    pub workload: Workload,
    /// The number of clients.
    pub clients: u64,
    /// Where a grant is stored by the time its holder receives it.
    pub grant_is_in: &'static str,
    /// Whether the safety checker also verified the order of tokens.
    pub tokens: bool,
    /// The reason why some rounds of this measurement did not run, with a remedy.
    pub not_measured: Option<String>,
    /// The warm-up before the first round, if the peer runs on JVMs that were started here.
    pub jvm_warmup: Option<JvmWarmup>,
    /// The reasons why this measurement may understate the peer's throughput.
    pub warnings: Vec<String>,
    /// Index of the round with the (lower) median throughput.
    pub median_round: Option<usize>,
    /// The report of every round of the measurement, in the format of `loadtest run`.
    pub rounds: Vec<Report>,
    /// The data store and statements used for the writes, if the workload writes.
    pub route: Option<RouteSummary>,
    #[serde(skip)]
    pub planned_route: Option<Route>,
}

/// Returns the reason why a lock implementation cannot run a workload, if there is one.
fn not_here(peer: Peer, workload: Workload) -> Option<String> {
    let name = workload.name();
    match workload.needs() {
        Needs::Sessions if !peer.has_sessions() => Some(format!(
            "{name} needs sessions that are renewed, which this service lacks"
        )),
        Needs::Lockd if peer.service() != Service::Cell => {
            Some(format!("{name} is implemented only for lockd"))
        }
        _ => None,
    }
}

impl Row {
    #[must_use]
    pub fn new(peer: Peer, workload: Workload, clients: u64) -> Row {
        Row {
            peer,
            peer_version: None,
            workload,
            clients,
            grant_is_in: peer.grant_is_in(),
            tokens: peer.has_tokens(),
            not_measured: not_here(peer, workload),
            jvm_warmup: None,
            warnings: Vec::new(),
            median_round: None,
            rounds: Vec::new(),
            route: None,
            planned_route: None,
        }
    }

    /// Sets the data store and statements that this measurement uses for its writes.
    #[must_use]
    pub fn along(self, route: Route) -> Row {
        Row {
            route: Some(route.summary(self.workload)),
            planned_route: Some(route),
            ..self
        }
    }

    /// Describes this measurement for the progress output.
    #[must_use]
    pub fn describe(&self) -> String {
        format!(
            "{}, {}, {}{}",
            self.peer.name(),
            self.workload.name(),
            several(self.clients, "client"),
            (self.route.as_ref()).map_or(String::new(), |route| format!(", {route}"))
        )
    }

    /// Returns whether the workload's result is a rate of acquire-release cycles.
    pub(super) fn measures_throughput(&self) -> bool {
        self.workload.needs() != Needs::Sessions
    }

    /// Returns each round's cycles a second.
    pub(super) fn rates(&self) -> Vec<f64> {
        self.rounds.iter().map(|round| round.cycles_per_s).collect()
    }

    /// Returns whether two measurements belong in the same result table.
    fn is_comparable_with(&self, other: &Row) -> bool {
        let same_work = match (&self.route, &other.route) {
            (Some(a), Some(b)) => a.upstream == b.upstream && a.ticket_scope == b.ticket_scope,
            _ => self.workload == other.workload,
        };
        same_work && self.clients == other.clients
    }

    /// Formats the lowest and the highest throughput of all rounds.
    fn range(&self) -> String {
        let all = || self.rounds.iter().map(|round| round.cycles_per_s);
        format!(
            "{:.0} - {:.0}",
            all().fold(f64::INFINITY, f64::min),
            all().fold(0.0, f64::max)
        )
    }

    fn find_median(&mut self) {
        let mut order: Vec<usize> = (0..self.rounds.len()).collect();
        let cycles = |&index: &usize| self.rounds[index].cycles_per_s;
        order.sort_by(|a, b| cycles(a).total_cmp(&cycles(b)));
        self.median_round = order.get(order.len().saturating_sub(1) / 2).copied();
    }

    fn find_warnings(&mut self) {
        if self.rounds.is_empty() || !self.measures_throughput() {
            return;
        }
        if let Some(warmup) = &self.jvm_warmup
            && let Some(reason) = &warmup.cut_short
        {
            self.warnings.push(format!(
                "the JVM's warm-up was cut short after {:.1} s, so the rate may be too low: \
                 {reason}",
                warmup.duration_s
            ));
        }
        if let Some((early, late)) = trend::clear_rise(&self.rates()) {
            self.warnings.push(format!(
                "the rounds rose from {early:.0} to {late:.0} cycles/s, so the median may be too \
                 low: raise --warmup, and use an idle machine"
            ));
        }
    }

    fn median(&self) -> Option<&Report> {
        self.rounds.get(self.median_round?)
    }

    /// Returns whether every round ran and completed its workload.
    fn is_measured(&self) -> bool {
        let mut rounds = self.rounds.iter();
        self.not_measured.is_none() && rounds.all(|round| round.failure().is_none())
    }

    fn shares_session(&self) -> bool {
        self.rounds.iter().any(|round| round.shared_session)
    }

    fn violations(&self) -> u64 {
        self.rounds.iter().map(|round| round.violations).sum()
    }
}

impl Comparison {
    /// Builds the result. `all_asked_for` is whether the lock implementations were chosen by name.
    #[must_use]
    pub fn new(mut rows: Vec<Row>, disk: SyncLatency, all_asked_for: bool) -> Comparison {
        rows.iter_mut().for_each(Row::find_median);
        rows.iter_mut().for_each(Row::find_warnings);
        Comparison {
            schema: SCHEMA,
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::describe(),
            disk_sync_us: disk,
            rows,
            left_behind: None,
            all_asked_for,
        }
    }

    /// Returns whether there were no violations and lockd completed its workloads.
    #[must_use]
    pub fn passed(&self) -> bool {
        let mut rounds = self.rows.iter().flat_map(|row| &row.rounds);
        rounds.all(Report::passed)
    }

    /// Returns whether lockd and every lock implementation chosen by name were measured, and
    /// nothing was left behind on user-supplied servers.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let needed = |row: &&Row| self.all_asked_for || row.peer.service() == Service::Cell;
        let mut needed = self.rows.iter().filter(needed);
        needed.all(Row::is_measured) && self.left_behind.is_none()
    }
}

#[cfg(test)]
mod tests;
