//! Whether the fence still holds: while a gateway serves, it repeats the checks of `gateway check`.
//!
//! A table that was swapped for a view, a trigger that was disabled or a user that a restart forgot
//! silently opens the fence. So every problem stops the service unless it is marked harmless:
//! `serve` refuses to start, and a running gateway ends its sessions and refuses new ones until the
//! fence is mended. A check that cannot run changes nothing, but counts as a problem. Without guard
//! rules, a problem stops only the work under tickets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::limits::{RECHECK_OPEN_PAUSE, RECHECK_PAUSE, RECHECK_TLS_PAUSE};
use crate::net::upstream::CallError;
use crate::telemetry::Telemetry;
use crate::telemetry::findings::{Finding, Severity};

/// The findings of the last check of the fence.
#[derive(Debug)]
pub struct FenceHealth {
    findings: watch::Sender<Vec<Finding>>,
    /// The problems of replicas, which are counted and logged, but stop nothing.
    of_replicas: watch::Sender<Vec<Finding>>,
    /// Whether the last periodic check could not run.
    is_unchecked: AtomicBool,
    /// The reason why new connections to the server fail in TLS. The gateway's open connections
    /// do not show that, but each check opens a new one.
    tls_failure: watch::Sender<Option<String>>,
    /// Signals that the fence has admitted a ticket.
    pub(crate) admitted: Notify,
}

impl Default for FenceHealth {
    fn default() -> FenceHealth {
        let (findings, _) = watch::channel(Vec::new());
        FenceHealth {
            findings,
            of_replicas: watch::Sender::new(Vec::new()),
            is_unchecked: AtomicBool::new(false),
            tls_failure: watch::Sender::new(None),
            admitted: Notify::new(),
        }
    }
}

impl FenceHealth {
    /// Returns the reason to refuse all clients, if writes would bypass the fence.
    pub fn objection(&self) -> Option<String> {
        objection(&self.findings.borrow())
    }

    /// Returns the reason to refuse tickets, although other work is served.
    pub(crate) fn ticket_objection(&self) -> Option<String> {
        ticket_objection(&self.findings.borrow())
    }

    /// Returns whether the last periodic check could not run.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.is_unchecked.load(Ordering::SeqCst)
    }

    /// Returns the pause between the last check and the next one.
    pub(crate) fn recheck_pause(&self) -> Duration {
        match self.findings.borrow().iter().any(|finding| finding.opens) {
            true => RECHECK_OPEN_PAUSE,
            false if self.tls_failure.borrow().is_some() => RECHECK_TLS_PAUSE,
            false => RECHECK_PAUSE,
        }
    }

    /// Returns the reason why the gateway cannot complete TLS with its server, if it cannot.
    pub(crate) fn tls_failure(&self) -> Option<String> {
        self.tls_failure.borrow().clone()
    }

    /// Records the outcome of a check's new connection. `error` is `None` if it worked.
    pub(crate) fn note_connection(&self, error: Option<&CallError>) {
        let failure = match error {
            Some(error) if error.is_tls_failure() => Some(error.to_string()),
            // A connection that breaks or times out shows nothing about TLS.
            Some(error) if !error.is_refusal() => return,
            _ => None,
        };
        match (self.tls_failure.send_replace(failure.clone()), failure) {
            (None, Some(error)) => tracing::error!(
                error,
                remedy = "renew the files of `ca`, `certificate` and `key` for the server; the \
                          gateway reloads them",
                "the gateway cannot complete TLS with its server, and is not ready"
            ),
            (Some(_), None) => tracing::info!("TLS with the server no longer fails"),
            _ => {}
        }
    }

    /// Subscribes to changes of the findings.
    pub fn changes(&self) -> Changes {
        Changes(self.findings.subscribe())
    }

    /// Sets the findings of the startup check, which are logged already.
    pub(crate) fn begin(&self, known: Vec<Finding>) {
        self.findings.send_replace(known);
    }

    /// Records whether a periodic check could run. `failure` is the reason if it could not.
    pub(crate) fn note_check(&self, failure: Option<String>, telemetry: &Telemetry) {
        let was_unchecked = self.is_unchecked.swap(failure.is_some(), Ordering::SeqCst);
        telemetry
            .metrics
            .fence_unchecked
            .set(failure.is_some().into());
        if let Some(error) = failure.filter(|_| !was_unchecked) {
            tracing::warn!(
                error,
                "the fence cannot be checked; the gateway keeps acting on the last successful \
                 check, and tries again; see `gateway check`"
            );
        }
        self.count_problems(&self.findings.borrow(), telemetry);
    }

    /// Records the findings of a check, and logs the new ones.
    pub fn update(&self, found: Vec<Finding>, telemetry: &Telemetry) {
        self.count_problems(&found, telemetry);
        let is_open = is_open_for_any(&found);
        telemetry.metrics.fence_open.set(i64::from(is_open));
        self.findings.send_if_modified(|last| {
            if *last == found {
                return false;
            }
            for finding in found.iter().filter(|finding| !last.contains(finding)) {
                log(finding);
            }
            if is_open_for_any(last) && !is_open {
                tracing::info!("the fence holds again: clients are served");
            }
            *last = found;
            true
        });
    }

    /// Records the problems of the replicas, and logs the new ones.
    pub(crate) fn update_replicas(&self, found: &[Finding], telemetry: &Telemetry) {
        let last = self.of_replicas.send_replace(found.to_vec());
        found.iter().filter(|it| !last.contains(it)).for_each(log);
        self.count_problems(&self.findings.borrow(), telemetry);
    }

    fn count_problems(&self, found: &[Finding], telemetry: &Telemetry) {
        let problems = found.iter().filter(|f| f.severity == Severity::Problem);
        let problems = problems.count()
            + self.of_replicas.borrow().len()
            + usize::from(self.is_unchecked.load(Ordering::SeqCst));
        let problems = i64::try_from(problems).unwrap_or(i64::MAX);
        telemetry.metrics.problems.set(problems);
    }
}

