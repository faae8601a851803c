//! Counts the faults, events and checks reached, by name. A zero shows a case that the simulation
//! never tried.

use std::collections::BTreeMap;
use std::fmt;

use super::fault::Kind;

/// The names of the coverage events that the simulator must reach in a run of many seeds.
const EVENTS: &[&str] = &[
    "grant",
    "grant pushed after failover",
    "session opened",
    "session resumed by another node",
    "session expired",
    "session expired under its client's KeepAlive",
    "session lost by its client",
    "renewal acknowledged",
    "client cut off right after a renewal",
    "release",
    "shared granted",
    "permit granted",
    "all of several granted",
    "one of several granted",
    "entered again",
    "downgraded",
    "deadlock refused",
    "closed after an expiry",
    "try failed",
    "wait timed out",
    "acquisition taken back",
    "session closed",
    "another client's session refused",
    "broken, holder told",
    "lost told before the next grant",
    "broken at once",
    "request answered again",
    "who answered",
    "ls answered",
    "admission",
    "admission after eviction",
    "admission after re-seed",
    "write",
    "write of a holder that had lost its lock, refused",
    "ticket of a holder that had lost its lock, refused",
    "two tickets shown",
    "ticket verified",
    "write pipelined behind its ticket",
    "admin call repeated on a new link",
    "commit of a gateway lost by the database",
    "leadership",
    "slow leader replaced",
    "a leader's process was seen to have ended",
    "write to disk lost in a crash",
    "write to disk torn by a crash",
    "snapshot taken",
    "snapshot of a peer installed",
    "node brought",
    "membership changed",
    "only node replaced",
    "one of two nodes replaced",
    "removed node ends",
    "entry damaged",
    "damaged entry repaired",
    "snapshot damaged",
    "disk failed under a running node",
    "node lost with its disk",
    "disk set back",
    "clients served after the faults",
    "watch told a change",
    "watch went on at another node",
    "watch told of a gap",
    "watch got the state anew",
    "metadata put",
    "metadata of another version left alone",
    "metadata of what is not held refused",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    events: BTreeMap<&'static str, u64>,
    faults: BTreeMap<&'static str, u64>,
    checks: BTreeMap<&'static str, u64>,
}

impl Coverage {
    pub(super) fn hit(&mut self, event: &'static str) {
        self.add(event, 1);
    }

    pub(super) fn add(&mut self, event: &'static str, times: u64) {
        debug_assert!(EVENTS.contains(&event), "{event} is not in the table");
        *self.events.entry(event).or_default() += times;
    }

    pub(super) fn fault(&mut self, name: &'static str) {
        *self.faults.entry(name).or_default() += 1;
    }

    pub(super) fn checked(&mut self, invariant: &'static str, times: u64) {
        *self.checks.entry(invariant).or_default() += times;
    }

    /// Returns how often the named event occurred in the simulation.
    #[must_use]
    pub fn count(&self, event: &str) -> u64 {
        self.events.get(event).copied().unwrap_or_default()
    }

    pub fn merge(&mut self, other: &Coverage) {
        for (ours, theirs) in [
            (&mut self.events, &other.events),
            (&mut self.faults, &other.faults),
            (&mut self.checks, &other.checks),
        ] {
            for (name, times) in theirs {
                *ours.entry(name).or_default() += times;
            }
        }
    }

    /// Returns the events, faults and checks that never occurred.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        let events = EVENTS.iter().copied();
        let missing = events.filter(|event| self.count(event) == 0);
        let never = |name: &&'static str| self.faults.get(name).is_none_or(|times| *times == 0);
        let faults = Kind::ALL.iter().map(|kind| kind.words()).filter(never);
        let unchecked = self.checks.iter().filter(|(_, times)| **times == 0);
        missing
            .chain(faults)
            .chain(unchecked.map(|(name, _)| *name))
            .collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, counters) in [
            ("faults", &self.faults),
            ("events", &self.events),
            ("checks", &self.checks),
        ] {
            writeln!(f, "{title}:")?;
            for (name, times) in counters {
                writeln!(f, "  {times:>10}  {name}")?;
            }
        }
        Ok(())
    }
}
