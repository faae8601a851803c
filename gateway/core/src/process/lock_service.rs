//! Builds the parts that a gateway needs from the lock service named in its configuration.

use std::sync::Arc;

use crate::config::LockService;
use crate::lock_service::tickets::Tickets;
use crate::lock_service::{Cell, EtcdCell, LockdCell, Witness, ZookeeperCell};
use crate::process::error::ServeError;

/// The gateway's ticket verifier and its client of the lock service, which has not connected yet.
pub struct Locks {
    pub tickets: Tickets,
    /// The lock service, which the gateway asks whether a token is still granted.
    pub cell: Arc<dyn Cell>,
    /// The source of grants for eager fencing, if the lock service is lockd.
    pub(crate) followed: Option<Arc<LockdCell>>,
}

impl Locks {
    /// Builds the ticket verifier and the lock service's client, reading their keys and
    /// certificates. Needs an async runtime.
    pub fn new(config: &LockService) -> Result<Locks, ServeError> {
        Ok(match config {
            LockService::Lockd(client_config) => {
                let cell = Arc::new(LockdCell::new(client_config.clone()));
                Locks {
                    tickets: Tickets::signed(client_config)?,
                    cell: Arc::<LockdCell>::clone(&cell),
                    followed: Some(cell),
                }
            }
            LockService::Etcd(servers) => Locks::confirmed(EtcdCell::new(servers)?),
            LockService::Zookeeper(config) => Locks::confirmed(ZookeeperCell::new(config)?),
        })
    }

    /// Builds the parts for a lock service that confirms its tickets itself.
    fn confirmed(service: impl Cell + Witness + Clone + 'static) -> Locks {
        Locks {
            tickets: Tickets::Confirmed(Arc::new(service.clone())),
            cell: Arc::new(service),
            followed: None,
        }
    }
}
