//! Answers the core's questions about a configuration with `[http]`.

use std::sync::Arc;

use gateway_core::admission::eager;
use gateway_core::config::{Config, Endpoint, Kind, kind};
use gateway_core::lock_service::LockdCell;
use gateway_core::net::listen::{Entrance, Serving};
use gateway_core::net::tasks::Boxed;
use gateway_core::net::tls::TlsError;
use gateway_core::net::topology::Call;
use gateway_core::process::ServeError;
use gateway_core::process::lock_service::Locks;
use gateway_core::process::served::Served;
use gateway_core::process::server_certificates::{Host, Protocol};
use gateway_core::section::{Remote, Section};
use gateway_core::telemetry::findings::Finding;

use super::{Gateway, MakeError, check};
use crate::config::{HttpConfig, Raw};

/// An HTTP server, as an entry of a program's table.
pub static KIND: Kind = Kind {
    name: "http",
    is_sql: false,
    speaks_http: true,
    may_observe: true,
    guards_paths: true,
    read: kind::read::<Raw>,
};

impl Section for HttpConfig {
    fn kind(&self) -> &'static Kind {
        &KIND
    }

    fn remote(&self) -> Option<Remote<'_>> {
        Some(Remote {
            endpoints: vec![Endpoint::new(&self.host, self.port)],
            database: None,
            password_file: None,
            tls: self.tls,
            tls_is_default: false,
            ca: self.ca.as_deref(),
            identity: None,
        })
    }

    fn rule_locks(&self) -> Vec<String> {
        self.rules.in_words().map(|(_, lock)| lock).collect()
    }

    fn is_eager(&self) -> bool {
        self.eager
    }

    fn gateway(&self, config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError> {
        let (tickets, cell) = (locks.tickets.clone(), Arc::clone(&locks.cell));
        match Gateway::new(config, self, tickets, cell) {
            Ok(gateway) => Ok(Arc::new(gateway)),
            Err(MakeError::Tls(error)) => Err(ServeError::Tls(error)),
            Err(MakeError::Control(error)) => Err(ServeError::Backend(error.into())),
        }
    }

    fn check(&self) -> Call<'_, Vec<Finding>> {
        Box::pin(check::check(self))
    }

    fn tls_hosts(&self) -> Boxed<'_, Vec<Host>> {
        Box::pin(std::future::ready(vec![Host {
            endpoint: Endpoint::new(&self.host, self.port),
            tls: self.tls,
            ca: self.ca.clone(),
            protocol: Protocol::Tls(None),
            by_default: None,
        }]))
    }

    /// These settings decide how writes are ordered. A slow write that the old rules let through
    /// could overwrite a holder's write under the new rules.
    fn blocking_change(&self, old: &Config, new: &Config) -> Option<&'static str> {
        let next = new.upstream.get::<HttpConfig>()?;
        let changes = [
            ("`[[guard]]` or `http.free`", self.rules != next.rules),
            ("`http.reads`", self.reads != next.reads),
            ("`http.lock`", self.lock != next.lock),
            ("`http.settle`", self.settle != next.settle),
            ("`http.control`", self.control != next.control),
            (
                "`admission_timeout`",
                old.admission_timeout != new.admission_timeout,
            ),
        ];
        let changed = changes.into_iter().find(|(_, differs)| *differs);
        changed.map(|(setting, _)| setting)
    }
}

impl Served for Gateway {
    fn serve(self: Arc<Self>, entrance: Entrance) -> Serving {
        Gateway::serve(self, entrance)
    }

    fn follow(self: Arc<Self>, cell: Arc<LockdCell>) -> Serving {
        Box::pin(eager::follow(self, cell))
    }

    fn successor(&self, config: &Config) -> Option<Result<Arc<dyn Served>, TlsError>> {
        let next = self.successor(config, config.upstream.get()?);
        Some(next.map(|next| -> Arc<dyn Served> { Arc::new(next) }))
    }
}
