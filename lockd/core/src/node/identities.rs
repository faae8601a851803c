//! Each client identity's activity at this node: its connections, requests and refusals.
//!
//! An identity stays listed after its last connection, so that short commands add up.

use std::collections::BTreeMap;
use std::sync::Arc;

use paxos::Time;

use super::quota::{QuotaKind, Rate};
use crate::limits::{ACTIVITY_WINDOW, IDENTITIES_KEPT_MAX};

#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Identities {
    all: BTreeMap<Arc<str>, Activity>,
    window_end: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Activity {
    pub(super) connections: u64,
    pub(super) rate: Rate,
    pub(super) requests: Tally,
    pub(super) refusals: Tally,
    /// Whether each quota's refusal has been logged in this window.
    logged: [bool; QuotaKind::ALL.len()],
}

/// A counter that also knows its recent part, so that a new flood outranks a long history.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) total: u64,
    this_window: u64,
    last_window: u64,
}

impl Identities {
    pub(super) fn entry(&mut self, identity: &Arc<str>) -> &mut Activity {
        self.all.entry(Arc::clone(identity)).or_default()
    }

    pub(super) fn get(&self, identity: &str) -> Option<&Activity> {
        self.all.get(identity)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.all.keys().map(|name| &**name)
    }

    /// Begins a new [`ACTIVITY_WINDOW`] if the current one is over.
    pub(super) fn tick(&mut self, now: Time) {
        if self.window_end.is_some_and(|end| now < end) {
            return;
        }
        self.window_end = Some(now.plus_micros(ACTIVITY_WINDOW.as_micros() as u64));
        let has_room = self.all.len() <= IDENTITIES_KEPT_MAX;
        self.all.retain(|_, activity| {
            activity.requests.end_window();
            activity.refusals.end_window();
            activity.logged.fill(false);
            has_room || activity.connections > 0
        });
    }
}

impl Activity {
    /// Returns `true` once in each window for each quota.
    pub(super) fn may_log(&mut self, quota: QuotaKind) -> bool {
        !std::mem::replace(&mut self.logged[quota as usize], true)
    }
}

impl Tally {
    pub(super) fn count(&mut self) {
        self.total += 1;
        self.this_window += 1;
    }

    /// Returns the count of the current or the previous window, whichever is higher.
    pub(super) fn recent(&self) -> u64 {
        self.this_window.max(self.last_window)
    }

    fn end_window(&mut self) {
        self.last_window = std::mem::take(&mut self.this_window);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_forgets_only_identities_without_connections() {
        let mut identities = Identities::default();
        for number in 0..IDENTITIES_KEPT_MAX {
            identities.entry(&number.to_string().into());
        }
        identities.tick(Time(0));
        assert_eq!(identities.names().count(), IDENTITIES_KEPT_MAX);
        identities.entry(&"connected".into()).connections = 1;
        identities.tick(Time(ACTIVITY_WINDOW.as_micros() as u64));
        assert!(identities.names().eq(["connected"]));
    }
}
