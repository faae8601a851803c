//! Checks the fence of any kind of server, and decides whether a gateway may start with it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::ServeError;
use crate::backend::mysql::connection::{ACCESS_DENIED, INSECURE_TRANSPORT};
use crate::backend::{http, mysql, postgres, redis};
use crate::config::{Config, Upstream, UpstreamTls};
use crate::limits::{RECHECK_PAUSE, RECHECK_TIMEOUT};
use crate::net::tasks::Boxed;
use crate::net::topology;
use crate::net::upstream::{CallError, ErrorReply};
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
    let upstream = match upstream {
        // Do not locate the primary for Redis, because its check covers the replicas as well.
        Upstream::Redis(_) => upstream.clone(),
        _ => topology::locate(upstream).await?,
    };
    let mut findings = match &upstream {
        Upstream::Postgres(config) => postgres::check::recheck(config).await?,
        Upstream::Mysql(config) => mysql::check::check(config).await?,
        Upstream::Redis(config) => redis::check::check(config).await?,
        Upstream::Http(config) => http::check::check(config).await?,
        Upstream::Store(_) => Vec::new(),
    };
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
    if upstream.is_sql() {
        return check(upstream).await;
    }
    let found = timeout(limit, check(upstream)).await;
    found.map_err(|_| CallError::Timeout)?
}

/// Runs the periodic check. Unlike [`check`], it fails if the gateway is not allowed to look.
pub(super) async fn recheck(upstream: &Upstream) -> Result<Vec<Finding>, ServeError> {
    let Upstream::Redis(config) = upstream else {
        return check_within(upstream, RECHECK_TIMEOUT).await;
    };
    let found = timeout(RECHECK_TIMEOUT, Box::pin(redis::check::recheck(config))).await;
    Ok(found.map_err(|_| CallError::Timeout)??)
}

/// Checks the fence on Redis's replicas periodically. This is a task of its own, so that a slow
/// replica delays neither clients nor the check of the primary.
pub(super) async fn watch_replicas(
    upstream: Upstream,
    health: Arc<FenceHealth>,
    telemetry: Arc<Telemetry>,
) {
    let config = match upstream {
        Upstream::Redis(config) if config.needs_fence_on_replicas() => config,
        // A reload may have removed the replicas.
        _ => return health.update_replicas(&[], &telemetry),
    };
    loop {
        match Box::pin(redis::check::reachable_replicas(&config)).await {
            Ok(found) => health.update_replicas(&found, &telemetry),
            Err(error) => tracing::debug!(%error, "cannot check the replicas' fences; retrying"),
        }
        tokio::time::sleep(RECHECK_PAUSE).await;
    }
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
            let remedy = missing_tls(&config.upstream, &Vec::from_iter(replies.cloned()))
                .unwrap_or("run `gateway install`, or correct the gateway's user and password");
            insist(vec![Finding::problem(what, remedy).only_for_tickets()])
        }
        found => insist(found?),
    }
}

/// Returns the remedy if a server may have refused the gateway's login for lack of TLS.
pub(super) fn missing_tls(upstream: &Upstream, replies: &[ErrorReply]) -> Option<&'static str> {
    let is_plain_tcp = |tls, host: &str| tls == UpstreamTls::Disable && !host.starts_with('/');
    let has_code = |code: u16| replies.iter().any(|it| it.has_code(code));
    let names_hba = |reply: &ErrorReply| reply.message.contains("pg_hba.conf");
    match upstream {
        Upstream::Mysql(_) if has_code(INSECURE_TRANSPORT) => {
            Some("the server demands TLS: set mysql.tls = \"require\" or stricter")
        }
        // MariaDB 10.11 reports missing TLS like a missing account, as does any server for an
        // account with `REQUIRE SSL`.
        Upstream::Mysql(it) if is_plain_tcp(it.tls, &it.host) && has_code(ACCESS_DENIED) => Some(
            "if the server demands TLS, set mysql.tls = \"require\" or stricter; otherwise run \
             `gateway install`, or correct the gateway's user and password",
        ),
        // PostgreSQL does not say whether a line would match with TLS. A line for a group also
        // fails to match if the role is missing.
        Upstream::Postgres(it)
            if is_plain_tcp(it.tls, &it.host) && replies.iter().any(names_hba) =>
        {
            Some(
                "if the server demands TLS, set postgres.tls = \"require\" or stricter; otherwise \
                 run `gateway install`, or admit the gateway's role in pg_hba.conf",
            )
        }
        _ => None,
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
