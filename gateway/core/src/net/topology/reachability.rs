//! Tells a stalled primary, whose machine still takes TCP connections, from an unreachable one.
//!
//! One idle connection with frequent keepalive probes shows that for a whole stall. Repeated
//! dialling would fill the server's listen queue, and count towards MariaDB's `max_connect_errors`.

use std::io;

use rustix::net::sockopt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::config::Endpoint;
use crate::limits::{STALL_KEEPALIVE_PAUSE, SURVEY_PAUSE, UPSTREAM_CONNECT_TIMEOUT};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::wire::connect_tcp;

/// Watches one address until it is dropped.
pub(super) struct Reachability {
    pub(super) endpoint: Endpoint,
    is_connected: watch::Receiver<bool>,
    _task: JoinSet<()>,
}

impl Reachability {
    pub(super) fn watch(endpoint: &Endpoint) -> Reachability {
        // No network can cut a Unix socket off.
        let is_local = endpoint.host.starts_with('/');
        let (sender, is_connected) = watch::channel(is_local);
        let mut task = JoinSet::new();
        if !is_local {
            task.spawn_boxed(stay_connected(endpoint.clone(), sender));
        }
        Reachability {
            endpoint: endpoint.clone(),
            is_connected,
            _task: task,
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        *self.is_connected.borrow()
    }
}

async fn stay_connected(endpoint: Endpoint, is_connected: watch::Sender<bool>) {
    loop {
        if let Err(error) = connect_until_closed(&endpoint, &is_connected).await {
            tracing::debug!(%error, "the silent primary {endpoint} is unreachable");
            is_connected.send_replace(false);
        }
        sleep(SURVEY_PAUSE).await;
    }
}

async fn connect_until_closed(
    endpoint: &Endpoint,
    is_connected: &watch::Sender<bool>,
) -> io::Result<()> {
    let host = endpoint
        .address
        .map_or_else(|| endpoint.host.clone(), |it| it.to_string());
    let mut stream = timeout(UPSTREAM_CONNECT_TIMEOUT, connect_tcp(&host, endpoint.port)).await??;
    sockopt::set_tcp_keepidle(&stream, STALL_KEEPALIVE_PAUSE)?;
    sockopt::set_tcp_keepintvl(&stream, STALL_KEEPALIVE_PAUSE)?;
    is_connected.send_replace(true);
    tokio::io::copy(&mut stream, &mut tokio::io::sink())
        .await
        .map(drop)
}
