//! The Prometheus metrics of a gateway. Each is an atomic number, or is touched only when tickets
//! are presented or something is refused. Labels have few values, all of them from the
//! configuration or from this program, except for those of `stale_locks`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use super::Side;
use super::stale_locks::StaleLocks;
use crate::config::Policy;
use crate::net::tls::chain::Certificate;
use crate::net::wire::Traffic;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabel {
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    code: String,
    locks: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HolderLabels {
    side: &'static str,
    locks: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CertificateLabel {
    certificate: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ChainLabels {
    server: String,
    depth: usize,
}

/// The outcome of presenting tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Admitted,
    /// The tickets were admitted, and shut out a lower token that had been admitted before.
    Advanced,
    /// The tickets were refused with this error code.
    Refused(&'static str),
}

impl Outcome {
    fn label(self) -> OutcomeLabel {
        let outcome = match self {
            Outcome::Admitted => "admitted",
            Outcome::Advanced => "advanced",
            Outcome::Refused(code) => code,
        };
        OutcomeLabel { outcome }
    }
}

pub struct Metrics {
    registry: Registry,
    pub(crate) connections: Gauge,
    /// The most clients that `connections` and the limit on open files allow at once.
    pub(super) connections_max: Gauge,
    /// How often the number of clients has risen to `connections_max`.
    pub(super) limit_reached: Counter,
    pub(crate) accepted: Counter,
    pub(crate) traffic: Traffic,
    /// The number of connections that have admitted tickets.
    pub(crate) sessions: Gauge,
    admissions: Family<OutcomeLabel, Histogram>,
    /// How often the gateway has terminated stale writers that blocked an admission.
    pub evictions: Counter,
    pub(super) fenced_transactions: Counter,
    pub(super) ended_connections: Counter,
    ended_holders: Family<HolderLabels, Counter>,
    idle_holders: Family<HolderLabels, Counter>,
    stale_locks: Arc<StaleLocks>,
    refusals: Family<RefusalLabels, Counter>,
    eager: Histogram,
    /// The number of marks that remained in the fence after the last complete cleanup of old marks.
    pub(crate) marks: Gauge,
    pub(crate) swept_marks: Counter,
    sweeps: Family<OutcomeLabel, Histogram>,
    expiries: Family<CertificateLabel, Gauge>,
    /// The validity periods of the certificates in the servers' chains.
    upstream_starts: Family<ChainLabels, Gauge>,
    upstream_expiries: Family<ChainLabels, Gauge>,
    /// Whether the server, and the lock service, could be reached when they were last tried.
    pub(crate) server_up: Gauge,
    pub(crate) cell_up: Gauge,
    /// How often the gateway has switched to another primary, or to a restarted one.
    pub(crate) primary_changes: Counter,
    /// Whether holders wait because the primary does not confirm in time that it is still the one.
    pub(super) primary_unconfirmed: Gauge,
    /// The time that the last probe for a term took, in seconds.
    pub(super) probe: Gauge<f64, AtomicU64>,
    /// The number of problems that `gateway check` would report.
    pub(crate) problems: Gauge,
    /// Whether the last periodic check of the fence failed to finish.
    pub(super) fence_unchecked: Gauge,
    /// Whether writes would bypass the fence.
    pub(crate) fence_open: Gauge,
    /// For an HTTP upstream: whether this is the active gateway.
    pub active: Gauge,
    /// For an HTTP upstream: writes with an unknown outcome.
    pub doubts: Counter,
    /// For an HTTP upstream: the number of locks whose newer tokens wait for a write with an
    /// unknown outcome.
    pub quarantined: Gauge,
}

/// Builds a latency histogram with doubling buckets from 0.1 ms to 26 s.
fn times() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 19))
}

/// Builds a histogram with buckets from 10 ms to 44 minutes.
fn sweep_times() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 4.0, 10))
}

