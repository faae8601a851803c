//! The interface through which the monitoring pages and probes read a gateway.

use std::sync::Arc;

use super::health::FenceHealth;
use super::{LockFence, Selection, Telemetry};
use crate::net::tasks::Boxed;
use crate::net::topology::Primary;

/// The monitoring interface of a gateway of any kind.
pub trait Watched: Send + Sync {
    /// Returns the gateway's telemetry.
    fn telemetry(&self) -> &Arc<Telemetry>;

    /// Checks that the gateway's server is reachable and usable.
    fn look(&self) -> Looking<'_>;

    /// Returns the highest token admitted for each lock, sorted by lock.
    fn fences(&self) -> Listing<'_>;

    /// Returns the selected marks, newest first.
    fn select<'a>(&'a self, selection: &'a Selection) -> Listing<'a> {
        Box::pin(async move { selection.among(self.fences().await?) })
    }

    /// Returns the reason why holders cannot write although the server answers, if that has lasted.
    fn why_not_ready(&self) -> Option<String> {
        None
    }

    /// Returns the fence's health, for backends whose fence can be changed from outside.
    fn health(&self) -> Option<&Arc<FenceHealth>> {
        None
    }

    /// Returns the state of the primary, for servers that can fail over.
    fn primary(&self) -> Option<&Arc<Primary>> {
        None
    }
}

/// A pending health probe of a server.
pub type Looking<'a> = Boxed<'a, Result<(), String>>;

/// A pending listing of a server's fences.
pub type Listing<'a> = Boxed<'a, Result<Vec<LockFence>, String>>;