/// A subscription to changes of the fence's health.
pub struct Changes(watch::Receiver<Vec<Finding>>);

impl Changes {
    /// Returns the schemas of the tenants whose fence is open.
    pub fn open_tenants(&mut self) -> Vec<String> {
        let findings = self.0.borrow_and_update();
        findings.iter().filter_map(|it| it.tenant.clone()).collect()
    }

    /// Whether the findings have changed since they were last read.
    pub fn has_changed(&self) -> bool {
        self.0.has_changed().unwrap_or(false)
    }

    /// Waits until a check finds that writes would bypass the fence.
    pub(crate) async fn opened(&mut self) {
        while self.0.changed().await.is_ok() {
            if objection(&self.0.borrow_and_update()).is_some() {
                return;
            }
        }
        std::future::pending().await
    }
}

fn objection(findings: &[Finding]) -> Option<String> {
    let open = findings.iter().find(|finding| finding.stops_service());
    open.map(|finding| format!("the fence does not hold: {}", finding.what))
}

fn ticket_objection(findings: &[Finding]) -> Option<String> {
    let open = findings
        .iter()
        .find(|it| it.opens && it.is_only_for_tickets);
    open.map(|finding| format!("{}; see `gateway check`", finding.what))
}

fn is_open_for_any(findings: &[Finding]) -> bool {
    findings.iter().any(|it| it.opens && it.tenant.is_none())
}

fn log(finding: &Finding) {
    let remedy = finding.remedy.as_deref().unwrap_or_default();
    match finding.severity {
        Severity::Problem if finding.tenant.is_some() => tracing::error!(
            remedy,
            "{}: statements for this tenant are refused until that is corrected",
            finding.what
        ),
        Severity::Problem if finding.opens && finding.is_only_for_tickets => tracing::error!(
            remedy,
            "{}: tickets are refused until that is corrected",
            finding.what
        ),
        Severity::Problem if finding.opens => tracing::error!(
            remedy,
            "{}: clients are refused until that is corrected",
            finding.what
        ),
        Severity::Problem => tracing::error!(remedy, "{}", finding.what),
        Severity::Note => tracing::warn!(remedy, "the check of the fence notes: {}", finding.what),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;

    use super::*;
    use crate::config::Policy;

    fn telemetry() -> Arc<Telemetry> {
        Telemetry::new("postgres", Policy::Require, [])
    }

    #[test]
    fn a_replicas_problem_outlasts_a_check_of_the_primary() {
        let (health, telemetry) = (FenceHealth::default(), telemetry());
        health.update_replicas(&[Finding::problem("no user", "install")], &telemetry);
        health.update(Vec::new(), &telemetry);
        assert_eq!(telemetry.metrics.problems.get(), 1);
        assert_eq!(health.objection(), None);
        health.update_replicas(&[], &telemetry);
        assert_eq!(telemetry.metrics.problems.get(), 0);
    }

    #[test]
    fn only_a_finding_that_opens_the_fence_keeps_clients_out() {
        let (health, telemetry) = (FenceHealth::default(), telemetry());
        let harmless = Finding::problem("no pooler", "start it").harmless();
        health.update(vec![harmless], &telemetry);
        assert_eq!(health.objection(), None);
        let open = Finding::problem("orders is not under guard", "install");
        health.update(vec![open], &telemetry);
        let objection = health.objection().unwrap();
        assert_eq!(
            objection,
            "the fence does not hold: orders is not under guard"
        );
        health.update(Vec::new(), &telemetry);
        assert_eq!(health.objection(), None);
    }

    #[test]
    fn a_check_that_cannot_run_is_a_problem_that_refuses_nobody() {
        let (health, telemetry) = (FenceHealth::default(), telemetry());
        health.note_check(Some("too many clients".into()), &telemetry);
        health.update(Vec::new(), &telemetry);
        assert_eq!(telemetry.metrics.problems.get(), 1);
        assert_eq!(telemetry.metrics.fence_unchecked.get(), 1);
        assert_eq!(health.objection(), None);
        health.note_check(None, &telemetry);
        assert_eq!(telemetry.metrics.problems.get(), 0);
        assert_eq!(telemetry.metrics.fence_unchecked.get(), 0);
    }

    #[test]
    fn only_an_open_fence_is_checked_every_second() {
        let (health, telemetry) = (FenceHealth::default(), telemetry());
        let open = Finding::problem("orders is not under guard", "install");
        health.update(vec![open.clone()], &telemetry);
        assert_eq!(health.recheck_pause(), Duration::from_secs(1));
        health.update(vec![open.harmless()], &telemetry);
        assert_eq!(health.recheck_pause(), RECHECK_PAUSE);
    }

    #[tokio::test]
    async fn sessions_end_when_the_fence_is_opened_and_not_before() {
        let (health, telemetry) = (FenceHealth::default(), telemetry());
        let mut changes = health.changes();
        health.update(vec![Finding::note("an owner can log in", None)], &telemetry);
        let open = Finding::problem("orders is not under guard", "install");
        let (mut opened, found) = (Box::pin(changes.opened()), vec![open]);
        assert!(is_pending(&mut opened).await);
        health.update(found, &telemetry);
        opened.await;
    }

    async fn is_pending(future: &mut (impl Future<Output = ()> + Unpin)) -> bool {
        std::future::poll_fn(|context| {
            std::task::Poll::Ready(Pin::new(&mut *future).poll(context).is_pending())
        })
        .await
    }
}