impl Metrics {
    pub(super) fn new(kind: &'static str, policy: Policy) -> Metrics {
        let labels = [("upstream", kind), ("policy", policy_label(policy))];
        let labels = labels.map(|(name, value)| (Cow::Borrowed(name), Cow::Borrowed(value)));
        let registry = Registry::with_prefix_and_labels("lockd_gateway", labels.into_iter());
        let mut metrics = Metrics {
            registry,
            connections: Gauge::default(),
            connections_max: Gauge::default(),
            limit_reached: Counter::default(),
            accepted: Counter::default(),
            traffic: Traffic::default(),
            sessions: Gauge::default(),
            admissions: Family::new_with_constructor(times),
            evictions: Counter::default(),
            fenced_transactions: Counter::default(),
            ended_connections: Counter::default(),
            ended_holders: Family::default(),
            idle_holders: Family::default(),
            stale_locks: Arc::default(),
            refusals: Family::default(),
            eager: times(),
            marks: Gauge::default(),
            swept_marks: Counter::default(),
            sweeps: Family::new_with_constructor(sweep_times),
            expiries: Family::default(),
            upstream_starts: Family::default(),
            upstream_expiries: Family::default(),
            server_up: Gauge::default(),
            cell_up: Gauge::default(),
            primary_changes: Counter::default(),
            primary_unconfirmed: Gauge::default(),
            probe: Gauge::default(),
            problems: Gauge::default(),
            fence_unchecked: Gauge::default(),
            fence_open: Gauge::default(),
            active: Gauge::default(),
            doubts: Counter::default(),
            quarantined: Gauge::default(),
        };
        metrics.register();
        metrics.register_use();
        lockd_runtime::logging::register_metrics(&mut metrics.registry);
        metrics.register_limit();
        metrics.register_sweep();
        if kind == "http" {
            metrics.register_order();
        }
        metrics
    }

    fn register(&mut self) {
        let all = &mut self.registry;
        all.register(
            "connections",
            "Client connections now",
            self.connections.clone(),
        );
        all.register(
            "accepted",
            "Client connections so far",
            self.accepted.clone(),
        );
        for (name, help, counter) in [
            (
                "received",
                "Bytes received from clients",
                &self.traffic.received,
            ),
            ("sent", "Bytes sent to clients", &self.traffic.sent),
        ] {
            all.register_with_unit(name, help, Unit::Bytes, counter.clone());
        }
        let help = "Client connections that carry tickets now";
        all.register("sessions", help, self.sessions.clone());
        let help = "Time to admit a ticket; outcome \"advanced\": the ticket raised its lock's \
                    highest token, which includes the wait for older writers";
        all.register_with_unit("admission", help, Unit::Seconds, self.admissions.clone());
        let help =
            "Times that old holders' sessions were terminated because they blocked a newer holder";
        all.register("evictions", help, self.evictions.clone());
        let help = "Tickets and writes refused, by code and by the guard rule's locks";
        all.register("refusals", help, self.refusals.clone());
        let help = "Time from a new grant until eager fencing has shut out the lock's old holder";
        all.register_with_unit("eager_close", help, Unit::Seconds, self.eager.clone());
        let help = "Whether the server could be reached when it was last tried";
        all.register("server_up", help, self.server_up.clone());
        let help = "Whether the lock service could be reached when it was last tried";
        all.register("cell_up", help, self.cell_up.clone());
        let help = "Switches to another primary, or to a restarted one";
        all.register("primary_changes", help, self.primary_changes.clone());
        let help = "Whether lock holders wait because the primary takes no writes, or answers too \
                    slowly to rule out a failover";
        all.register(
            "primary_unconfirmed",
            help,
            self.primary_unconfirmed.clone(),
        );
        let help = "Latency of the last check that the database is still the primary";
        all.register_with_unit("probe", help, Unit::Seconds, self.probe.clone());
        let (name, help) = (
            "certificate_expiry_timestamp",
            "Unix time of a certificate's expiry",
        );
        all.register_with_unit(name, help, Unit::Seconds, self.expiries.clone());
        for (end, times) in [
            ("start", &self.upstream_starts),
            ("expiry", &self.upstream_expiries),
        ] {
            let name = format!("upstream_certificate_{end}_timestamp");
            let help = format!("Unix time of the {end} of a certificate in a server's chain");
            all.register_with_unit(name, help, Unit::Seconds, times.clone());
        }
        let help = "Problems that `gateway check` would report now";
        all.register("problems", help, self.problems.clone());
        let help = "Whether the last periodic check of the fence failed to finish";
        all.register("fence_unchecked", help, self.fence_unchecked.clone());
        let help = "Whether the fence has a hole that stale writes could pass, so that the gateway \
                    refuses clients; see `gateway check`";
        all.register("fence_open", help, self.fence_open.clone());
    }

