//! Follows the lookups of a name during one dial, and tells fresh answers from remembered ones.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::timeout;

use super::{LOOKUP_LIFETIME, Name, Resolver, answer};

/// How long a dial waits for the name service before it tries the remembered addresses.
const DIAL_PATIENCE: Duration = Duration::from_millis(50);

/// The interval at which a dial repeats a failed lookup. In Kubernetes, the name of a restarting
/// pod vanishes, and returns with another address.
const RETRY: Duration = Duration::from_millis(250);

/// One dial's request for the addresses of a name.
pub(crate) struct Query<'a> {
    resolver: &'a Resolver,
    host: &'a str,
    port: u16,
    name: watch::Sender<Name>,
    begun: Instant,
}

impl<'a> Query<'a> {
    pub(crate) fn begin(resolver: &'a Resolver, host: &'a str, port: u16) -> Query<'a> {
        let (name, begun) = (resolver.name(host), Instant::now());
        resolver.look_up_if_due(host, &name);
        Query {
            resolver,
            host,
            port,
            name,
            begun,
        }
    }

    /// Returns the addresses to try first, or the reason why there are none. Waits for up to
    /// `within` only if the name has never resolved.
    pub(crate) async fn first(&self, within: Duration) -> Result<Vec<SocketAddr>, String> {
        let is_known = self.name.borrow().answered.is_some();
        let patience = if is_known { self.patience() } else { within };
        let addresses = answer(&self.name, self.port, patience).await;
        addresses.map_err(|_| self.name.borrow().trouble(self.host))
    }

    /// Returns the addresses, if the name service gave them during this dial or just before it.
    pub(crate) fn fresh(&self) -> Option<Vec<SocketAddr>> {
        let name = self.name.borrow();
        (name.answered? + LOOKUP_LIFETIME > self.begun).then(|| name.with_port(self.port))
    }

    /// Repeats the lookup until it succeeds.
    pub(crate) async fn until_fresh(&self) -> Vec<SocketAddr> {
        let mut changes = self.name.subscribe();
        loop {
            if let Some(fresh) = self.fresh() {
                return fresh;
            }
            if timeout(RETRY, changes.changed()).await.is_err() {
                self.resolver.look_up_if_due(self.host, &self.name);
            }
        }
    }

    /// Returns the suffix for an error at a remembered address.
    pub(crate) fn remembered_note(&self) -> String {
        self.name.borrow().remembered_note(self.host)
    }

    /// Returns the rest of [`DIAL_PATIENCE`]. It counts from the oldest lookup in flight for any
    /// name, so that the waits do not add up while a client goes from node to node.
    fn patience(&self) -> Duration {
        let names = self.resolver.names();
        let waited = names.values().map(|name| name.borrow().in_flight_for());
        DIAL_PATIENCE.saturating_sub(waited.max().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolver::tests::scripted;

    #[test]
    fn waits_for_different_names_do_not_add_up() {
        let (resolver, _answers) = scripted();
        Query::begin(&resolver, "follower", 7);
        std::thread::sleep(DIAL_PATIENCE);
        assert!(Query::begin(&resolver, "leader", 7).patience().is_zero());
    }
}
