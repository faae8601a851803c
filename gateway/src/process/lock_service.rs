//! Builds the parts that a gateway needs from the lock service named in its configuration.

use std::sync::Arc;

use crate::config::LockService;
use crate::lock_service::tickets::Tickets;
use crate::lock_service::{Cell, EtcdCell, LockdCell, Witness, ZookeeperCell};
use crate::process::error::ServeError;

/// A lock service that is not yet connected to.
pub(crate) struct Locks {
    pub(crate) tickets: Tickets,
    /// Reports which tokens are granted.
    pub(crate) cell: Arc<dyn Cell>,
    /// The source of grants for eager fencing, if the lock service is lockd.
    pub(crate) followed: Option<Arc<LockdCell>>,
}

impl Locks {
    /// Reads keys and certificates. Needs a runtime.
    pub(crate) fn new(config: &LockService) -> Result<Locks, ServeError> {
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
