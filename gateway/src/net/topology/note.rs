//! Tells the operator of a single SQL server that `failover` is on by default, and how to avoid its
//! cost.

use super::Survey;
use crate::config::{Config, Upstream};
use crate::telemetry::findings::Finding;

/// Returns a note if only the server's own settings turn `failover` on.
pub(crate) async fn failover_note(config: &Config) -> Option<Finding> {
    let setting = match &config.upstream {
        _ if config.failover.is_some() => return None,
        Upstream::Postgres(it) if it.other_hosts.is_empty() => "wal_level = logical",
        Upstream::Mysql(it) if it.other_hosts.is_empty() => "log_bin",
        _ => return None,
    };
    let mut survey = Survey::new(super::of(&config.upstream)?);
    survey.first().await;
    if survey.logs_changes() != Some(true) || survey.has_several_servers() {
        return None;
    }
    let what = format!(
        "the server has {setting}, so a replica may replace it, and `failover` is on: holders wait \
         while the server is slow, and then need the lock service"
    );
    let remedy = "if the server has no replica, set failover = false at the top of the gateway's \
                  configuration";
    Some(Finding::note(what, Some(remedy.to_owned())))
}
