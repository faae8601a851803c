//! Names a node's metrics for Prometheus. `docs/reference/metrics.md` lists them all; a test
//! compares the two.

use std::borrow::Cow;
use std::time::SystemTime;

use lockd_core::node::metrics::{JobMetrics, Metrics, RefusalKind};
use lockd_core::node::quota::QuotaKind;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use super::jobs::ByLock;
use super::usage::ByIdentity;
use super::{Label, Shared};

/// Builds a registry with the current values of all metrics.
pub(super) fn registry(
    metrics: &Metrics,
    jobs: Option<Vec<JobMetrics>>,
    shared: &Shared,
) -> Registry {
    let status = &metrics.status;
    let labels = [
        ("cell", status.cell.to_string()),
        ("node", status.node.to_string()),
    ];
    let labels = labels.map(|(name, value)| (Cow::Borrowed(name), Cow::Owned(value)));
    let mut all = Registry::with_prefix_and_labels("lockd_node", labels.into_iter());
    for (name, help, value) in states(metrics) {
        all.register(name, help, ConstGauge::new(value));
    }
    for (name, help, value) in sizes(metrics) {
        all.register_with_unit(name, help, Unit::Bytes, ConstGauge::new(value));
    }
    for (name, help, value) in counts(metrics) {
        all.register(name, help, ConstCounter::new(value));
    }
    let help = "Time until a restored cell grants locks again; 0 if it is not paused";
    let pause = ConstGauge::new(metrics.pause.map_or(0, |left| left.0 / 1000 + 1));
    all.register_with_unit("pause_remaining", help, Unit::Seconds, pause);
    let help = "Grants that ended without a release by their holder";
    all.register("losses", help, losses(metrics));
    let help = "Requests refused by this node";
    all.register("refusals", help, refusals(metrics));
    let help = "Requests and connections that each quota refused";
    all.register("quota_refusals", help, quota_refusals(metrics));
    all.register_collector(Box::new(ByIdentity(metrics.usage.clone())));
    let help = "Client connections now, by transport";
    all.register("transport_connections", help, shared.connections.clone());
    let help = "TCP connections that this node relays to the leader now";
    all.register("relayed_connections", help, shared.relays.clone());
    register_peers(&mut all, metrics);
    lockd_runtime::logging::register_metrics(&mut all);
    let help = "Duration of a write to the replicated log, including its sync to disk";
    let writes = shared.log_writes.clone();
    all.register_with_unit("log_write", help, Unit::Seconds, writes);
    let help = "Unix time at which each certificate of the node expires";
    let ends = shared.certificates.clone();
    all.register_with_unit("certificate_expiry_timestamp", help, Unit::Seconds, ends);
    let started = shared.started.duration_since(SystemTime::UNIX_EPOCH);
    let started = ConstGauge::new(started.map_or(0, |time| time.as_secs()));
    let help = "Unix time at which the node started";
    all.register_with_unit("start_timestamp", help, Unit::Seconds, started);
    let version = vec![("version", status.program.clone())];
    all.register("build", "Version of the node's program", Info::new(version));
    let help = "Whether this scrape has the metrics of all jobs, which only the leader exports";
    let listed = ConstGauge::new(u64::from(jobs.is_some()));
    all.register("jobs_listed", help, listed);
    all.register_collector(Box::new(ByLock {
        jobs: jobs.unwrap_or_default(),
        expired: metrics.expired_locks.clone(),
    }));
    all
}

/// One metric: its name, help text and value.
type Row = (&'static str, &'static str, u64);

fn states(metrics: &Metrics) -> Vec<Row> {
    let status = &metrics.status;
    let leader = status.leader.map_or(0, |node| node.0);
    let log = (status.log_end + 1).saturating_sub(status.log_first);
    vec![
        (
            "leading",
            "Whether the node leads",
            metrics.established.into(),
        ),
        (
            "leader",
            "Number of the leader that this node knows; 0 if it knows none",
            leader,
        ),
        (
            "voting",
            "Whether the node is a voting member of the cell",
            status.votes.into(),
        ),
        (
            "epoch",
            "Epoch of the cell's membership: a number that rises with each change of members",
            status.epoch.into(),
        ),
        ("connections", "Client connections now", metrics.connections),
        ("sessions", "Sessions of the cell", status.sessions),
        ("locks", "Locks that are held or waited for", status.locks),
        ("holds", "Grants that are held", metrics.holds),
        ("waiters", "Acquisitions that wait", metrics.waiters),
        ("jobs", "Scheduled jobs on record", metrics.jobs),
        (
            "pending_renewals",
            "Session renewals that wait until a quorum of nodes has confirmed the leader",
            metrics.pending_renewals,
        ),
        (
            "pending_queries",
            "Queries that wait until a quorum of nodes has confirmed the leader",
            metrics.pending_queries,
        ),
        (
            "missing_entries",
            "Committed log entries that this node has not applied yet",
            metrics.missing,
        ),
        (
            "log_entries",
            "Entries in this node's copy of the replicated log",
            log,
        ),
    ]
}

