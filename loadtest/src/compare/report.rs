//! The result of a comparison: a table for people, and JSON with a version.

mod writes;

use std::fmt;

use lockd_harness::names::Named as _;
use serde::Serialize;

use super::trend;
use super::warmup::JvmWarmup;
use crate::machine::{Machine, SyncLatency};
use crate::peer::{Peer, Service, version};
use crate::run::choice::Needs;
use crate::run::latency::milliseconds;
use crate::run::report::{OpenLoop, Report, several};
use crate::run::scene::route::{Route, RouteSummary};
use crate::run::scene::special::NamedValue;
use crate::run::workload::Workload;
use crate::table::Table;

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

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rows in self.rows.chunk_by(Row::is_comparable_with) {
            write_table(f, rows)?;
        }
        let measured = self.rows.iter().filter(|row| !row.rounds.is_empty());
        let versions = version::line(measured.map(|row| (row.peer.name(), &row.peer_version)));
        writeln!(f, "{versions}")?;
        let busiest = self.rows.iter().flat_map(|row| &row.rounds);
        let busiest = busiest
            .map(|round| round.other_load_cores)
            .fold(0.0, f64::max);
        writeln!(
            f,
            "machine: {} cores, at most {busiest:.2} of them busy with other work; its disk sync \
             p50 {:.0} us, p99 {:.0} us",
            self.machine.cores, self.disk_sync_us.p50, self.disk_sync_us.p99
        )?;
        if let Some(left) = &self.left_behind {
            writeln!(f, "{left}")?;
        }
        self.write_verdict(f)
    }
}

impl Comparison {
    fn write_verdict(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let violations: u64 = self.rows.iter().map(Row::violations).sum();
        if violations == 0 {
            return write!(f, "0 violations");
        }
        write!(f, "FAILED: {violations} violations, the first of each:")?;
        for row in &self.rows {
            let rounds = || row.rounds.iter();
            if let Some(story) = rounds().flat_map(|round| &round.violation_details).next() {
                write!(f, "\n{}: {story}", row.describe())?;
            }
            if let Some(story) = rounds().flat_map(|round| &round.histories.refused).next() {
                write!(f, "\n{}, not linearizable: {story}", row.describe())?;
            }
        }
        Ok(())
    }
}

/// Writes the rows of one workload and number of clients.
fn write_table(f: &mut fmt::Formatter<'_>, rows: &[Row]) -> fmt::Result {
    let Some(first) = rows.first() else {
        return Ok(());
    };
    let clients = describe_clients(first.clients, rows);
    if let Some(route) = &first.route {
        let scope = route.ticket_scope.name();
        writeln!(f, "writes to {}, {scope} scope, {clients}", route.upstream)?;
        return writeln!(f, "{}", writes::table(rows));
    }
    writeln!(f, "{}, {clients}", first.workload.name())?;
    let metrics = rows.iter().map(|row| row.median().map(Report::metrics));
    let metrics: Vec<Vec<NamedValue>> = metrics.map(Option::unwrap_or_default).collect();
    if metrics.iter().any(|metrics| !metrics.is_empty()) {
        return writeln!(f, "{}", metrics_table(rows, &metrics));
    }
    writeln!(f, "{}", cycles_table(rows, first.workload.is_contended()))
}

/// Describes a table's clients. If they share a session, names the peers in which they cannot.
fn describe_clients(count: u64, rows: &[Row]) -> String {
    let clients = several(count, "client");
    if !rows.iter().any(Row::shares_session) {
        return clients;
    }
    let apart = rows
        .iter()
        .filter(|row| !row.rounds.is_empty() && !row.shares_session());
    let apart = Vec::from_iter(apart.map(|row| row.peer.name())).join(", ");
    match apart.is_empty() {
        true => format!("{clients} in one session"),
        false => format!("{clients} in one session ({apart}: a connection for each client)"),
    }
}

/// Builds the table of a workload that has its own metrics.
fn metrics_table(rows: &[Row], metrics: &[Vec<NamedValue>]) -> Table {
    let longest = metrics.iter().max_by_key(|metrics| metrics.len());
    let names = Vec::from_iter(longest.into_iter().flatten().map(|metric| metric.name));
    let mut table = Table::default().left(&[""]).left(&names);
    for (row, metrics) in rows.iter().zip(metrics) {
        if !metrics.is_empty() {
            let values = metrics.iter().map(|metric| metric.value.clone());
            table.row([row.peer.name()].into_iter().chain(values));
        }
        add_trouble(&mut table, row);
    }
    table
}

fn cycles_table(rows: &[Row], contended: bool) -> Table {
    let mut table = Table::default().left(&[""]).right(&[
        "cycles/s\nmedian",
        "all rounds\nmin - max",
        "acquire\np50",
        "acquire\np99",
        "CPU us/cycle\nservers",
        "CPU us/cycle\nclient",
        "violations",
    ]);
    if contended {
        table = table.right(&["client's cycles\nmin - max", "Jain", "longest\nwait"]);
    }
    let mut table = table.left(&["a grant is in"]);
    for row in rows {
        if let Some(round) = row.median() {
            table.row(cycles_cells(row, round));
        }
        add_trouble(&mut table, row);
    }
    table
}

