//! Notes on settings that are valid, but probably do not do what their author meant.

use std::collections::BTreeSet;

use crate::config::{Config, Upstream, UpstreamTls};
use crate::telemetry::findings::Finding;

/// Returns the notes on a configuration, for `install`, `check` and the start of a gateway.
pub fn findings(config: &Config) -> Vec<Finding> {
    let locks = BTreeSet::from_iter(config.upstream.rule_locks());
    let starred = locks.iter().filter(|lock| lock.contains('*'));
    let stars = starred.map(|lock| literal_star(lock));
    let tls = [
        unused_authorities(&config.upstream),
        config.upstream.advice(config),
    ];
    stars.chain(tls.into_iter().flatten()).collect()
}

/// Warns if a timeout has shortened other waits than its own. This is no finding, so that the
/// output of `check` stays the same for such a file.
pub(crate) fn log_implied_timeout(config: &Config) {
    if let Some(key) = config.stall_timeout_off_by {
        tracing::warn!(
            remedy = "at the top of the file, set stall_timeout = \"10m\" to wait, or \"off\" to \
                      confirm this",
            "`{key}` is set, which turns off the wait for a stalled database"
        );
    }
}

fn literal_star(lock: &str) -> Finding {
    let prefix = lock.split(['*', '{']).next().unwrap_or_default();
    Finding::note(
        format!(
            "in lock = {lock:?}, `*` is no wildcard: a writer needs a lock with `*` in its name"
        ),
        Some(format!(
            "for all locks that begin with {prefix:?}, write lock = \"{prefix}%\""
        )),
    )
}

/// The servers' own clients verify a server as soon as they are given its authorities.
fn unused_authorities(upstream: &Upstream) -> Option<Finding> {
    let server = upstream.remote()?;
    (server.ca.is_some() && server.tls < UpstreamTls::VerifyCa).then(|| {
        Finding::note(
            "the server's authorities are configured, but its certificate is not verified",
            Some("set tls = \"verify-ca\" or \"verify-full\"".to_owned()),
        )
    })
}
