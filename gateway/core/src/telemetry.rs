//! Telemetry of a running gateway: metrics for a monitoring system, a log line for each cause of
//! refusals, and refusal counts by client and resource. No admission depends on it, and it is not
//! consulted when a message is relayed.
//!
//! `metrics` has the counters and histograms, `refusals` remembers refused clients, `carriers`
//! lists clients with tickets, `client` describes one client, and `spans` traces its work.
//! `old_holders` records the holders that were fenced out, and `fenced_out` remembers them.
//! `stale_locks` names their locks in the metrics. `readiness` probes the server and the cell.
//! `endpoint` and `marks` serve the monitoring pages. `findings`, `health` and `certificates`
//! report problems with the fence and with expiring certificates.

pub mod advice;
mod carriers;
pub mod certificates;
mod client;
pub(crate) mod endpoint;
pub mod failover;
mod fence;
mod fenced_out;
pub mod findings;
pub mod health;
mod marks;
mod metrics;
mod old_holders;
mod presented;
pub mod readiness;
mod refusals;
mod spans;
mod stale_locks;
pub mod watched;
mod who;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Instant, SystemTime};

use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};

pub use self::carriers::{Carried, Carrier};
pub use self::client::Client;
pub use self::fence::sort_newest_first;
pub use self::fence::{LockFence, Mark, Selection};
pub use self::fenced_out::{Consequence, FencedOut, Side};
pub(crate) use self::metrics::Outcome;
pub(crate) use self::old_holders::Overtaken;
pub use self::refusals::{Cause, Listed};
pub use self::spans::Work;
pub use self::who::Who;

use self::carriers::Carriers;
use self::fenced_out::History;
use self::metrics::Metrics;
use self::presented::Presented;
use self::refusals::Refusals;
use crate::config::Policy;
use crate::limits::{
    FENCES_LISTED_MAX, FULL_WARNING_INTERVAL, REFUSALS_LOG_WINDOW, RULES_COUNTED_MAX,
};

/// The metrics, refusals and ticket holders of one gateway.
pub struct Telemetry {
    pub metrics: Metrics,
    refusals: Mutex<Refusals>,
    history: Mutex<History>,
    carriers: Carriers,
    pub(crate) presented: Presented,
    rules: RwLock<Vec<Rule>>,
    policy: Policy,
    begun: Instant,
    /// The time of the last warning that the connection limit is reached.
    warned_full: Mutex<Option<Instant>>,
}

/// A guard rule's resource and lock pattern, as written in the configuration.
struct Rule {
    resource: String,
    locks: String,
}

/// The metrics label shared by all guard rules that have no refusal counter of their own.
const OTHER: &str = "other";

/// A snapshot of one gateway's clients and refusals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The clients that currently have admitted tickets.
    pub carriers: Vec<Carrier>,
    /// Refusals by client and resource, the most frequent first.
    pub refusals: Vec<Listed>,
    /// The number of refusals whose details have been evicted from memory.
    pub forgotten: u64,
    /// The latest holders that were fenced out, newest first.
    pub fenced_out: Vec<FencedOut>,
}

/// Counts one client connection until it is dropped.
pub(crate) struct Connected(Gauge);

impl Drop for Connected {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The description of one refusal, for the log and the metrics.
#[derive(Clone, Copy, Debug)]
pub struct Refused<'a> {
    /// The refusal's error code, such as `FN001`.
    pub code: &'a str,
    /// The table, key or path that was to be written; empty if a ticket was refused.
    pub resource: &'a str,
    /// The lock whose ticket is at fault, if it is known.
    pub lock: &'a str,
    /// The error message that the client got, which includes the tokens.
    pub text: &'a str,
}

