//! Tells the operator of a single SQL server about the default of `failover`: how to avoid its
//! cost, and when an upgrade has turned it off.

use crate::config::Config;
use crate::net::topology::{Failover, Survey};
use crate::telemetry::findings::Finding;

/// Returns a note if only the server's own state turns `failover` on.
pub async fn failover_note(config: &Config) -> Option<Finding> {
    let failover = survey(config).await?.failover(false)?;
    let remedy = match failover {
        Failover::Replica => "if no replica can replace the server".to_owned(),
        Failover::UnknownReplicas => {
            let steps = config.upstream.remedy_for_unknown_replicas();
            format!("{steps}\nor, if the server has no replica")
        }
        _ => return None,
    };
    let what = format!(
        "{}: holders wait while the server is slow, and then need the lock service",
        failover.in_words()
    );
    let remedy =
        format!("{remedy}, set failover = false at the top of the gateway's configuration");
    Some(Finding::note(what, Some(remedy)))
}

/// Returns a note if `failover` is off only because the fence now records replicas. Call this after
/// the upgrade of a fence that could not.
pub async fn upgrade_note(config: &Config) -> Option<Finding> {
    let what = match survey(config).await?.failover(false) {
        Some(Failover::NoReplica) => {
            "`failover` is now off by default, because no replica has been seen on the server"
        }
        // The gateway's role may be unable to log in from the administrator's machine.
        None => "`failover` is now off by default, unless a replica is seen on the server",
        Some(_) => return None,
    };
    let what = format!("{what}. The gateways turn it on when a replica connects");
    let remedy = "if a replica is disconnected now, or is fed from copied logs, set \
                  failover = true at the top of each gateway's configuration";
    Some(Finding::note(what, Some(remedy.to_owned())))
}

/// Probes the server once, unless the configuration alone decides about `failover`.
async fn survey(config: &Config) -> Option<Survey> {
    let server = config.upstream.sql_server()?;
    if config.failover.is_some() || server.endpoints.len() > 1 {
        return None;
    }
    let mut survey = Survey::new(config.upstream.topology()?).with_failover(None);
    survey.first().await;
    Some(survey)
}