fn cycles_cells(row: &Row, round: &Report) -> Vec<String> {
    let servers = round.cpu_us_per_cycle.servers;
    let mut cells = vec![
        row.peer.name(),
        format!("{:.0}", round.cycles_per_s),
        row.range(),
        milliseconds(round.acquire_us.p50),
        milliseconds(round.acquire_us.p99),
        servers.map_or_else(|| "unknown".to_owned(), |cpu| format!("{cpu:.1}")),
        format!("{:.1}", round.cpu_us_per_cycle.client),
        row.violations().to_string(),
    ];
    if row.workload.is_contended() {
        let cycles = round.cycles_per_client;
        cells.extend([
            format!("{} - {}", cycles.min, cycles.max),
            format!("{:.3}", round.fairness_jain),
            milliseconds(round.worst_client_gap_ms * 1e3),
        ]);
    }
    cells.push(row.grant_is_in.to_owned());
    cells
}

/// Warns if the load generator was saturated, or requests were late or skipped.
fn add_load_warnings(table: &mut Table, row: &Row) {
    let rounds = row.rounds.len();
    let saturated = row.rounds.iter().filter(|round| round.generator.saturated);
    let saturated = saturated.count();
    if saturated > 0 {
        let warning = format!(
            "the load generator was saturated in {saturated} of {rounds} rounds: the service may \
             do more"
        );
        table.note("", warning);
    }
    let schedules = || {
        row.rounds
            .iter()
            .filter_map(|round| round.open_loop.as_ref())
    };
    let sum = |count: fn(&OpenLoop) -> u64| schedules().map(count).sum::<u64>();
    let (due, late, skipped) = (sum(|it| it.due), sum(|it| it.late), sum(|it| it.skipped));
    if late + skipped > 0 {
        let warning = format!("{due} requests were due, {late} began late, {skipped} never began");
        table.note("", warning);
    }
}

