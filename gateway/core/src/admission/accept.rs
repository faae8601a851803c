//! Accepts client connections up to a limit, and ends them when the fence no longer holds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use crate::config::Network;
use crate::limits::PROXY_HEADER_TIMEOUT;
use crate::net::listen::{self, Entrance, Peer};
use crate::net::phase::closed;
use crate::net::proxy_protocol;
use crate::net::tasks::{self, SpawnBoxed as _};
use crate::net::wire::Wire;
use crate::telemetry::health::Changes;
use crate::telemetry::watched::Watched;

/// Serves each connection in a task of its own. Returns when the entrance is closed and the last
/// session has ended. Connections beyond `most` wait in the listener's queue. Sessions are counted
/// as clients of the gateway `watched`, and ended when writes would pass without its fence.
pub async fn serve<F, Served>(
    entrance: impl Into<Entrance>,
    most: usize,
    watched: &dyn Watched,
    serve_client: F,
) where
    F: Fn(Wire, Peer) -> Served,
    Served: Future<Output = ()> + Send + 'static,
{
    let Entrance {
        listener,
        mut phases,
        proxies,
        ..
    } = entrance.into();
    let mut listener = Some(listener);
    let places = Arc::new(Semaphore::new(most));
    let telemetry = watched.telemetry();
    let mut fence = watched.health().map(|it| it.changes());
    let mut sessions = Sessions::default();
    // Connections whose PROXY header is being read.
    let mut proxied = JoinSet::new();
    while listener.is_some() || !proxied.is_empty() {
        let taken = async {
            let listener = listener.as_ref()?;
            let place = Arc::clone(&places).acquire_owned().await;
            Some((place, listen::accept(listener).await))
        };
        let (place, stream, peer) = tokio::select! {
            Some((place, accepted)) = taken => match accepted {
                Ok((stream, peer)) if is_proxy(&proxies, peer) => {
                    proxied.spawn_boxed(async move { (place, behind_proxy(stream, peer).await) });
                    continue;
                }
                Ok((stream, peer)) => (place, stream, peer),
                Err(error) => {
                    // The process has most likely run out of file descriptors, so retry after a
                    // moment.
                    tracing::warn!(%error, "cannot accept a connection from a client; retrying");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            },
            Some(read) = proxied.join_next() => match read {
                Ok((place, Some((stream, peer)))) => (place, stream, peer),
                _ => continue,
            },
            () = opened(fence.as_mut()) => {
                sessions.end();
                continue;
            }
            () = closed(&mut phases), if listener.is_some() => {
                listener = None;
                continue;
            }
        };
        let counted = telemetry.connected();
        let stream = stream.of_client(&telemetry.metrics.traffic, phases.clone());
        // Without the box, the task would reserve space for this future twice.
        let served = Box::pin(serve_client(stream, peer));
        let session = tasks::spawn(async move {
            let _place = (place, counted);
            served.await;
        });
        if fence.is_some() {
            sessions.add(session.abort_handle());
        }
    }
    // Unsubscribe from the gateway's life cycle. The process waits until no subscriber remains, so
    // it can stop once the last session has ended.
    drop(phases);
    loop {
        tokio::select! {
            () = opened(fence.as_mut()) => sessions.end(),
            _ = places.acquire_many(u32::try_from(most).unwrap_or(u32::MAX)) => return,
        }
    }
}

fn is_proxy(proxies: &[Network], peer: Peer) -> bool {
    matches!(peer, Peer::Tcp(address) if proxies.iter().any(|it| it.contains(address.ip())))
}

/// Reads the PROXY header, and returns the connection with the client that the header names.
async fn behind_proxy(mut stream: Wire, proxy: Peer) -> Option<(Wire, Peer)> {
    let read = tokio::time::timeout(PROXY_HEADER_TIMEOUT, proxy_protocol::read(&mut stream)).await;
    match read.unwrap_or_else(|late| Err(late.into())) {
        Ok(client) => return Some((stream, client.map_or(proxy, Peer::Tcp))),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::TimedOut
            ) =>
        {
            let remedy = "enable the PROXY protocol there, or correct `proxy_protocol_from`";
            tracing::warn!(
                %proxy,
                %error,
                remedy,
                "a connection was refused: the proxy sent no valid PROXY header"
            );
        }
        // A load balancer's health check closes the connection without sending a byte.
        Err(error) => tracing::debug!(%proxy, %error, "no PROXY header"),
    }
    None
}

async fn opened(fence: Option<&mut Changes>) {
    match fence {
        Some(fence) => fence.opened().await,
        None => std::future::pending().await,
    }
}

/// The tasks that serve clients.
#[derive(Default)]
struct Sessions {
    tasks: Vec<AbortHandle>,
    /// Length of `tasks` at which finished tasks are removed.
    full: usize,
}

impl Sessions {
    fn add(&mut self, task: AbortHandle) {
        if self.tasks.len() >= self.full {
            self.tasks.retain(|task| !task.is_finished());
            self.full = (self.tasks.len() * 2).max(64);
        }
        self.tasks.push(task);
    }

    fn end(&mut self) {
        for task in self.tasks.drain(..) {
            task.abort();
        }
    }
}
