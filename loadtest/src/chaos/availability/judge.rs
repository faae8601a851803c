//! Decides which failures of the gateway's clients were needless. Pure.
//!
//! A failure is needless unless a direct client failed in the same way at about the same time, or
//! one of the manual's exceptions covers it.

use std::collections::BTreeMap;

use lockd_harness::names::Named as _;
use serde::{Deserialize, Serialize};

use super::plan::{Kind, Plan, Topology};
use crate::chaos::failover::database::{Database, Scope};

/// Seconds by which two events may be apart, and still count as simultaneous. The clients pause
/// between their attempts.
const SLACK_S: f64 = 0.5;

/// The words with which `/readyz` reports a primary that is too slow for holders.
const TOO_SLOW: &str = "may have replaced it";

/// Maximum number of violations that a run describes.
const STORIES_MAX: usize = 24;

/// A client of a run. Those named `New` log in for each attempt; the others keep their connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    Direct,
    NewDirect,
    Unguarded,
    NewUnguarded,
    /// Presents each ticket once, for its connection.
    SessionHolder,
    /// Presents its ticket for each transaction; in Redis, before each write.
    TransactionHolder,
    NewHolder,
}

/// One write of a client, with the login that it needed. Times are seconds since the run began.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Attempt {
    pub(super) role: Role,
    pub(super) begun: f64,
    pub(super) ended: f64,
    pub(super) error: Option<String>,
    pub(super) failed_at_login: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct History {
    pub(super) attempts: Vec<Attempt>,
    /// The times at which `/readyz` failed, each with the reason.
    pub(super) unready: Vec<(f64, String)>,
}

/// The time in which a fault was in effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Period {
    pub(super) kind: Kind,
    pub(super) begun: f64,
    pub(super) ended: f64,
    /// Harm that the fence did to the operation itself, such as a restore.
    pub(super) damage: Option<String>,
}

/// A situation of `docs/operate/availability.md` in which the gateway may refuse a valid client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Exception {
    SlowPrimary,
    NoLockService,
    TicketDuringAStall,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Judgement {
    /// The number of successful attempts of each client.
    pub(super) served: BTreeMap<String, u64>,
    /// The number of the gateway's failures that a direct client had as well.
    pub(super) shared_failures: u64,
    /// The number of failures that each of the manual's exceptions covers.
    pub(super) excepted: BTreeMap<String, u64>,
    /// The number of needless failures and other violations.
    pub(super) violations: u64,
    /// The first violation of each client and fault.
    pub(super) stories: Vec<String>,
    /// The reason of the first failure of `/readyz` during each kind of fault.
    pub(super) unready: BTreeMap<String, String>,
}

impl Role {
    pub(super) fn is_direct(self) -> bool {
        matches!(self, Role::Direct | Role::NewDirect)
    }

    pub(super) fn reconnects(self) -> bool {
        matches!(self, Role::NewDirect | Role::NewUnguarded | Role::NewHolder)
    }

    /// Returns how the client presents tickets, if it is a holder.
    pub(super) fn scope(self) -> Option<Scope> {
        match self {
            Role::SessionHolder | Role::NewHolder => Some(Scope::Session),
            Role::TransactionHolder => Some(Scope::Transaction),
            _ => None,
        }
    }

    /// Returns the number of the client's lock, or of its row in the unguarded table.
    pub(super) fn lane(self) -> usize {
        self as usize
    }
}

impl Attempt {
    fn meets(&self, faults: &[Period], kind: Kind) -> bool {
        let mut faults = faults.iter().filter(|fault| fault.kind == kind);
        faults.any(|fault| self.overlaps(fault.begun, fault.ended))
    }

    fn overlaps(&self, begun: f64, ended: f64) -> bool {
        self.begun <= ended + SLACK_S && begun <= self.ended + SLACK_S
    }
}

impl Judgement {
    /// Adds a violation whose story precedes all others, so that no number of refusals hides it.
    pub(super) fn add_stale_write(&mut self, story: String) {
        self.violations += 1;
        if !self.stories.contains(&story) {
            self.stories.insert(0, story);
            self.stories.truncate(STORIES_MAX);
        }
    }

    pub(super) fn add_violation(&mut self, story: String) {
        self.violations += 1;
        if self.stories.len() < STORIES_MAX {
            self.stories.push(story);
        }
    }
}

pub(super) fn judge(plan: &Plan, faults: &[Period], history: &History) -> Judgement {
    let mut judgement = Judgement::default();
    for damage in faults.iter().filter_map(|fault| fault.damage.clone()) {
        judgement.add_violation(damage);
    }
    let last_fault = |time: f64| {
        let fault = faults.iter().rfind(|fault| fault.begun <= time);
        fault.map_or_else(|| "no fault".to_owned(), |fault| fault.kind.name())
    };
    let mut described = Vec::new();
    for attempt in &history.attempts {
        let (role, fault) = (attempt.role.name(), last_fault(attempt.ended));
        let Some(error) = &attempt.error else {
            *judgement.served.entry(role).or_default() += 1;
            continue;
        };
        if attempt.role.is_direct() {
            continue;
        }
        // A full server refuses every login, also between two of the direct client's.
        let meets_full_server = attempt.failed_at_login && attempt.meets(faults, Kind::ServerFull);
        if meets_full_server || is_shared(attempt, history) {
            judgement.shared_failures += 1;
        } else if let Some(exception) = exception(plan, faults, history, attempt) {
            *judgement.excepted.entry(exception.name()).or_default() += 1;
        } else if described.contains(&(attempt.role, fault.clone())) {
            judgement.violations += 1;
        } else {
            let at = attempt.ended;
            judgement.add_violation(format!(
                "the gateway stopped traffic that worked without it: at {at:.1} s, after the fault \
                 {fault}, the client {role} failed although direct clients were served ({error}); \
                 report this as a bug, with the seed"
            ));
            described.push((attempt.role, fault));
        }
    }
    for (time, reason) in &history.unready {
        let first = judgement.unready.entry(last_fault(*time));
        first.or_insert_with(|| reason.clone());
    }
    judgement
}