    fn register_use(&mut self) {
        let all = &mut self.registry;
        let help = "SQL transactions that ran under a ticket";
        all.register(
            "fenced_transactions",
            help,
            self.fenced_transactions.clone(),
        );
        let help = "SQL connections of old holders that were ended to admit a newer holder";
        all.register("ended_connections", help, self.ended_connections.clone());
        let help = "Old holders that lost a transaction or a statement to a newer holder; the \
                    gateways of both may count one, each under its side";
        all.register("ended_holders", help, self.ended_holders.clone());
        let help = "Old holders that lost an idle connection to a newer holder, by side";
        all.register("idle_holders", help, self.idle_holders.clone());
        all.register_collector(Box::new(Arc::clone(&self.stale_locks)));
    }

    fn register_limit(&mut self) {
        let all = &mut self.registry;
        let help = "Most client connections that `connections` and the limit on open files allow";
        all.register("connections_max", help, self.connections_max.clone());
        let help = "Times that the client connections have risen to their maximum";
        all.register("connection_limit_reached", help, self.limit_reached.clone());
    }

    fn register_sweep(&mut self) {
        let all = &mut self.registry;
        let help = "Locks whose highest token (mark) the fence stored after its last complete \
                    cleanup (sweep)";
        all.register("marks", help, self.marks.clone());
        let help = "Records of released locks (old marks) that this gateway has removed from the \
                    fence";
        all.register("swept_marks", help, self.swept_marks.clone());
        let help = "Duration of the cleanups (sweeps) that remove the fence's records of released \
                    locks";
        all.register_with_unit("sweep", help, Unit::Seconds, self.sweeps.clone());
    }

    fn register_order(&mut self) {
        let all = &mut self.registry;
        all.register(
            "active",
            "Whether this is the active gateway, the only one that forwards guarded writes to the \
             HTTP server",
            self.active.clone(),
        );
        let help = "Writes to the HTTP server that got no final answer, so that their outcome is \
                    unknown";
        all.register("doubts", help, self.doubts.clone());
        let help = "Locks whose newer tokens wait for a write with an unknown outcome";
        all.register("quarantined", help, self.quarantined.clone());
    }

    /// Replaces the expiry times of the certificates, by label.
    pub(crate) fn set_expiries(&self, expiries: &BTreeMap<&'static str, i64>) {
        self.expiries.clear();
        for (&certificate, &until) in expiries {
            let label = CertificateLabel { certificate };
            self.expiries.get_or_create(&label).set(until);
        }
    }

    /// Replaces the validity periods of the chains in use, by server.
    pub(crate) fn set_server_chains(&self, chains: &BTreeMap<String, Vec<Certificate>>) {
        self.upstream_starts.clear();
        self.upstream_expiries.clear();
        for (server, chain) in chains {
            for certificate in chain {
                let (server, depth) = (server.clone(), certificate.depth);
                let labels = ChainLabels { server, depth };
                let (start, expiry) = (certificate.start, certificate.validity.timestamp());
                self.upstream_starts.get_or_create(&labels).set(start);
                self.upstream_expiries.get_or_create(&labels).set(expiry);
            }
        }
    }

