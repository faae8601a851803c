//! Answers the core's questions about a configuration with `[store]`.

use std::sync::Arc;

use super::engine::Store;
use super::http::{self, Service};
use super::sweeping::Sweeping;
use crate::admission::eager;
use crate::config::store::Raw;
use crate::config::{Config, Kind, StoreConfig, kind};
use crate::lock_service::tickets::Tickets;
use crate::lock_service::{Cell, LockdCell};
use crate::net::listen::{Entrance, Serving};
use crate::net::tasks::Boxed;
use crate::net::tls::{self, TlsError};
use crate::net::topology::Call;
use crate::process::ServeError;
use crate::process::lock_service::Locks;
use crate::process::served::Served;
use crate::process::server_certificates::Host;
use crate::section::{Remote, Section};
use crate::telemetry::Telemetry;
use crate::telemetry::findings::Finding;

/// The embedded store, as an entry of a program's table.
pub static KIND: Kind = Kind {
    name: "store",
    is_sql: false,
    speaks_http: true,
    may_observe: false,
    guards_paths: false,
    read: kind::read::<Raw>,
};

impl Section for StoreConfig {
    fn kind(&self) -> &'static Kind {
        &KIND
    }

    fn remote(&self) -> Option<Remote<'_>> {
        None
    }

    fn rule_locks(&self) -> Vec<String> {
        Vec::from_iter(self.rules.in_words().into_iter().map(|(_, lock)| lock))
    }

    fn is_eager(&self) -> bool {
        self.eager
    }

    fn gateway(&self, config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError> {
        let (tickets, cell) = (locks.tickets.clone(), Arc::clone(&locks.cell));
        let opened = Store::open(&self.data);
        let (store, _writer) = opened.map_err(|error| ServeError::Backend(error.into()))?;
        let telemetry = Telemetry::new("store", config.policy, self.rules.in_words());
        Ok(service(config, self, store, tickets, cell, telemetry)?)
    }

    fn check(&self) -> Call<'_, Vec<Finding>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn tls_hosts(&self) -> Boxed<'_, Vec<Host>> {
        Box::pin(async { Vec::new() })
    }

    fn blocking_change(&self, _: &Config, new: &Config) -> Option<&'static str> {
        let next = new.upstream.get::<StoreConfig>()?;
        let data = (self.data != next.data).then_some("`store.data`");
        data.or((self.rules != next.rules).then_some("`[[guard]]`"))
    }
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

impl Served for Service {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        Box::pin(http::serve(entrance, self))
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }

    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        let section = config.upstream.get()?;
        let (store, tickets) = (self.store.clone(), self.tickets.clone());
        let telemetry = Arc::clone(&self.telemetry);
        let cell = Arc::clone(&self.sweeping.cell);
        Some(service(config, section, store, tickets, cell, telemetry))
    }
}