/// Adds a row's errors and warnings to the table.
fn add_trouble(table: &mut Table, row: &Row) {
    if let Some(reason) = &row.not_measured {
        table.note(&row.peer.name(), format!("not measured: {reason}"));
    }
    for warning in &row.warnings {
        table.note("", format!("WARNING: {warning}"));
    }
    add_load_warnings(table, row);
    for (number, round) in (1..).zip(&row.rounds) {
        let mut note = |text: String| table.note("", format!("round {number}: {text}"));
        for (what, count) in &round.errors {
            note(format!("{count} x {what}"));
        }
        if let Some(failure) = round.failure() {
            let verdict = if round.passed() { "" } else { "FAILED: " };
            note(format!("{verdict}{failure}"));
        }
        let waiting = round.unfinished_clients;
        if waiting > 0 {
            note(format!("{waiting} clients were still waiting at the end"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::Violation;
    use crate::report::page;
    use crate::run::report::Generator;
    use crate::run::report::tests::{late_schedule, report};
    use crate::table::tests::without_padding;

    fn disk() -> SyncLatency {
        SyncLatency {
            p50: 100.0,
            p99: 200.0,
            filesystem: "ext4 on /dev/vda1".to_owned(),
        }
    }

    /// Builds a row whose rounds have these throughputs.
    fn row(peer: Peer, throughputs: &[f64]) -> Row {
        let round = |&cycles_per_s: &f64| Report {
            driver: peer.name(),
            cycles_per_s,
            ..report()
        };
        Row {
            rounds: throughputs.iter().map(round).collect(),
            ..Row::new(peer, Workload::Contended, 16)
        }
    }

    fn of(rows: Vec<Row>) -> Comparison {
        Comparison::new(rows, disk(), false)
    }

    #[test]
    fn table_shows_the_round_of_median_throughput() {
        for (throughputs, median) in [
            (&[30.0, 10.0, 20.0][..], Some(2)),
            (&[30.0, 10.0], Some(1)),
            (&[7.0], Some(0)),
            (&[], None),
        ] {
            let comparison = of(vec![row(Peer::Redis, throughputs)]);
            assert_eq!(comparison.rows[0].median_round, median, "{throughputs:?}");
        }
        let text = without_padding(&of(vec![row(Peer::Redis, &[30.0, 10.0, 20.0])]));
        assert!(text.contains("redis 20 10 - 30 "), "{text}");
    }

    #[test]
    fn unmeasured_peer_fails_only_if_chosen_by_name() {
        let missing = || Row {
            not_measured: Some("no Redis server is installed".to_owned()),
            ..row(Peer::Redis, &[])
        };
        let comparison = of(vec![row(Peer::Lockd, &[1.0]), missing()]);
        let text = comparison.to_string();
        let line = "redis  not measured: no Redis server is installed";
        assert!(text.contains(line), "{text}");
        assert!(comparison.passed() && comparison.is_complete());
        let rows = vec![row(Peer::Lockd, &[1.0]), missing()];
        assert!(!Comparison::new(rows, disk(), true).is_complete());
        let without_lockd = Row {
            not_measured: Some("the cell elected no leader".to_owned()),
            ..row(Peer::Lockd, &[])
        };
        assert!(!of(vec![without_lockd]).is_complete());
    }

    #[test]
    fn zero_cycles_fail_only_lockd_or_a_named_peer() {
        let still = |peer| {
            let mut still = row(peer, &[0.0]);
            still.rounds[0].cycles = 0;
            still
        };
        let of_a_peer = || vec![row(Peer::Lockd, &[1.0]), still(Peer::MariadbInsert)];
        let comparison = of(of_a_peer());
        assert!(comparison.passed() && comparison.is_complete());
        let text = comparison.to_string();
        assert!(text.contains("round 1: no cycle completed"), "{text}");
        let asked_for = Comparison::new(of_a_peer(), disk(), true);
        assert!(asked_for.passed() && !asked_for.is_complete());
        assert!(!of(vec![still(Peer::LockdDefaults)]).passed());
        let of_lockd = of(vec![still(Peer::Lockd)]);
        assert!(!of_lockd.passed());
        assert!(of_lockd.to_string().contains("FAILED: no cycle completed"));
    }

    #[test]
    fn row_warns_of_saturation_and_late_requests() {
        let mut busy = row(Peer::Redis, &[1.0, 2.0]);
        busy.rounds[1].generator = Generator::new(0.99, None);
        busy.rounds[0].open_loop = Some(late_schedule());
        let text = of(vec![busy]).to_string();
        for part in [
            "saturated in 1 of 2 rounds: the service may do more",
            "2500 requests were due, 7 began late, 1 never began",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn table_json_and_page_warn_of_rising_rounds_and_of_a_short_warmup() {
        let (rising, flat) = ([403.0, 630.0, 1424.0], [2106.0, 2009.0, 1840.0]);
        for (rates, rises, is_cut) in [(rising, true, false), (flat, false, true)] {
            let mut row = row(Peer::ZookeeperCurator, &rates);
            row.peer_version = Some("ZooKeeper 3.8.0".to_owned());
            row.jvm_warmup = Some(JvmWarmup {
                duration_s: 60.0,
                cycles_per_s: Vec::new(),
                cut_short: is_cut.then(|| "a reason".to_owned()),
            });
            let comparison = of(vec![row]);
            let json = serde_json::to_string(&comparison).unwrap();
            let page = page::html(&(&comparison).into());
            for text in [comparison.to_string(), json, page] {
                assert!(text.contains("ZooKeeper 3.8.0"), "{text}");
                assert_eq!(text.contains("the rounds rose from"), rises, "{text}");
                assert_eq!(text.contains("cut short after 60.0 s"), is_cut, "{text}");
            }
        }
    }

    #[test]
    fn single_violation_fails_and_shows_its_history() {
        let mut violated = row(Peer::Redis, &[1.0, 2.0]);
        violated.rounds[1].violations = 3;
        violated.rounds[1].violation_details.push(Violation {
            what: "exclusion: broken".into(),
            history: vec!["an event".into()],
        });
        let comparison = of(vec![row(Peer::Lockd, &[1.0]), violated]);
        assert!(!comparison.passed());
        let text = comparison.to_string();
        assert!(text.contains("FAILED: 3 violations"), "{text}");
        let story = "redis, contended, 16 clients: exclusion: broken\n    an event";
        assert!(text.contains(story), "{text}");
        let mut refused = row(Peer::Redis, &[1.0]);
        refused.rounds[0].violations = 1;
        refused.rounds[0]
            .histories
            .refused
            .push("lock 0: no order".into());
        let text = of(vec![refused]).to_string();
        let story = "redis, contended, 16 clients, not linearizable: lock 0: no order";
        assert!(text.contains(story), "{text}");
    }

    #[test]
    fn the_fields_of_the_json_keep_their_names() {
        let json = serde_json::to_value(of(vec![row(Peer::Redlock, &[20.0])])).unwrap();
        for (pointer, expected) in [
            ("/schema", 1.into()),
            ("/disk_sync_us/p99", 200.0.into()),
            ("/disk_sync_us/filesystem", "ext4 on /dev/vda1".into()),
            ("/left_behind", serde_json::Value::Null),
            ("/rows/0/peer", "redlock".into()),
            ("/rows/0/workload", "contended".into()),
            ("/rows/0/clients", 16.into()),
            ("/rows/0/grant_is_in", "3 of 5 memories".into()),
            ("/rows/0/tokens", false.into()),
            ("/rows/0/not_measured", serde_json::Value::Null),
            ("/rows/0/median_round", 0.into()),
            ("/rows/0/rounds/0/cycles_per_s", 20.0.into()),
        ] {
            assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
        }
        assert!(json.pointer("/machine/cores").is_some());
    }
}