    /// Records an admission's outcome and duration.
    pub(crate) fn admission(&self, outcome: Outcome, took: Duration) {
        let times = self.admissions.get_or_create(&outcome.label());
        times.observe(took.as_secs_f64());
    }

    /// Records the time from a grant until eager fencing had shut out the lock's older tokens.
    pub(crate) fn closed_early(&self, took: Duration) {
        self.eager.observe(took.as_secs_f64());
    }

    /// Records the outcome and duration of a cleanup of old marks.
    pub(crate) fn sweep(&self, is_complete: bool, took: Duration) {
        let outcome = if is_complete { "complete" } else { "failed" };
        let times = self.sweeps.get_or_create(&OutcomeLabel { outcome });
        times.observe(took.as_secs_f64());
    }

    pub(super) fn refused(&self, code: &str, lock: &str, locks: &str) {
        if code == "FN001" && !lock.is_empty() {
            self.stale_locks.note(lock, locks);
        }
        self.refusals.get_or_create(&labels(code, locks)).inc();
    }

    pub(super) fn idle_holder(&self, side: Side, locks: &str) {
        let labels = holder_labels(side, locks);
        self.idle_holders.get_or_create(&labels).inc();
    }

    pub(super) fn ended_holder(&self, side: Side, lock: &str, locks: &str) {
        self.stale_locks.note(lock, locks);
        let labels = holder_labels(side, locks);
        self.ended_holders.get_or_create(&labels).inc();
    }

    /// Creates the counters of accidents, at zero. Prometheus would miss the first increase
    /// of a series that starts at one.
    pub(super) fn expect_refusals(&self, locks: &str) {
        for code in ["FN001", "FN004"] {
            drop(self.refusals.get_or_create(&labels(code, locks)));
        }
        for side in [Side::Holder, Side::Successor] {
            for holders in [&self.ended_holders, &self.idle_holders] {
                drop(holders.get_or_create(&holder_labels(side, locks)));
            }
        }
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }
}

pub(super) fn policy_label(policy: Policy) -> &'static str {
    match policy {
        Policy::Require => "require",
        Policy::Observe => "observe",
    }
}

fn holder_labels(side: Side, locks: &str) -> HolderLabels {
    HolderLabels {
        side: side.label(),
        locks: locks.to_owned(),
    }
}

fn labels(code: &str, locks: &str) -> RefusalLabels {
    RefusalLabels {
        code: code.to_owned(),
        locks: locks.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prometheus_client::encoding::prometheus_text;

    use super::*;

    #[test]
    fn the_metrics_match_the_documentation() {
        // Only the HTTP backend registers every metric.
        let metrics = Metrics::new("http", Policy::Require);
        metrics.admission(Outcome::Admitted, Duration::ZERO);
        metrics.sweep(true, Duration::ZERO);
        metrics.expect_refusals("other");
        metrics.set_expiries(&BTreeMap::from([("cell", 1)]));
        let made = rcgen::generate_simple_self_signed(["db".to_owned()]).unwrap();
        let chain = Vec::from_iter(Certificate::parse(0, made.cert.der()));
        metrics.set_server_chains(&BTreeMap::from([("db:5432".to_owned(), chain)]));
        let mut text = String::new();
        prometheus_text::encode(&mut text, metrics.registry()).unwrap();
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let names = types.filter_map(|line| line.split(' ').next());
        let printed: BTreeSet<_> = names.map(str::to_owned).collect();
        let page = include_str!("../../../../docs/reference/metrics.md");
        let (_, page) = page
            .split_once("names begin with `lockd_gateway_`")
            .unwrap();
        let (page, _) = page.split_once("\n#").unwrap();
        let rows = page.lines().filter(|line| line.starts_with("| `"));
        let names = rows.filter_map(|row| row.split('|').nth(1));
        let names = names.flat_map(|cell| cell.split('`').skip(1).step_by(2));
        let documented: BTreeSet<_> = names.map(|name| format!("lockd_gateway_{name}")).collect();
        assert_eq!(printed, documented);
    }
}
