//! The interface through which the process runs a gateway of any kind.

use std::sync::Arc;

use super::error::ServeError;
use crate::admission::eager;
use crate::admission::gateway::{Backend, Gateway};
use crate::config::Config;
use crate::lock_service::LockdCell;
use crate::net::listen::{Entrance, Serving};
use crate::net::tls::TlsError;
use crate::net::topology::Call;
use crate::process::lock_service::Locks;
use crate::telemetry::watched::Watched;

/// A gateway in front of one server.
pub trait Served: Watched + 'static {
    /// Serves the listener's clients until the future is dropped.
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving;

    /// Runs eager fencing until the future is dropped: shuts out older tokens as soon as their lock
    /// is granted again.
    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving;

    /// Builds a gateway with another configuration to take new clients, while this one keeps its
    /// sessions. Returns `None` if the configuration is for another kind of server.
    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>>;

    /// Fails if the gateway's own connections cannot use the fence.
    fn ping(&self) -> Call<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// Builds a gateway in front of a server that has a fence of its own, not yet serving.
pub fn fenced<S: Backend>(
    config: &Config,
    section: &S::Section,
    locks: &Locks,
) -> Result<Arc<dyn Served>, ServeError> {
    let (tickets, cell) = (locks.tickets.clone(), Arc::clone(&locks.cell));
    let gateway = Gateway::<S>::new(config, section, tickets, cell)?;
    Ok(Arc::new(gateway))
}

impl<S: Backend> Served for Gateway<S> {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        Gateway::serve(self, entrance)
    }

    fn ping(&self) -> Call<'_, ()> {
        Box::pin(S::ping(self.admin()))
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }

    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        let next = self.successor(config, config.upstream.get()?);
        Some(next.map(|next| -> Arc<dyn Served> { Arc::new(next) }))
    }
}
