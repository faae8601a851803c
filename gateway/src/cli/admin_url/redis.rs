//! Compares `--admin` with the nodes of a Redis deployment, which only Sentinel may know.

use gateway_core::net::tasks::Runtime;
use gateway_core::net::upstream::{CallError, InstallError};
use gateway_redis::config::RedisConfig;
use gateway_redis::{primary, support};

use super::require_one_of;

/// Fails unless the URL names one of the nodes, or one of their Sentinels.
pub(super) fn require_node(url: &str, config: &RedisConfig) -> Result<(), InstallError> {
    let runtime = Runtime::new().map_err(CallError::from)?;
    let nodes = runtime.block_on(primary::listed_nodes(config))?;
    let sentinels = config.sentinel.iter().flat_map(|it| it.endpoints.clone());
    let servers = nodes.into_iter().chain(sentinels);
    let servers: Vec<_> = servers.map(|it| (it.host, it.port)).collect();
    match require_one_of(url, &servers) {
        // The URL may name another node of a Redis Cluster. Correcting the URL would not help then,
        // so also report why the server cannot have the fence.
        Err(InstallError::Url(mismatch)) if !config.has_several_nodes() => {
            let obstacle = runtime.block_on(support::seen_anonymously(config));
            Err(InstallError::Url(match obstacle {
                Some(obstacle) => format!("{mismatch}. Besides, {}", obstacle.what),
                None => mismatch,
            }))
        }
        compared => compared,
    }
}
