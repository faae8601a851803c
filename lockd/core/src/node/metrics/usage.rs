//! The metrics of the largest client identities, and of their distance from the quotas.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::limits::{ACTIVITY_WINDOW, IDENTITIES_EXPORTED_MAX};
use crate::node::Core;
use crate::node::identities::Activity;
use crate::node::quota::QuotaKind;

/// The largest identities, and the used part of each quota.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    pub identities: Vec<IdentityMetrics>,
    pub quotas: Vec<QuotaUsage>,
}

/// An identity's share of the cell's state, and its activity at this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityMetrics {
    pub identity: String,
    pub bytes: u64,
    pub sessions: u64,
    pub connections: u64,
    pub requests: u64,
    pub refusals: u64,
}

/// The used part of one quota.
#[derive(Clone, Debug, PartialEq)]
pub struct QuotaUsage {
    pub quota: QuotaKind,
    /// For a quota of the whole cell or node, the identity that uses most of it.
    pub identity: String,
    pub ratio: f64,
}

#[derive(Clone, Copy)]
struct Row<'a> {
    identity: &'a str,
    bytes: u64,
    sessions: u64,
    activity: Activity,
}

impl Core {
    pub(super) fn usage(&self) -> Usage {
        let rows = self.largest_identities();
        Usage {
            identities: rows.iter().map(Row::metrics).collect(),
            quotas: self.quota_usage(&rows),
        }
    }

    /// Returns the identities that are among the first by any measure, in order of name.
    fn largest_identities(&self) -> Vec<Row<'_>> {
        let known = &self.clients.identities;
        let in_state = self.state.identity_bytes().map(|(identity, _)| identity);
        let names = in_state.filter(|identity| known.get(identity).is_none());
        let mut rows = Vec::from_iter(names.chain(known.names()).map(|identity| Row {
            identity,
            bytes: self.state.bytes_of(identity),
            sessions: self.state.sessions_of(identity) as u64,
            activity: known.get(identity).copied().unwrap_or_default(),
        }));
        let mut largest = BTreeMap::new();
        for measure in 0..Row::MEASURES {
            if rows.len() > IDENTITIES_EXPORTED_MAX {
                rows.select_nth_unstable_by_key(IDENTITIES_EXPORTED_MAX, |row| {
                    (Reverse(row.measures()[measure]), row.identity)
                });
            }
            let first = rows.iter().take(IDENTITIES_EXPORTED_MAX);
            largest.extend(first.map(|row| (row.identity, *row)));
        }
        largest.into_values().collect()
    }

    fn quota_usage(&self, rows: &[Row<'_>]) -> Vec<QuotaUsage> {
        let mut all = Vec::new();
        let mut note = |quota, identity: &str, used: u64| {
            all.push(QuotaUsage {
                quota,
                identity: identity.to_owned(),
                ratio: used as f64 / self.settings.quotas.limit(quota) as f64,
            });
        };
        for row in rows {
            let (identity, connections) = (row.identity, row.activity.connections);
            let rate = row.activity.requests.recent() / ACTIVITY_WINDOW.as_secs();
            note(QuotaKind::BytesPerIdentity, identity, row.bytes);
            note(QuotaKind::SessionsPerIdentity, identity, row.sessions);
            note(QuotaKind::ConnectionsPerIdentity, identity, connections);
            note(QuotaKind::RequestsPerSecond, identity, rate);
        }
        if let Some(row) = rows.iter().max_by_key(|row| row.bytes) {
            note(QuotaKind::BytesPerCell, row.identity, self.state.bytes());
        }
        if let Some(row) = rows.iter().max_by_key(|row| row.activity.connections) {
            let connections = self.clients.len() as u64;
            note(QuotaKind::ConnectionsPerNode, row.identity, connections);
        }
        let fullest = self.leading.as_ref().map(|leading| &leading.fullest);
        if let Some(session) = fullest.and_then(|fullest| fullest.session)
            && let Some(identity) = self.state.identity_of(session)
        {
            let acquisitions = self.state.acquisitions_of(session) as u64;
            note(QuotaKind::AcquisitionsPerSession, identity, acquisitions);
        }
        if let Some((lock, identity)) = fullest.and_then(|fullest| fullest.queue.as_ref()) {
            let waiters = self.state.waiters_of(lock) as u64;
            note(QuotaKind::WaitersPerLock, identity, waiters);
        }
        all
    }
}

impl Row<'_> {
    const MEASURES: usize = 5;

    fn measures(&self) -> [u64; Row::MEASURES] {
        [
            self.bytes,
            self.sessions,
            self.activity.connections,
            self.activity.requests.recent(),
            self.activity.refusals.recent(),
        ]
    }

    fn metrics(&self) -> IdentityMetrics {
        IdentityMetrics {
            identity: self.identity.to_owned(),
            bytes: self.bytes,
            sessions: self.sessions,
            connections: self.activity.connections,
            requests: self.activity.requests.total,
            refusals: self.activity.refusals.total,
        }
    }
}
