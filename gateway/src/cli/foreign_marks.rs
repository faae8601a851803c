//! The part of `gateway check` that finds marks of another cell, as in a copy of a production
//! database. Their locks cannot write, but all others can, so a gateway never stops for them.

use std::time::Duration;

use gateway_core::config::{Config, LockService};
use gateway_core::process::lock_service::Locks;
use gateway_core::telemetry::findings::Finding;
use lockd_protocol::types::Token;

use super::{fences, runtime, uninstall};

/// Longest wait for the lock service's newest token.
const DRAW_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a note if the fence has admitted a token that the lock service has not granted yet.
pub(super) fn finding(config: &Config) -> Option<Finding> {
    // Other findings explain why the marks cannot be read. They are read first, so that a grant in
    // between cannot look foreign.
    let highest = fences::highest_token(config).ok().flatten()?;
    compare(config, highest).unwrap_or_else(|reason| Some(Finding::note(reason, None)))
}

/// Like [`finding`], for a fence with this highest token. Fails without the lock service.
pub(super) fn compare(config: &Config, highest: Token) -> Result<Option<Finding>, String> {
    if !highest.is_valid() {
        return Ok(None);
    }
    let newest = newest(&config.locks).map_err(|reason| {
        format!("cannot compare the fence's marks with the lock service's newest token: {reason}")
    })?;
    Ok((highest > newest).then(|| {
        Finding::note(
            format!(
                "the fence has marks up to token {highest}, above the lock service's newest token \
                 {newest}; they come from another cell, and the holders of their locks get FN001"
            ),
            Some(remedy(config, highest)),
        )
    }))
}

fn newest(service: &LockService) -> Result<Token, String> {
    let runtime = runtime().map_err(|failure| failure.message)?;
    runtime.block_on(async {
        let locks = Locks::new(service).map_err(|error| error.to_string())?;
        let drawn = tokio::time::timeout(DRAW_TIMEOUT, locks.cell.draw()).await;
        let drawn = drawn.map_err(|_| "the lock service does not answer".to_owned())?;
        drawn.map_err(|error| error.to_string())
    })
}

fn remedy(config: &Config, highest: Token) -> String {
    let mut steps = vec!["check that the configuration names the right lock service".to_owned()];
    if config.upstream.remote().is_some() {
        steps.push(
            "in a copy of another database, stop the gateways, and run `gateway uninstall` and \
             `gateway install`"
                .to_owned(),
        );
    }
    steps.extend(uninstall::setup_reminder(&config.upstream).map(str::to_owned));
    if matches!(config.locks, LockService::Lockd(_)) {
        steps.push(format!(
            "to replace a lost cell, create the new one with `lockd init --tokens-above {highest}`"
        ));
    }
    steps.join("\n")
}