impl Telemetry {
    /// Builds empty telemetry for this kind of server. Each rule is a resource and its lock
    /// pattern.
    pub fn new(
        kind: &'static str,
        policy: Policy,
        rules: impl IntoIterator<Item = (String, String)>,
    ) -> Arc<Telemetry> {
        let telemetry = Telemetry {
            metrics: Metrics::new(kind, policy),
            refusals: Mutex::default(),
            history: Mutex::default(),
            carriers: Carriers::default(),
            presented: Presented::default(),
            rules: RwLock::default(),
            policy,
            begun: Instant::now(),
            warned_full: Mutex::default(),
        };
        telemetry.count_by(rules);
        Arc::new(telemetry)
    }

    /// Replaces the guard rules by which refusals are grouped in the metrics.
    pub(crate) fn count_by(&self, rules: impl IntoIterator<Item = (String, String)>) {
        let rules = rules.into_iter().take(RULES_COUNTED_MAX);
        let rules: Vec<Rule> = rules
            .map(|(resource, locks)| Rule { resource, locks })
            .collect();
        for locks in rules.iter().map(|rule| rule.locks.as_str()).chain([OTHER]) {
            self.metrics.expect_refusals(locks);
        }
        *self.rules.write().unwrap_or_else(PoisonError::into_inner) = rules;
    }

    /// Records how many clients the gateway can serve at once.
    pub(crate) fn set_capacity(&self, clients: usize) {
        let clients = i64::try_from(clients).unwrap_or(i64::MAX);
        self.metrics.connections_max.set(clients);
    }

    /// Counts a client connection until the returned guard is dropped.
    pub(crate) fn connected(&self) -> Connected {
        self.metrics.accepted.inc();
        let connections = self.metrics.connections.inc() + 1;
        if connections == self.metrics.connections_max.get() {
            self.warn_full(connections);
        }
        Connected(self.metrics.connections.clone())
    }

    fn warn_full(&self, connections: i64) {
        self.metrics.limit_reached.inc();
        let warned = self.warned_full.lock();
        let mut warned = warned.unwrap_or_else(PoisonError::into_inner);
        if warned.is_none_or(|at| at.elapsed() >= FULL_WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!(
                connections,
                remedy = "raise `connections` and the limit on open files, or shrink the pools",
                "the connection limit is reached: further clients wait"
            );
        }
    }

    /// Counts one transaction that runs under a ticket.
    pub fn count_fenced_transaction(&self) {
        self.metrics.fenced_transactions.inc();
    }

    /// Counts the connections of old holders that an admission has ended.
    pub fn count_ended_connections(&self, count: u64) {
        self.metrics.ended_connections.inc_by(count);
    }

    /// Counts and logs a refusal. Also records the holder if `ticket` names its stale ticket.
    pub fn refused(&self, who: &Who, refused: Refused<'_>, ticket: Option<Overtaken<'_>>) {
        let is_logged = self.count_refusal(who, refused, false);
        let record = ticket.and_then(|it| self.note_client(who, it, Consequence::Refused));
        if let Some(record) = record.filter(|it| !is_logged || it.outcome != Consequence::Refused) {
            old_holders::log(&record);
        }
    }

    /// Counts and logs a request that has passed only because the guard rules observe.
    pub fn observed(&self, who: &Who, refused: Refused<'_>) {
        self.count_refusal(who, refused, true);
    }

    /// Counts a refusal, and logs it unless many of its kind were logged just now. Returns whether
    /// it was logged.
    fn count_refusal(&self, who: &Who, refused: Refused<'_>, observed: bool) -> bool {
        let rules = self.rules();
        let pattern = pattern(&rules, refused.resource, refused.lock);
        self.metrics.refused(refused.code, refused.lock, pattern);
        let cause = Cause {
            code: refused.code.to_owned(),
            resource: refused.resource.to_owned(),
            lock: if refused.lock.is_empty() && rule(&rules, refused.resource, "").is_some() {
                pattern.to_owned()
            } else {
                refused.lock.to_owned()
            },
            user: who.user.clone(),
            application: who.application.clone(),
            observed,
        };
        let (now, wall) = (self.begun.elapsed(), SystemTime::now());
        let Some(left_out) = self
            .refusals()
            .note(cause, refused.text, pattern, now, wall)
        else {
            return false;
        };
        tracing::warn!(
            code = refused.code,
            lock = Some(refused.lock).filter(|lock| !lock.is_empty()),
            client = %who.peer,
            user = who.user,
            application = who.application,
            resource = refused.resource,
            left_out,
            "{}: {}",
            if observed { "would have been refused" } else { "refused" },
            refused.text
        );
        true
    }

