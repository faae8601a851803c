//! The interface through which the process runs a gateway of any kind.

use std::sync::Arc;

use super::error::ServeError;
use crate::admission::eager;
use crate::admission::gateway::{Backend, Gateway};
use crate::backend::http;
use crate::backend::mysql::Mysql;
use crate::backend::postgres::Postgres;
use crate::backend::redis::Redis;
use crate::backend::store::engine::Store;
use crate::backend::store::http::Service;
use crate::backend::store::sweeping::Sweeping;
use crate::config::{Config, StoreConfig, Upstream};
use crate::lock_service::tickets::Tickets;
use crate::lock_service::{Cell, LockdCell};
use crate::net::listen::{Entrance, Serving};
use crate::net::tls::{self, TlsError};
use crate::net::topology::Call;
use crate::process::lock_service::Locks;
use crate::telemetry::Telemetry;
use crate::telemetry::watched::Watched;

/// A gateway in front of one server.
pub(crate) trait Served: Watched + 'static {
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

/// Builds the gateway of this configuration, not yet serving.
pub(super) fn make(config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError> {
    let (tickets, cell) = (locks.tickets.clone(), Arc::clone(&locks.cell));
    Ok(match &config.upstream {
        Upstream::Postgres(postgres) => fenced::<Postgres>(config, postgres, locks)?,
        Upstream::Mysql(mysql) => fenced::<Mysql>(config, mysql, locks)?,
        Upstream::Redis(redis) => fenced::<Redis>(config, redis, locks)?,
        Upstream::Http(http) => Arc::new(http::Gateway::new(config, http, tickets, cell)?),
        Upstream::Store(store) => {
            let (opened, _writer) = Store::open(&store.data)?;
            let telemetry = Telemetry::new("store", config.policy, store.rules.in_words());
            service(config, store, opened, tickets, cell, telemetry)?
        }
    })
}

fn service(
    config: &Config,
    section: &StoreConfig,
    store: Store,
    tickets: Tickets,
    cell: Arc<dyn Cell>,
    telemetry: Arc<Telemetry>,
) -> Result<Arc<dyn Served>, TlsError> {
    let tls = config.tls.as_ref();
    let tls = tls.map(|files| tls::acceptor(files, &[b"http/1.1"]));
    Ok(Arc::new(Service {
        store,
        tickets,
        sweeping: Sweeping {
            cell,
            interval: config.sweep_interval,
            timeout: config.admission_timeout,
        },
        rules: section.rules.clone(),
        tls: tls.transpose()?,
        connections: config.connections,
        handshake_timeout: config.handshake_timeout,
        telemetry,
    }))
}

fn fenced<S: Backend>(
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
        let next = self.successor(config, S::section(&config.upstream)?);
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

    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        let Upstream::Http(http) = &config.upstream else {
            return None;
        };
        let next = self.successor(config, http);
        Some(next.map(|next| -> Arc<dyn Served> { Arc::new(next) }))
    }
}

impl Served for Service {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        Box::pin(crate::backend::store::http::serve(entrance, self))
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }

    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        let Upstream::Store(section) = &config.upstream else {
            return None;
        };
        let (store, tickets) = (self.store.clone(), self.tickets.clone());
        let telemetry = Arc::clone(&self.telemetry);
        let cell = Arc::clone(&self.sweeping.cell);
        Some(service(config, section, store, tickets, cell, telemetry))
    }
}
