//! A real cell, for gateways that must have their tickets and logins confirmed.

use lockd::dev::DevCell;
use lockd_client::{Client, LockGuard};

use super::{GatewayConfig, PATIENCE, in_time, login};

/// A cell in the test's process, and a client whose lease outlasts a stall of the machine.
pub struct LiveCell {
    client: Client,
    pub nodes: DevCell,
}

impl LiveCell {
    pub async fn start() -> LiveCell {
        let nodes = lockd_testbed::cell::in_process(None).unwrap();
        let client = Client::builder().config_file(nodes.client_config());
        let client = client.unwrap().ttl(PATIENCE).connect_timeout(PATIENCE);
        let client = Box::pin(client.connect()).await.unwrap();
        LiveCell { client, nodes }
    }

    /// Makes this cell a gateway's lock service.
    pub fn behind(&self, settings: GatewayConfig) -> GatewayConfig {
        settings.with_cell(&self.nodes.gateway_config())
    }

    pub async fn acquire(&self, lock: &str) -> LockGuard {
        in_time(self.client.lock(lock).acquire()).await.unwrap()
    }

    /// Acquires a lock, and also returns the name of a user's fenced login under it.
    pub async fn acquire_as(&self, lock: &str, user: &str) -> (LockGuard, String) {
        let guard = self.acquire(lock).await;
        let user = login(&[(lock, guard.token().0)], user);
        (guard, user)
    }
}
