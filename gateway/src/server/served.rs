//! The interface through which the process runs a gateway of any kind.

use std::sync::Arc;

use super::error::ServeError;
use crate::cell::LockdCell;
use crate::config::{Config, Upstream};
use crate::eager;
use crate::fenced::{Fenced, Gateway};
use crate::http;
use crate::listen::{Entrance, Serving};
use crate::locks::Locks;
use crate::monitoring::Watched;
use crate::mysql::Mysql;
use crate::postgres::Postgres;
use crate::redis::Redis;
use crate::store::engine::Store;
use crate::store::http::Service;
use crate::telemetry::Telemetry;
use crate::tls::TlsError;

/// A gateway in front of one server.
pub(crate) trait Served: Watched + 'static {
    /// Serves the clients that come in there, until the future is dropped.
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving;

    /// Closes epochs early, until the future is dropped.
    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving;

    /// A gateway with another configuration that takes the clients from now on, while this one
    /// keeps its sessions. `None`: there cannot be two at once.
    fn successor(&self, _config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        None
    }
}

/// The gateway of this configuration, not yet serving.
pub(super) async fn make(config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError> {
    let (tickets, cell) = (locks.tickets.clone(), Arc::clone(&locks.cell));
    Ok(match &config.upstream {
        Upstream::Postgres(postgres) => fenced::<Postgres>(config, postgres, locks).await?,
        Upstream::Mysql(mysql) => fenced::<Mysql>(config, mysql, locks).await?,
        Upstream::Redis(redis) => fenced::<Redis>(config, redis, locks).await?,
        Upstream::Http(http) => Arc::new(http::Gateway::new(config, http, tickets, cell)?),
        Upstream::Store(store) => {
            let (opened, _writer) = Store::open(&store.data)?;
            Arc::new(Service {
                store: opened,
                tickets,
                rules: store.rules.clone(),
                tls: match &config.tls {
                    Some(files) => Some(crate::tls::acceptor(files, &[b"http/1.1"])?),
                    None => None,
                },
                connections: config.connections,
                handshake_timeout: config.handshake_timeout,
                telemetry: Telemetry::new("store", config.policy, store.rules.in_words()),
            })
        }
    })
}

async fn fenced<S: Fenced>(
    config: &Config,
    section: &S::Section,
    locks: &Locks,
) -> Result<Arc<dyn Served>, ServeError> {
    let (tickets, cell) = (locks.tickets.clone(), Arc::clone(&locks.cell));
    let gateway = Gateway::<S>::new(config, section, tickets, cell)?;
    S::ping(gateway.admin()).await?;
    Ok(Arc::new(gateway))
}

impl<S: Fenced> Served for Gateway<S> {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        Gateway::serve(self, entrance)
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }

    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        let next = self.succeeded(config, S::section(&config.upstream)?);
        Some(next.map(|next| -> Arc<dyn Served> { Arc::new(next) }))
    }
}

impl Served for http::Gateway {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        http::Gateway::serve(self, entrance)
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }
}

impl Served for Service {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        Box::pin(crate::store::http::serve(entrance, self))
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }
}
