//! Recognises servers that cannot have the fence. `check` and `install` both start here, and
//! nothing is changed.

use super::link::{self, Batch, Link, field};
use super::resp::Value;
use crate::config::RedisConfig;
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::net::upstream::CallError;
use crate::telemetry::findings::Finding;

/// Appended wherever a missing right may be a provider's restriction.
pub(super) const HOSTED: &str = "hosted Redis that forbids ACL SETUSER (ElastiCache, MemoryDB, \
                                 Memorystore, Redis Cloud) is not supported";

pub(super) const IS_REPLICA: &str = "the server is a replica";

/// Returns the first obstacle that a client without a login can see.
pub(crate) async fn seen_anonymously(config: &RedisConfig) -> Option<Finding> {
    let obstacle = async {
        let mut link = Link::connect(&link::target(config)?, "default", None).await?;
        if let Some(finding) = kind_of_server(&mut link).await? {
            return Ok(Some(finding));
        }
        if let Some(finding) = role(&mut link).await? {
            return Ok(Some(finding));
        }
        access_list(&mut link).await
    };
    tokio::time::timeout(ADMIN_CALL_TIMEOUT, obstacle)
        .await
        .ok()?
        .ok()?
}

/// Reports an old version, a cluster or a Sentinel.
pub(super) async fn kind_of_server(link: &mut Link) -> Result<Option<Finding>, CallError> {
    let version = &link.version;
    let major = version
        .split('.')
        .next()
        .and_then(|n| n.parse::<u32>().ok());
    if major.is_none_or(|major| major < 7) {
        let what = format!("the server is Redis {version}; the fence needs 7.0 or newer");
        return Ok(Some(Finding::problem(what, "upgrade the server")));
    }
    if link.mode == "sentinel" {
        let remedy = "name it in `sentinels`, and set `master` in place of `host`";
        return Ok(Some(Finding::problem("the server is a Sentinel", remedy)));
    }
    let info = link.ask(&["INFO", "cluster"]).await?;
    let is_cluster = field(info.text().unwrap_or_default(), "cluster_enabled") == Some("1");
    Ok(is_cluster.then(|| {
        Finding::problem(
            "the server is a node of a Redis Cluster, which is not supported: the other nodes \
             would accept writes without a ticket",
            "keep the guarded keys on a server without cluster mode",
        )
    }))
}

/// Reports a server that is not a primary.
pub(super) async fn role(link: &mut Link) -> Result<Option<Finding>, CallError> {
    let remedy = "name the primary in `host`, list all nodes there, or set `sentinels`";
    let is_replica = !link.is_primary().await?;
    Ok(is_replica.then(|| Finding::problem(IS_REPLICA, remedy)))
}

/// Reports that the logged-in user cannot run `ACL SETUSER`.
pub(super) async fn access_list(link: &mut Link) -> Result<Option<Finding>, CallError> {
    // The rule is invalid, so a server that runs the command creates no user.
    let mut probe = Batch::default();
    probe.add(&["ACL", "SETUSER", "lockd:probe", "invalid"]);
    let Some(Value::Error(error)) = link.send(&probe).await?.pop() else {
        return Err(CallError::Server("ACL SETUSER accepts any rule".into()));
    };
    if error.contains("modifier") {
        return Ok(None);
    }
    let remedy = match error.starts_with("NOPERM") {
        true => "run `gateway install` with an administrator in --admin",
        false => "use a server whose access list the gateway may change",
    };
    let what = format!("the server refuses ACL SETUSER ({error}); {HOSTED}");
    Ok(Some(Finding::problem(what, remedy)))
}
