//! The resource use of a very full cell, as a table and as versioned JSON.

use std::fmt;

use lockd_client::protocol::client::Status;
use serde::Serialize;

use super::ScaleArgs;
use crate::machine::Machine;
use crate::run::latency::Latency;

/// Version of the report's JSON schema. Fields may be added under the same version, never changed.
pub const SCHEMA: u32 = 1;

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub schema: u32,
    /// Version of the `loadtest` program that wrote the report.
    pub version: &'static str,
    /// The number of locks held during the measurement.
    pub locks: u64,
    /// The number of sessions that held the locks.
    pub sessions: u64,
    /// The number of connections that carried the sessions.
    pub connections: u64,
    /// TTL of the sessions, milliseconds.
    pub ttl_ms: f64,
    /// Sessions opened per second while the cell was filled.
    pub opened_per_s: f64,
    /// Locks acquired per second while the cell was filled.
    pub acquired_per_s: f64,
    /// Latency from requesting a lock to its grant while the cell was being filled, in
    /// microseconds.
    pub acquire_us: Latency,
    /// Memory use of the cell's nodes.
    pub memory: Memory,
    /// Memory of the load generator's process, with all its sessions and lock guards, in bytes.
    pub client_memory_bytes: u64,
    /// The snapshots that the nodes made during the measurement.
    pub snapshots: Vec<Snapshot>,
    pub renewals: Renewals,
    /// The effect of killing the leader on the sessions.
    pub failover: Failover,
    /// Time for the restarted node to catch up, seconds.
    pub restart_s: f64,
    /// The cell's session, lock and token counters before its leader was killed.
    pub before: Counts,
    pub after: Counts,
    /// The number of locks that clients lost at any time during the measurement.
    pub lost: u64,
    /// The machine on which the measurement ran.
    pub machine: Machine,
}

/// Memory use of a node in bytes, averaged over all nodes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Memory {
    /// Memory of a node before any session is opened.
    pub empty: u64,
    pub with_sessions: u64,
    /// Memory of a node once all sessions are open and all locks are held.
    pub with_locks: u64,
    /// Peak memory of any node, reached during a snapshot.
    pub peak: u64,
    /// Additional memory that a node needs per session.
    pub per_session: f64,
    /// Additional memory that a node needs per held lock.
    pub per_lock: f64,
}

/// Statistics of one snapshot, parsed from the log output of the node that made it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Snapshot {
    /// The last log slot that the snapshot covers.
    pub slot: u64,
    pub bytes: u64,
    /// Wall time of the snapshot thread, including its pauses, milliseconds.
    pub took_ms: u64,
}

/// The cost of renewals in an otherwise idle cell.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Renewals {
    /// Renewals per second, computed from the renewal interval.
    pub per_s: f64,
    /// CPU time of all nodes per renewal, microseconds.
    pub servers_us: f64,
    /// CPU time of the load generator's process per session renewal, in microseconds.
    pub client_us: f64,
    /// The number of CPU cores that the nodes used.
    pub servers_cores: f64,
    /// The number of CPU cores that unrelated processes on this machine used.
    pub other_load_cores: f64,
}

/// Measurements of the failover after the leader was killed.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Failover {
    /// The number of the leader node that was killed.
    pub killed: u64,
    /// Time from killing the leader to the first grant, in milliseconds.
    pub first_grant_ms: f64,
    /// Time from killing the leader until every session was renewed, in milliseconds; `null` if
    /// some were neither renewed nor lost.
    pub all_renewed_ms: Option<f64>,
    /// CPU time of the nodes during the failover, in seconds.
    pub cpu_s: f64,
    /// CPU time of the load generator's process during the failover, in seconds.
    pub client_cpu_s: f64,
    /// The number of locks that clients lost in the failover.
    pub lost: u64,
}

/// The cell's session, lock and token counters.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Counts {
    pub sessions: u64,
    pub locks: u64,
    pub last_token: u64,
}

impl From<Status> for Counts {
    fn from(status: Status) -> Counts {
        Counts {
            sessions: status.sessions,
            locks: status.locks,
            last_token: status.last_token.0,
        }
    }
}

impl Memory {
    pub(super) fn of(
        empty: &[u64],
        with_sessions: &[u64],
        with_locks: &[u64],
        peak: &[u64],
        asked: &ScaleArgs,
    ) -> Memory {
        let mean = |nodes: &[u64]| nodes.iter().sum::<u64>() / nodes.len().max(1) as u64;
        let (empty, with_sessions, with_locks) =
            (mean(empty), mean(with_sessions), mean(with_locks));
        let each =
            |more: u64, less: u64, count: u64| more.saturating_sub(less) as f64 / count as f64;
        Memory {
            empty,
            with_sessions,
            with_locks,
            peak: peak.iter().copied().max().unwrap_or(0),
            per_session: each(with_sessions, empty, asked.sessions),
            per_lock: each(with_locks, with_sessions, asked.locks),
        }
    }
}

