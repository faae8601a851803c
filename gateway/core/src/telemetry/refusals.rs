//! Counts refusals by client and resource, and decides which to log. Pure: the caller passes in the
//! time. Remembers a bounded number of causes, and counts the refusals that it forgets.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::limits::{REFUSALS_KEPT_MAX, REFUSALS_LOG_WINDOW, REFUSALS_LOGGED_PER_WINDOW};

/// The key by which refusals are grouped and counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause {
    /// The refusal's error code, such as `FN001`.
    pub code: String,
    /// The table, key or path whose write was refused; empty if a ticket was refused.
    pub resource: String,
    /// The lock whose ticket was refused, or the pattern of the locks that the write required.
    /// Empty if neither is known.
    pub lock: String,
    /// The user name that the client has given.
    pub user: String,
    /// The application name that the client reports.
    pub application: String,
    /// Whether the request has passed, because the guard rules only observe.
    #[serde(default)]
    pub observed: bool,
}

/// A group of refusals with the same code, resource, lock and client, as listed for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    #[serde(flatten)]
    pub cause: Cause,
    pub count: u64,
    /// Time of the last refusal, seconds since 1970.
    pub last: u64,
    /// The message of the last refusal, or an empty text if it is unknown.
    #[serde(default)]
    pub message: String,
}

#[derive(Default)]
pub(super) struct Refusals {
    causes: HashMap<Cause, Seen>,
    forgotten: u64,
    /// The log's rate limits, by code and lock pattern. There are few such pairs.
    lines: HashMap<(String, String), Lines>,
}

struct Seen {
    count: u64,
    at: Duration,
    wall: SystemTime,
    message: String,
}

/// Counts the refusals that were logged or suppressed in one rate-limit window.
#[derive(Default)]
struct Lines {
    since: Duration,
    logged: u32,
    left_out: u64,
}

impl Refusals {
    /// Counts a refusal. If it should be logged, returns how many were suppressed before it.
    pub(super) fn note(
        &mut self,
        cause: Cause,
        message: &str,
        pattern: &str,
        now: Duration,
        wall: SystemTime,
    ) -> Option<u64> {
        let line = (cause.code.clone(), pattern.to_owned());
        if !self.causes.contains_key(&cause) {
            self.make_room();
        }
        let seen = Seen {
            count: self.causes.get(&cause).map_or(0, |seen| seen.count) + 1,
            at: now,
            wall,
            message: message.to_owned(),
        };
        self.causes.insert(cause, seen);
        let lines = self.lines.entry(line).or_insert_with(|| Lines {
            since: now,
            ..Lines::default()
        });
        if now.saturating_sub(lines.since) >= REFUSALS_LOG_WINDOW {
            (lines.since, lines.logged) = (now, 0);
        }
        if lines.logged >= REFUSALS_LOGGED_PER_WINDOW {
            lines.left_out += 1;
            return None;
        }
        lines.logged += 1;
        Some(std::mem::take(&mut lines.left_out))
    }

    /// If the table of refusals is full, evicts the entry that was seen least recently.
    fn make_room(&mut self) {
        if self.causes.len() < REFUSALS_KEPT_MAX {
            return;
        }
        let oldest = self.causes.iter().min_by_key(|(_, seen)| seen.at);
        let oldest = oldest.map(|(cause, _)| cause.clone());
        if let Some(seen) = oldest.and_then(|cause| self.causes.remove(&cause)) {
            self.forgotten += seen.count;
        }
    }

    /// Removes the expired windows, and returns code, lock pattern and count of the refusals that
    /// they suppressed.
    pub(super) fn take_left_out(&mut self, now: Duration) -> Vec<(String, String, u64)> {
        let mut left_out = Vec::new();
        self.lines.retain(|(code, pattern), lines| {
            let is_over = now.saturating_sub(lines.since) >= REFUSALS_LOG_WINDOW;
            if is_over && lines.left_out > 0 {
                left_out.push((code.clone(), pattern.clone(), lines.left_out));
            }
            !is_over
        });
        left_out
    }

    /// Returns the groups of refusals, most frequent first, and the number of refusals whose group
    /// was evicted.
    pub(super) fn list(&self) -> (Vec<Listed>, u64) {
        let listed = |(cause, seen): (&Cause, &Seen)| Listed {
            cause: cause.clone(),
            count: seen.count,
            last: seen
                .wall
                .duration_since(SystemTime::UNIX_EPOCH)
                .map_or(0, |time| time.as_secs()),
            message: seen.message.clone(),
        };
        let mut refusals: Vec<_> = self.causes.iter().map(listed).collect();
        refusals.sort_by(|a, b| b.count.cmp(&a.count).then_with(|| a.cause.cmp(&b.cause)));
        (refusals, self.forgotten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(user: &str) -> Cause {
        Cause {
            code: "FN001".into(),
            resource: "public.orders".into(),
            lock: "orders/1".into(),
            user: user.into(),
            application: String::new(),
            observed: false,
        }
    }

    fn note(refusals: &mut Refusals, user: &str, second: u64) -> Option<u64> {
        let (now, wall) = (Duration::from_secs(second), SystemTime::UNIX_EPOCH);
        refusals.note(cause(user), "stale", "orders/%", now, wall)
    }

    #[test]
    fn logging_of_a_flood_is_rate_limited() {
        let mut refusals = Refusals::default();
        for _ in 0..REFUSALS_LOGGED_PER_WINDOW {
            assert_eq!(note(&mut refusals, "app", 1), Some(0));
        }
        for _ in 0..700 {
            assert_eq!(note(&mut refusals, "app", 2), None);
        }
        let later = 1 + REFUSALS_LOG_WINDOW.as_secs();
        assert_eq!(note(&mut refusals, "app", later), Some(700));
        let count = 701 + u64::from(REFUSALS_LOGGED_PER_WINDOW);
        assert_eq!(refusals.list().0[0].count, count);
    }

    #[test]
    fn suppressed_count_is_reported_after_the_window() {
        let mut refusals = Refusals::default();
        for _ in 0..REFUSALS_LOGGED_PER_WINDOW + 3 {
            note(&mut refusals, "app", 0);
        }
        assert_eq!(refusals.take_left_out(Duration::from_secs(1)), []);
        let summary = refusals.take_left_out(REFUSALS_LOG_WINDOW);
        assert_eq!(summary, [("FN001".to_owned(), "orders/%".to_owned(), 3)]);
        assert_eq!(refusals.take_left_out(REFUSALS_LOG_WINDOW * 2), []);
    }

    #[test]
    fn evicted_causes_are_counted_as_forgotten() {
        let mut refusals = Refusals::default();
        for user in 0..REFUSALS_KEPT_MAX + 5 {
            note(&mut refusals, &user.to_string(), user as u64);
        }
        let (listed, forgotten) = refusals.list();
        assert_eq!((listed.len(), forgotten), (REFUSALS_KEPT_MAX, 5));
        assert!(listed.iter().all(|one| one.cause.user != "0"));
    }
}