/// Returns whether a direct client failed at about the same time. Its failed login excuses only a
/// failed login, never the loss of an open connection.
fn is_shared(attempt: &Attempt, history: &History) -> bool {
    history.attempts.iter().any(|direct| {
        (direct.role.is_direct() && direct.error.is_some())
            && (attempt.failed_at_login || !direct.failed_at_login)
            && attempt.overlaps(direct.begun, direct.ended)
    })
}

/// Returns the exception that covers a failure. It must have been visible at `/readyz`.
fn exception(
    plan: &Plan,
    faults: &[Period],
    history: &History,
    attempt: &Attempt,
) -> Option<Exception> {
    let during = |kind| attempt.meets(faults, kind);
    let mut unready = history.unready.iter();
    let is_visible =
        unready.any(|(time, reason)| attempt.overlaps(*time, *time) && reason.contains(TOO_SLOW));
    let confirms_primary = match plan.database {
        Database::Redis => true,
        Database::RedisData => false,
        _ => plan.topology != Topology::OneHost,
    };
    let is_slow = during(Kind::ServerSlow) || during(Kind::GatewayThrottled);
    let is_holder = attempt.role.scope().is_some();
    (is_visible && is_holder && is_slow && confirms_primary).then_some(Exception::SlowPrimary)
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    fn failure(role: Role, at: f64, failed_at_login: bool) -> Attempt {
        Attempt {
            role,
            begun: at,
            ended: at + 0.1,
            error: Some("FN004".to_owned()),
            failed_at_login,
        }
    }

    /// Counts the violations in a run with one fault from 1 s to 4 s.
    fn violations(topology: Topology, kind: Kind, attempts: &[Attempt], is_ready: bool) -> u64 {
        let plan = Plan {
            database: Database::Postgres,
            seed: 0,
            topology,
            faults: Vec::new(),
            stalls: Vec::new(),
        };
        let fault = Period {
            kind,
            begun: 1.0,
            ended: 4.0,
            damage: None,
        };
        let history = History {
            attempts: attempts.to_vec(),
            unready: Vec::from_iter((!is_ready).then(|| (2.0, TOO_SLOW.to_owned()))),
        };
        judge(&plan, &[fault], &history).violations
    }

    #[test]
    fn a_failed_direct_login_excuses_only_simultaneous_logins() {
        let count = |attempt| {
            let attempts = [failure(Role::NewDirect, 2.0, true), attempt];
            violations(Topology::OneHost, Kind::DnsFails, &attempts, true)
        };
        assert_eq!(count(failure(Role::NewHolder, 2.2, true)), 0);
        assert_eq!(count(failure(Role::NewHolder, 3.5, true)), 1);
        assert_eq!(count(failure(Role::Unguarded, 2.2, false)), 1);
    }

    #[test]
    fn a_slow_primary_excuses_only_holders_and_only_if_readiness_fails() {
        let count = |topology, kind, role, is_ready| {
            violations(topology, kind, &[failure(role, 2.0, false)], is_ready)
        };
        let (several, slow, holder) = (Topology::BothHosts, Kind::ServerSlow, Role::SessionHolder);
        assert_eq!(count(several, slow, holder, false), 0);
        assert_eq!(count(several, slow, holder, true), 1);
        assert_eq!(count(several, slow, Role::Unguarded, false), 1);
        assert_eq!(count(several, Kind::DnsSlow, holder, false), 1);
        assert_eq!(count(Topology::OneHost, slow, holder, false), 1);
    }

    #[test]
    fn each_exception_of_the_manual_has_an_alert_that_exists() {
        let manual = include_str!("../../../../docs/operate/availability.md");
        let alerts = include_str!("../../../../deploy/monitoring/alerts.yml");
        for row in manual.lines().filter(|line| line.starts_with("| **")) {
            let named = row.split(" | ").nth(2).unwrap().split(", ");
            for alert in named.map(|alert| alert.trim_matches('`')) {
                assert!(alerts.contains(&format!("- alert: {alert}\n")), "{row}");
            }
        }
    }

    #[test]
    fn the_manual_lists_every_exception() {
        let manual = include_str!("../../../../docs/operate/availability.md").to_lowercase();
        for exception in Exception::value_variants() {
            let row = format!("\n| **{}**", exception.name().replace('-', " "));
            assert!(manual.contains(&row), "{row}");
        }
    }
}