impl Snapshot {
    /// Parses all snapshots in a node's log.
    pub(super) fn all_in(log: &str) -> Vec<Snapshot> {
        let lines = log.lines().filter(|line| line.contains("made a snapshot"));
        let plain = lines.map(without_colours);
        plain.filter_map(|line| Snapshot::in_line(&line)).collect()
    }

    fn in_line(line: &str) -> Option<Snapshot> {
        let field = |name: &str| {
            let value = line.split_once(&format!("{name}="))?.1;
            value.split_whitespace().next()?.parse().ok()
        };
        Some(Snapshot {
            slot: field("slot")?,
            bytes: field("bytes")?,
            took_ms: field("took_ms")?,
        })
    }
}

/// Removes ANSI colour codes from a log line.
fn without_colours(line: &str) -> String {
    let mut parts = line.split('\u{1b}');
    let first = parts.next().unwrap_or_default().to_owned();
    let rest = parts.map(|part| part.split_once('m').map_or("", |(_, text)| text));
    first + &rest.collect::<String>()
}

impl Report {
    /// Returns whether every session and lock survived the measurement, including the failover.
    #[must_use]
    pub fn passed(&self) -> bool {
        let all = |counts: &Counts| (counts.sessions, counts.locks) >= (self.sessions, self.locks);
        let renewed = self.failover.all_renewed_ms.is_some();
        self.lost == 0 && renewed && all(&self.before) && all(&self.after)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let Report {
            memory,
            renewals,
            failover,
            ..
        } = self;
        writeln!(
            f,
            "{} locks held by {} sessions over {} connections, TTL {} ms",
            self.locks, self.sessions, self.connections, self.ttl_ms
        )?;
        writeln!(
            f,
            "filling       {:.0} sessions/s, {:.0} locks/s; a lock took {:.0} us (p50), {:.0} us \
             (p99), {:.0} us (longest)",
            self.opened_per_s,
            self.acquired_per_s,
            self.acquire_us.p50,
            self.acquire_us.p99,
            self.acquire_us.max
        )?;
        writeln!(
            f,
            "a node        {:.0} bytes for each session, {:.0} for each lock; {:.0} MiB in all, at \
             most {:.0} MiB",
            memory.per_session,
            memory.per_lock,
            mib(memory.with_locks),
            mib(memory.peak)
        )?;
        writeln!(f, "this client   {:.0} MiB", mib(self.client_memory_bytes))?;
        if let Some(last) = self.snapshots.iter().max_by_key(|snapshot| snapshot.bytes) {
            writeln!(
                f,
                "snapshots     {} made; the largest {:.1} MiB in {} ms of a background thread",
                self.snapshots.len(),
                mib(last.bytes),
                last.took_ms
            )?;
        }
        writeln!(
            f,
            "renewals      {:.0}/s; CPU {:.1} us each at the nodes ({:.2} cores), {:.1} us at the \
             client",
            renewals.per_s, renewals.servers_us, renewals.servers_cores, renewals.client_us
        )?;
        let renewed = failover.all_renewed_ms.map_or_else(
            || "not all sessions renewed".to_owned(),
            |ms| format!("all sessions renewed after {ms:.0} ms"),
        );
        writeln!(
            f,
            "leader killed first grant after {:.0} ms, {renewed}, {} locks lost; CPU {:.1} s at \
             the nodes, {:.1} s at the client",
            failover.first_grant_ms, failover.lost, failover.cpu_s, failover.client_cpu_s
        )?;
        writeln!(
            f,
            "restart       the killed node was up to date after {:.1} s",
            self.restart_s
        )?;
        writeln!(
            f,
            "the cell      {} sessions and {} locks before, {} and {} after",
            self.before.sessions, self.before.locks, self.after.sessions, self.after.locks
        )?;
        write!(
            f,
            "machine       other load {:.1} cores",
            renewals.other_load_cores
        )?;
        match self.passed() {
            true => write!(f, "\nnothing was lost"),
            false => write!(f, "\nFAILED: {} guards were lost", self.lost),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_read_from_a_nodes_log() {
        let log = "2026 INFO lockd: took a snapshot slot=7 bytes=9\n\
                   2026 INFO lockd: made a snapshot slot\u{1b}[0m\u{1b}[2m=\u{1b}[0m7 \
                   bytes=1234 took_ms=56\nother\n";
        let snapshot = Snapshot {
            slot: 7,
            bytes: 1234,
            took_ms: 56,
        };
        assert_eq!(Snapshot::all_in(log), [snapshot]);
    }
}
