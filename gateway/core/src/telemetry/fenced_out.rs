//! Remembers the latest holders that were fenced out. Pure: the caller passes in the time.
//!
//! Two gateways can witness one such event. The holder's gateway knows the client, but may be
//! paused. The successor's gateway ends the session, but knows only the database's view of it. So
//! each makes a record and names its [`Side`], and records of the same grant are merged.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits::{FENCED_OUT_KEPT_MAX, FENCED_OUT_LOGGED_PER_WINDOW, REFUSALS_LOG_WINDOW};

/// The record of one holder that was fenced out, however often it has tried again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencedOut {
    pub lock: String,
    /// The holder's token, unless the database could not tell it.
    pub token: Option<String>,
    /// The lock's mark, unless the cause was only that the lock service had ended the grant.
    pub newer_token: Option<String>,
    /// The most serious consequence for the holder.
    pub outcome: Consequence,
    /// Time at which this gateway first noticed, seconds since 1970.
    pub time: u64,
    pub side: Side,
    /// The client's address or process, which only the holder's gateway knows.
    pub client: Option<String>,
    pub user: String,
    pub application: String,
    /// The backend's process ID, or the connection's ID, if this gateway has ended the session.
    pub connection: Option<u64>,
}

/// The consequence of a newer token for an old holder, from the mildest to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consequence {
    Refused,
    Disconnected,
    RolledBack,
    Ended,
}

/// The party whose connection a gateway relays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    Holder,
    /// The gateway has ended the session in the database: for a successor, or because the holder
    /// had lost its lock.
    Successor,
}

impl Consequence {
    #[must_use]
    pub fn in_words(self) -> &'static str {
        match self {
            Consequence::Refused => "its ticket or write was refused",
            Consequence::Disconnected => "its idle connection was ended",
            Consequence::RolledBack => "its transaction was rolled back",
            Consequence::Ended => "its connection was ended during a transaction",
        }
    }
}

impl Side {
    pub(super) fn label(self) -> &'static str {
        match self {
            Side::Holder => "holder",
            Side::Successor => "successor",
        }
    }
}

impl FencedOut {
    /// Whether two records describe one holder. Several programs may share a ticket, and the
    /// database may know a client by other names than its gateway does.
    fn is_same_holder(&self, other: &FencedOut) -> bool {
        let is_same_grant = match (&self.token, &other.token) {
            (Some(one), Some(other)) => one == other,
            _ => self.newer_token == other.newer_token,
        };
        let is_same_client = || {
            self.side != other.side
                || (&self.user, &self.application) == (&other.user, &other.application)
        };
        is_same_grant && self.lock == other.lock && is_same_client()
    }

    /// Adds a later record of the same holder. Returns whether that has changed the client or the
    /// outcome.
    fn merge(&mut self, later: FencedOut) -> bool {
        let is_worse = later.outcome > self.outcome;
        let names_client = later.side == Side::Holder && (is_worse || self.side != Side::Holder);
        self.outcome = self.outcome.max(later.outcome);
        self.token = self.token.take().or(later.token);
        self.newer_token = self.newer_token.take().or(later.newer_token);
        self.connection = self.connection.or(later.connection);
        if names_client {
            (self.side, self.client) = (later.side, later.client);
            (self.user, self.application) = (later.user, later.application);
        }
        is_worse || names_client
    }
}

/// The latest records, and the rate limit of their log lines.
#[derive(Default)]
pub(super) struct History {
    /// The oldest entry comes first.
    entries: VecDeque<Entry>,
    window_start: Duration,
    logged: u32,
    left_out: u64,
}

struct Entry {
    record: FencedOut,
    /// The sides that have reported a loss, each with whether the connection was idle.
    counted: Vec<(Side, bool)>,
    is_logged: bool,
}

impl History {
    /// Adds a record. Returns whether it is its side's first report that this holder has lost an
    /// idle connection, or the first that it has lost work.
    pub(super) fn note(&mut self, record: FencedOut) -> bool {
        let is_idle = record.outcome == Consequence::Disconnected;
        let loss = (record.outcome != Consequence::Refused).then_some((record.side, is_idle));
        if let Some(entry) = self.find(&record) {
            entry.is_logged &= !entry.record.merge(record);
            let loss = loss.filter(|loss| !entry.counted.contains(loss));
            entry.counted.extend(loss);
            return loss.is_some();
        }
        if self.entries.len() >= FENCED_OUT_KEPT_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(Entry {
            record,
            counted: Vec::from_iter(loss),
            is_logged: false,
        });
        loss.is_some()
    }

