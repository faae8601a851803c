//! Checks the fence of any kind of server, and decides whether a gateway may start with it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::ServeError;
use crate::config::{Config, Upstream};
use crate::limits::{RECHECK_PAUSE, RECHECK_TIMEOUT};
use crate::net::tasks::Boxed;
use crate::net::topology;
use crate::net::upstream::CallError;
use crate::telemetry::Telemetry;
use crate::telemetry::findings::{Finding, Severity};
use crate::telemetry::health::FenceHealth;

type Checking<'a> = Boxed<'a, Result<Vec<Finding>, ServeError>>;

/// Runs the checks of `gateway check` on a server, and returns the findings, problems first.
///
/// # Errors
/// [`ServeError`] if the server cannot be queried.
pub async fn check(upstream: &Upstream) -> Result<Vec<Finding>, ServeError> {
    boxed_check(upstream).await
}

/// Erases the check's large future, so that it is compiled once for all callers.
fn boxed_check(upstream: &Upstream) -> Checking<'_> {
    Box::pin(check_primary(upstream))
}

async fn check_primary(upstream: &Upstream) -> Result<Vec<Finding>, ServeError> {
    let upstream = match upstream.checks_all_servers() {
        true => upstream.clone(),
        false => topology::locate(upstream).await?,
    };
    let mut findings = upstream.check().await?;
    for finding in &mut findings {
        finding.is_only_for_tickets |= upstream.fences_only_tickets();
    }
    Ok(findings)
}

/// Runs [`check`] for a serving gateway. `limit` does not apply to SQL servers, whose checks limit
/// each query instead.
pub(super) async fn check_within(
    upstream: &Upstream,
    limit: Duration,
) -> Result<Vec<Finding>, ServeError> {
    if upstream.kind().is_sql {
        return check(upstream).await;
    }
    let found = timeout(limit, check(upstream)).await;
    found.map_err(|_| CallError::Timeout)?
}

/// Runs the periodic check. Unlike [`check`], it fails if the gateway is not allowed to look.
pub(super) async fn recheck(upstream: &Upstream) -> Result<Vec<Finding>, ServeError> {
    let Some(rechecking) = upstream.recheck() else {
        return check_within(upstream, RECHECK_TIMEOUT).await;
    };
    let found = timeout(RECHECK_TIMEOUT, rechecking).await;
    Ok(found.map_err(|_| CallError::Timeout)??)
}

/// Checks the replicas periodically, if each needs a fence. This is a task of its own, so that a
/// slow replica delays neither clients nor the check of the primary.
pub(super) async fn watch_replicas(
    upstream: Upstream,
    health: Arc<FenceHealth>,
    telemetry: Arc<Telemetry>,
) {
    while let Some(checking) = upstream.check_replicas() {
        match checking.await {
            Ok(found) => health.update_replicas(&found, &telemetry),
            Err(error) => tracing::debug!(%error, "cannot check the replicas' fences; retrying"),
        }
        tokio::time::sleep(RECHECK_PAUSE).await;
    }
    // A reload may have removed the replicas.
    health.update_replicas(&[], &telemetry);
}

/// Runs the check of a starting gateway, and fails if it must not serve.
pub(super) async fn first_check(
    config: &Config,
    primary: &Upstream,
) -> Result<Vec<Finding>, ServeError> {
    match check(primary).await {
        Err(ServeError::Upstream(error))
            if error.is_refusal() && config.upstream.serves_without_account() =>
        {
            let what = format!("the gateway cannot use the fence, and refuses tickets: {error}");
            let replies = error.causes().iter().filter_map(CallError::reply);
            let remedy = config
                .upstream
                .missing_tls(&Vec::from_iter(replies.cloned()));
            let remedy = remedy
                .unwrap_or("run `gateway install`, or correct the gateway's user and password");
            insist(vec![Finding::problem(what, remedy).only_for_tickets()])
        }
        found => insist(found?),
    }
}

/// Fails if a finding of the check would let stale writes through, and logs all other findings.
pub(super) fn insist(findings: Vec<Finding>) -> Result<Vec<Finding>, ServeError> {
    for finding in &findings {
        match finding.severity {
            _ if finding.stops_service() => {
                return Err(ServeError::Unguarded(finding.what.clone()));
            }
            Severity::Problem => tracing::error!(remedy = finding.remedy, "{}", finding.what),
            Severity::Note => tracing::info!(
                note = finding.what,
                "the check of the fence has a note for the operator"
            ),
        }
    }
    Ok(findings)
}
