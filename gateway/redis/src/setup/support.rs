//! Recognises servers that cannot have the fence. `check` and `install` both start here, and
//! nothing is changed.

use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;

use crate::config::RedisConfig;
use crate::wire::link::{self, Batch, Link, field};
use crate::wire::resp::Value;

/// A hint about hosted Redis, appended to errors in which a missing right may be a provider's
/// restriction.
pub(crate) const HOSTED: &str = "on hosted Redis that forbids ACL SETUSER (ElastiCache, MemoryDB, \
                                 Memorystore, Redis Cloud), set fence = \"data\" in [redis]";

pub(crate) const IS_REPLICA: &str = "the server is a replica";

/// Connects without logging in, and returns the first visible reason why the server cannot have the
/// fence.
pub async fn seen_anonymously(config: &RedisConfig) -> Option<Finding> {
    let obstacle = async {
        let mut link = Link::connect(&link::target(config)?, "default", None).await?;
        if let Some(finding) = kind_of_server(&mut link, config).await? {
            return Ok(Some(finding));
        }
        if let Some(finding) = role(&mut link).await? {
            return Ok(Some(finding));
        }
        match config.is_in_data() {
            true => Ok(None),
            false => access_list(&mut link).await,
        }
    };
    tokio::time::timeout(ADMIN_CALL_TIMEOUT, obstacle)
        .await
        .ok()?
        .ok()?
}

/// Reports a server that cannot have the fence: an old version, a Sentinel or a cluster. A fence
/// that uses watch keys can guard a single shard.
pub(crate) async fn kind_of_server(
    link: &mut Link,
    config: &RedisConfig,
) -> Result<Option<Finding>, CallError> {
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
    if is_cluster && config.is_in_data() {
        let cluster = link.try_ask(&["CLUSTER", "INFO"]).await?;
        let fact = |name: &str| field(cluster.text().unwrap_or_default(), name);
        if fact("cluster_size") == Some("1") && fact("cluster_slots_assigned") == Some("16384") {
            return Ok(None);
        }
    }
    Ok(is_cluster.then(|| {
        Finding::problem(
            "the server is a node of a Redis Cluster, which is not supported: the other nodes \
             would accept writes without a ticket",
            "keep the guarded keys on a server without cluster mode, or set fence = \"data\" in \
             [redis] if the cluster has one shard",
        )
    }))
}

/// Reports a server that is not a primary.
pub(crate) async fn role(link: &mut Link) -> Result<Option<Finding>, CallError> {
    let remedy = "name the primary in `host`, list all nodes there, or set `sentinels`";
    let is_replica = !link.is_primary().await?;
    Ok(is_replica.then(|| Finding::problem(IS_REPLICA, remedy)))
}

/// Reports that the logged-in user cannot run `ACL SETUSER`.
pub(crate) async fn access_list(link: &mut Link) -> Result<Option<Finding>, CallError> {
    // Probe with an invalid ACL rule, so that a server that allows the command creates no user.
    let mut probe = Batch::default();
    probe.add(&["ACL", "SETUSER", "lockd:probe", "invalid"]);
    let Some(Value::Error(error)) = link.send(&probe).await?.pop() else {
        return Err(CallError::Failed(
            "the server accepted an invalid rule in ACL SETUSER, so its access list cannot serve \
             as a fence"
                .into(),
        ));
    };
    if error.contains("modifier") {
        return Ok(None);
    }
    let remedy = match error.starts_with("NOPERM") {
        true => format!("run `gateway install` with an administrator in --admin; {HOSTED}"),
        false => HOSTED.to_owned(),
    };
    let what = format!("the server refuses ACL SETUSER ({error}), as hosted Redis does");
    Ok(Some(Finding::problem(what, remedy)))
}