    /// Returns the clients that carry tickets now, and the refusals since this gateway started.
    pub fn report(&self) -> Report {
        let carriers = self.carriers.list(FENCES_LISTED_MAX);
        let (refusals, forgotten) = self.refusals().list();
        Report {
            carriers,
            refusals,
            forgotten,
            fenced_out: self.history().list(),
        }
    }

    /// Periodically logs how many refusals the rate limit suppressed. Never returns.
    pub(crate) async fn keep_logging(&self) {
        loop {
            tokio::time::sleep(REFUSALS_LOG_WINDOW).await;
            let left_out = self.refusals().take_left_out(self.begun.elapsed());
            for (code, locks, count) in left_out {
                let what = match self.policy {
                    Policy::Require => "refused",
                    Policy::Observe => "refused or observed",
                };
                tracing::warn!(
                    code,
                    locks,
                    count,
                    "{what}: more requests of this kind, counted but not logged one by one; \
                     `gateway refusals` lists their clients"
                );
            }
            let count = self.history().take_left_out();
            if count > 0 {
                tracing::warn!(
                    count,
                    "fenced out more old holders than are logged one by one; `gateway refusals` \
                     lists the latest"
                );
            }
        }
    }

    fn rules(&self) -> RwLockReadGuard<'_, Vec<Rule>> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn refusals(&self) -> MutexGuard<'_, Refusals> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a refusal's `locks` label: a configured lock pattern, or `OTHER`. This bounds the
/// label's cardinality.
fn pattern<'a>(rules: &'a [Rule], resource: &str, lock: &str) -> &'a str {
    rule(rules, resource, lock).map_or(OTHER, |rule| &rule.locks)
}

/// Returns the guard rule of a resource, or else one that covers the lock. Either may be empty.
fn rule<'a>(rules: &'a [Rule], resource: &str, lock: &str) -> Option<&'a Rule> {
    let by_resource = |rule: &&Rule| !resource.is_empty() && rule.resource == resource;
    let by_lock = |rule: &&Rule| !lock.is_empty() && covers(&rule.locks, lock);
    let rule = rules.iter().find(by_resource);
    rule.or_else(|| rules.iter().find(by_lock))
}

/// Whether a lock may match a pattern, judged by the text before the first placeholder.
fn covers(pattern: &str, lock: &str) -> bool {
    match pattern.find(['%', '{']) {
        Some(end) => lock.starts_with(pattern.get(..end).unwrap_or_default()),
        None => lock == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern_of(telemetry: &Telemetry, resource: &str, lock: &str) -> String {
        pattern(&telemetry.rules(), resource, lock).to_owned()
    }

    #[test]
    fn refusals_are_labelled_by_rule_or_as_other() {
        let rules = [("public.orders", "orders/%"), ("public.stock", "one")];
        let rules = rules.map(|(resource, lock)| (resource.to_owned(), lock.to_owned()));
        let telemetry = Telemetry::new("postgres", Policy::Require, rules);
        assert_eq!(pattern_of(&telemetry, "public.orders", ""), "orders/%");
        assert_eq!(pattern_of(&telemetry, "", "orders/42"), "orders/%");
        assert_eq!(pattern_of(&telemetry, "public.orders_2026", "one"), "one");
        assert_eq!(pattern_of(&telemetry, "", "one/2"), "other");
        assert_eq!(pattern_of(&telemetry, "public.secret", ""), "other");
    }
}
