//! Accepts client connections up to a limit, and ends them when the fence no longer holds.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use super::phase::closed;
use super::wire::Wire;
use crate::listen::{self, Entrance, Peer};
use crate::monitoring::Watched;
use crate::standing::Changes;

/// Serves each connection in a task of its own, until the future that runs this is dropped.
/// Connections beyond `most` wait in the listener's queue. They are counted as clients of the
/// gateway `watched`, and ended when writes would pass without its fence.
pub(crate) async fn serve<F, Served>(
    entrance: impl Into<Entrance>,
    most: usize,
    watched: &dyn Watched,
    converse: F,
) where
    F: Fn(Wire, Peer) -> Served,
    Served: Future<Output = ()> + Send + 'static,
{
    let Entrance {
        listener,
        mut phases,
    } = entrance.into();
    let places = Arc::new(Semaphore::new(most));
    let telemetry = watched.telemetry();
    let mut fence = watched.standing().map(|it| it.changes());
    let mut sessions = Sessions::default();
    loop {
        let taken = async {
            let place = Arc::clone(&places).acquire_owned().await;
            (place, listen::accept(&listener).await)
        };
        let (place, accepted) = tokio::select! {
            taken = taken => taken,
            () = opened(fence.as_mut()) => {
                sessions.end();
                continue;
            }
            () = closed(&mut phases) => break,
        };
        match accepted {
            Ok((stream, peer)) => {
                let counted = telemetry.connected();
                let served = converse(
                    stream.of_client(&telemetry.figures.traffic, phases.clone()),
                    peer,
                );
                let session = tokio::spawn(async move {
                    let _place = (place, counted);
                    served.await;
                });
                if fence.is_some() {
                    sessions.add(session.abort_handle());
                }
            }
            Err(error) => {
                // Out of descriptors, most likely: a moment later there may be some.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    // Once the last session has ended, nothing waits for another phase.
    drop((listener, phases));
    loop {
        opened(fence.as_mut()).await;
        sessions.end();
    }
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
    /// At this length those that have ended are removed.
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