fn sizes(metrics: &Metrics) -> [Row; 4] {
    [
        (
            "state",
            "Estimated memory of all sessions, locks and waits",
            metrics.state_bytes,
        ),
        (
            "pending_commands",
            "Size of the requests that wait to be written to the replicated log",
            metrics.pending_bytes,
        ),
        (
            "snapshot",
            "Size of the newest snapshot",
            metrics.snapshot_bytes,
        ),
        (
            "log",
            "Size of the log since the newest snapshot was begun",
            metrics.log_bytes,
        ),
    ]
}

fn counts(metrics: &Metrics) -> Vec<Row> {
    let (status, counts) = (&metrics.status, &metrics.counts);
    vec![
        ("accepted", "Client connections so far", metrics.accepted),
        ("grants", "Locks granted", counts.grants),
        ("waits", "Acquisitions that had to wait", counts.waits),
        (
            "expired_sessions",
            "Sessions that were not renewed in time",
            counts.expired_sessions,
        ),
        (
            "late_renewals",
            "Session renewals after more than half of the TTL, or late after a change of leader",
            counts.late_renewals,
        ),
        (
            "elections",
            "Leader elections in the cell, including those that nobody won",
            status.round,
        ),
        (
            "confirm_rounds",
            "Rounds in which a quorum confirmed the leader, for session renewals and queries",
            counts.confirm_rounds,
        ),
        (
            "decided_entries",
            "Log entries that this node knows to be committed",
            status.decided,
        ),
        (
            "applied_entries",
            "Log entries that this node has applied to its lock state",
            status.applied,
        ),
        (
            "damages",
            "Damaged records found on the disk",
            status.damaged,
        ),
        ("repairs", "Damaged records repaired", status.repaired),
    ]
}

fn losses(metrics: &Metrics) -> Family<Label, Counter> {
    let counts = &metrics.counts;
    let reasons = [
        ("expired", counts.expired_grants),
        ("broken", counts.broken_grants),
    ];
    counters("reason", reasons)
}

fn refusals(metrics: &Metrics) -> Family<Label, Counter> {
    let count = |kind: RefusalKind| (kind.word(), metrics.refusals.count(kind));
    counters("reason", RefusalKind::ALL.map(count))
}

fn quota_refusals(metrics: &Metrics) -> Family<Label, Counter> {
    let count = |kind: QuotaKind| (kind.name(), metrics.counts.quota_refusals[kind as usize]);
    counters("quota", QuotaKind::ALL.map(count))
}

fn counters<const N: usize>(
    label: &'static str,
    values: [(&'static str, u64); N],
) -> Family<Label, Counter> {
    let family = Family::<Label, Counter>::default();
    for (which, value) in values {
        let labels = [(label, which.to_owned())];
        family.get_or_create(&labels).inc_by(value);
    }
    family
}

/// Registers metrics for each peer's replication lag and time since its last message, as seen by
/// the leader.
fn register_peers(all: &mut Registry, metrics: &Metrics) {
    let status = &metrics.status;
    let lag = Family::<Label, Gauge>::default();
    let silence = Family::<Label, Gauge<f64, std::sync::atomic::AtomicU64>>::default();
    for peer in &status.others {
        let label = [("peer", peer.node.to_string())];
        let entries = status.log_end.saturating_sub(peer.durable);
        let entries = i64::try_from(entries).unwrap_or(i64::MAX);
        lag.get_or_create(&label).set(entries);
        if let Some(silent) = peer.silent {
            let seconds = std::time::Duration::from(silent).as_secs_f64();
            silence.get_or_create(&label).set(seconds);
        }
    }
    let help = "Log entries that another node has not stored on its disk yet";
    all.register("peer_lag_entries", help, lag);
    let help = "Time since the leader received the last message from another node";
    all.register_with_unit("peer_silence", help, Unit::Seconds, silence);
}
