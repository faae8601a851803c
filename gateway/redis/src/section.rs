//! Answers the core's questions about a configuration with `[redis]`.

use std::sync::Arc;

use gateway_core::config::{Config, Endpoint, Kind, Upstream, UpstreamTls, kind};
use gateway_core::limits::HOSTS_MAX;
use gateway_core::net::tasks::Boxed;
use gateway_core::net::topology::{Call, Topology};
use gateway_core::process::ServeError;
use gateway_core::process::lock_service::Locks;
use gateway_core::process::served::{self, Served};
use gateway_core::process::server_certificates::{Host, Protocol, Role};
use gateway_core::rules::Guard;
use gateway_core::section::{Remote, Section};
use gateway_core::telemetry::findings::Finding;

use super::{Redis, check, primary};
use crate::config::{Raw, RedisConfig};

/// Redis, as an entry of a program's table.
pub static KIND: Kind = Kind {
    name: "redis",
    is_sql: false,
    speaks_http: false,
    may_observe: false,
    guards_paths: false,
    read: kind::read::<Raw>,
};

impl Section for RedisConfig {
    fn kind(&self) -> &'static Kind {
        &KIND
    }

    fn remote(&self) -> Option<Remote<'_>> {
        Some(Remote {
            endpoints: self.endpoints(),
            database: None,
            password_file: self.password_file.as_deref(),
            tls: self.tls,
            tls_is_default: self.tls_is_default,
            ca: self.ca.as_deref(),
            identity: self.identity.as_ref(),
        })
    }

    fn rule_locks(&self) -> Vec<String> {
        Vec::from_iter(self.guards.iter().map(|it| Guard::from(it).locks))
    }

    fn is_eager(&self) -> bool {
        self.eager
    }

    fn gateway(&self, config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError> {
        served::fenced::<Redis>(config, self, locks)
    }

    fn check(&self) -> Call<'_, Vec<Finding>> {
        Box::pin(check::check(self))
    }

    fn checks_all_servers(&self) -> bool {
        true
    }

    fn recheck(&self) -> Option<Call<'_, Vec<Finding>>> {
        Some(Box::pin(check::recheck(self)))
    }

    fn check_replicas(&self) -> Option<Call<'_, Vec<Finding>>> {
        if !self.needs_fence_on_replicas() {
            return None;
        }
        Some(Box::pin(check::reachable_replicas(self)))
    }

    fn tls_hosts(&self) -> Boxed<'_, Vec<Host>> {
        Box::pin(async {
            let may_verify =
                self.tls >= UpstreamTls::VerifyCa || (self.tls_is_default && self.uses_sentinel());
            if !may_verify {
                return Vec::new();
            }
            let nodes = primary::listed_nodes(self).await.unwrap_or_default();
            let nodes = nodes
                .iter()
                .take(HOSTS_MAX)
                .map(|it| host(self, it, "node"));
            let sentinels = self.sentinel.iter().flat_map(|it| &it.endpoints);
            Vec::from_iter(nodes.chain(sentinels.map(|it| host(self, it, "Sentinel"))))
        })
    }

    fn forget_file_password(&mut self) {
        if self.password_file.is_some() {
            self.password.clear();
        }
    }

    fn topology(&self) -> Option<Arc<dyn Topology>> {
        Some(Arc::new(self.clone()))
    }

    fn shares_epochs(&self, other: &Upstream) -> bool {
        let other = other
            .get::<RedisConfig>()
            .and_then(|it| it.sentinel.as_ref());
        let (Some(own), Some(other)) = (&self.sentinel, other) else {
            return false;
        };
        own.master == other.master && own.endpoints.iter().any(|it| other.endpoints.contains(it))
    }
}

fn host(config: &RedisConfig, endpoint: &Endpoint, role: &'static str) -> Host {
    let node = config.of_node(endpoint);
    Host {
        endpoint: endpoint.clone(),
        tls: node.tls,
        ca: node.ca,
        protocol: Protocol::Tls(node.identity),
        by_default: config.tls_is_default.then_some(Role {
            name: role,
            section: KIND.name,
            // Redis without TLS takes the handshake for the start of a command.
            is_silent_without_tls: true,
        }),
    }
}
