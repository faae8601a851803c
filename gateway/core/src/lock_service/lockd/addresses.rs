//! Warns while there is still time if a restarted gateway might not find its cells.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lockd_client::{Cells, NodeAccess};
use lockd_protocol::client::Status;

use super::{LockdCell, STATUS_TIMEOUT};

/// The interval at which the configured addresses are compared with each cell's members.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl LockdCell {
    /// Logs a warning whenever the addresses for a cell come to lead to a minority of its members.
    pub(crate) async fn watch_addresses(self: Arc<Self>) {
        let mut checked = HashMap::new();
        loop {
            for access in self.configured_cells() {
                let Some(Status { cell, members, .. }) = self.status(&access).await else {
                    continue;
                };
                let compared = (access.config.nodes.clone(), members.clone());
                if checked.insert(cell, compared.clone()) != Some(compared)
                    && let Some(warning) = access.address_warning(&members).await
                {
                    tracing::warn!(%cell, file = %self.config.display(), "{warning}");
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn configured_cells(&self) -> Vec<NodeAccess> {
        // The client's connection or reload reports an unusable file.
        let Ok(cells) = Cells::load(&self.config) else {
            return Vec::new();
        };
        let (configs, transport) = (cells.configs().iter().cloned(), cells.transport());
        configs
            .map(|config| NodeAccess { config, transport })
            .collect()
    }

    /// Asks any node for its status. Does not connect the shared client, because admissions would
    /// have to wait for that attempt while the cell is down.
    async fn status(&self, access: &NodeAccess) -> Option<Status> {
        if let Some((client, _)) = self.client.get() {
            return client.in_cell(access.config.cell)?.status().await.ok();
        }
        let node = Box::pin(access.connect_any(STATUS_TIMEOUT)).await.ok()?;
        let status = node.status().await;
        node.close().await;
        status.ok()
    }
}
