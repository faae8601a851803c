//! Lists the nodes of a Redis deployment, and probes them for the one that takes writes.

use std::sync::Arc;

use gateway_core::config::{Endpoint, Upstream};
use gateway_core::net::topology::{
    self, Call, Epoch, Hosts, Probe, Prober, Replicas, Role, Topology,
};
use gateway_core::net::upstream::CallError;

use crate::config::RedisConfig;
use crate::wire::link::Link;
use crate::wire::sentinel;

/// Returns the configured hosts, or the primary and the replicas that Sentinel names.
pub async fn listed_nodes(config: &RedisConfig) -> Result<Vec<Endpoint>, CallError> {
    match config.sentinel.as_ref().filter(|_| config.uses_sentinel()) {
        Some(sentinel) => {
            let view = sentinel::newest_view(config, sentinel).await?;
            Ok([vec![view.primary], view.replicas].concat())
        }
        None => Ok(config.endpoints()),
    }
}

/// Returns the configuration with the current primary as its only server.
pub(crate) async fn locate(config: &RedisConfig) -> Result<RedisConfig, CallError> {
    let topology: Arc<dyn Topology> = Arc::new(config.clone());
    Ok(config.of_node(&topology::find(&topology).await?))
}

impl Topology for RedisConfig {
    /// With Sentinel, only the primary that Sentinel names is a candidate. A former primary accepts
    /// writes until Sentinel demotes it, and then discards them.
    fn hosts(&self) -> Call<'_, Hosts> {
        Box::pin(async {
            let Some(sentinel) = self.sentinel.as_ref().filter(|_| self.uses_sentinel()) else {
                return Ok(self.endpoints().into());
            };
            let view = sentinel::newest_view(self, sentinel).await?;
            Ok(Hosts {
                epoch: Some(Epoch {
                    number: view.epoch,
                    is_of_majority: view.is_of_majority(sentinel),
                }),
                all: vec![view.primary],
                is_failing_over: view.is_failing_over,
            })
        })
    }

    fn at(&self, endpoint: &Endpoint) -> Upstream {
        Upstream::new(self.of_node(endpoint))
    }

    fn connect<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, Box<dyn Prober>> {
        Box::pin(async move {
            let prober: Box<dyn Prober> = Box::new(Link::own(&self.of_node(endpoint)).await?);
            Ok(prober)
        })
    }
}

impl Prober for Link {
    fn probe(&mut self) -> Call<'_, Probe> {
        Box::pin(async move {
            let role = match self.is_primary().await? {
                true => Role::Primary,
                false => Role::Standby,
            };
            let incarnation = self.run_id.clone();
            Ok(Probe {
                incarnation,
                role,
                is_in_recovery: false,
                replicas: Replicas::Unlogged,
            })
        })
    }
}