    /// Returns the merged record of this holder, unless it was already logged in its present state
    /// or the rate limit is reached.
    pub(super) fn take_for_log(&mut self, holder: &FencedOut, now: Duration) -> Option<FencedOut> {
        let entry = self.find(holder).filter(|entry| !entry.is_logged)?;
        entry.is_logged = true;
        let record = entry.record.clone();
        if now.saturating_sub(self.window_start) >= REFUSALS_LOG_WINDOW {
            (self.window_start, self.logged) = (now, 0);
        }
        if self.logged >= FENCED_OUT_LOGGED_PER_WINDOW {
            self.left_out += 1;
            return None;
        }
        self.logged += 1;
        Some(record)
    }

    /// Returns the number of records that the rate limit has kept from the log since the last call.
    pub(super) fn take_left_out(&mut self) -> u64 {
        std::mem::take(&mut self.left_out)
    }

    /// Returns the records, newest first.
    pub(super) fn list(&self) -> Vec<FencedOut> {
        let entries = self.entries.iter().rev();
        entries.map(|entry| entry.record.clone()).collect()
    }

    fn find(&mut self, holder: &FencedOut) -> Option<&mut Entry> {
        let mut entries = self.entries.iter_mut().rev();
        entries.find(|entry| entry.record.is_same_holder(holder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(token: usize, side: Side, outcome: Consequence) -> FencedOut {
        FencedOut {
            lock: "job".into(),
            token: Some(token.to_string()),
            newer_token: Some("9000".into()),
            outcome,
            time: 1,
            side,
            client: (side == Side::Holder).then(|| "10.0.0.7:51034".into()),
            user: "app".into(),
            application: side.label().into(),
            connection: (side == Side::Successor).then_some(4711),
        }
    }

    #[test]
    fn both_sides_and_all_retries_merge_in_any_order() {
        let reports = [
            record(5, Side::Holder, Consequence::Ended),
            record(5, Side::Holder, Consequence::Refused),
            record(5, Side::Successor, Consequence::Disconnected),
        ];
        let merged = FencedOut {
            connection: Some(4711),
            ..reports[0].clone()
        };
        for order in [
            [0, 1, 2],
            [0, 2, 1],
            [1, 0, 2],
            [1, 2, 0],
            [2, 0, 1],
            [2, 1, 0],
        ] {
            let mut history = History::default();
            let twice = order.iter().chain(&order);
            let counted = twice.filter(|at| history.note(reports[**at].clone()));
            assert_eq!(counted.count(), 2, "once for each side");
            assert_eq!(history.list(), std::slice::from_ref(&merged), "{order:?}");
        }
    }

    #[test]
    fn a_record_is_logged_again_only_if_it_has_changed() {
        let mut history = History::default();
        let mut is_logged = |side, outcome| {
            let report = record(5, side, outcome);
            history.note(report.clone());
            history.take_for_log(&report, Duration::ZERO).is_some()
        };
        assert!(is_logged(Side::Successor, Consequence::Ended));
        assert!(is_logged(Side::Holder, Consequence::Ended));
        assert!(!is_logged(Side::Successor, Consequence::Ended));
        assert!(!is_logged(Side::Holder, Consequence::Refused));
    }

    #[test]
    fn records_and_log_lines_are_bounded() {
        let (mut history, all) = (History::default(), FENCED_OUT_KEPT_MAX + 5);
        let mut is_logged = |token, now| {
            let report = record(token, Side::Holder, Consequence::Ended);
            history.note(report.clone());
            history.take_for_log(&report, now).is_some()
        };
        let logged = (0..all).filter(|it| is_logged(*it, Duration::ZERO)).count();
        assert_eq!(logged, FENCED_OUT_LOGGED_PER_WINDOW as usize);
        assert!(is_logged(all, REFUSALS_LOG_WINDOW));
        assert_eq!(history.take_left_out(), (all - logged) as u64);
        let listed = history.list();
        assert_eq!(listed.len(), FENCED_OUT_KEPT_MAX);
        assert_eq!(listed[0].token, Some(all.to_string()));
    }
}
