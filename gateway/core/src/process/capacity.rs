//! Compares `connections` with the limit on open files.

use lockd_runtime::open_files;

use crate::config::Config;
use crate::limits::DESCRIPTORS_RESERVED;

/// Returns how many clients the gateway can serve at once. Warns if that is below `connections`.
pub(super) fn of(config: &Config) -> usize {
    let per_client = 1 + usize::from(config.upstream.remote().is_some());
    let (limit, connections) = (open_files::limit(), config.connections);
    let clients = limit.saturating_sub(DESCRIPTORS_RESERVED) / per_client;
    if clients < connections {
        let needed = connections * per_client + DESCRIPTORS_RESERVED;
        tracing::warn!(
            remedy = open_files::REMEDY,
            "the limit of {limit} open files is enough for about {clients} clients, and \
             `connections = {connections}` needs {needed}"
        );
    }
    clients.min(connections)
}
