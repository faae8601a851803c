//! The interface between the core and a backend.
//!
//! A program passes a table of [`Kind`]s to [`Config::parse`]. The kind whose section the file has
//! returns a [`Section`], which the core asks whatever depends on the kind of server. The
//! interface names types of all layers, so it is the one module that the layers below import too.

use std::any::Any;
use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::Arc;

use lockd_protocol::types::CellId;

use crate::config::{Config, Endpoint, Kind, TlsFiles, UpstreamTls};
use crate::net::phase::Spared;
use crate::net::tasks::Boxed;
use crate::net::topology::{Call, Found, Topology};
use crate::net::upstream::{ErrorReply, InstallError};
use crate::process::ServeError;
use crate::process::lock_service::Locks;
use crate::process::served::Served;
use crate::process::server_certificates::Host;
use crate::telemetry::findings::Finding;

/// The validated section of a configuration that names the server or store behind the gateway.
pub trait Section: Any + Debug + Send + Sync + Value {
    fn kind(&self) -> &'static Kind;

    /// Describes the way to the server. Returns `None` for the embedded store.
    fn remote(&self) -> Option<Remote<'_>>;

    /// Returns the lock of each guard rule, as it is written.
    fn rule_locks(&self) -> Vec<String>;

    /// Whether older tokens are shut out as soon as their lock is granted again.
    fn is_eager(&self) -> bool;

    /// Builds the gateway of a configuration with this section, not yet serving.
    fn gateway(&self, config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError>;

    /// Checks the fence for a serving gateway, and returns the findings, problems first.
    fn check(&self) -> Call<'_, Vec<Finding>>;

    /// Whether [`Section::check`] covers all servers. Otherwise it is called on the primary.
    fn checks_all_servers(&self) -> bool {
        false
    }

    /// Runs the periodic check, if that differs from [`Section::check`].
    fn recheck(&self) -> Option<Call<'_, Vec<Finding>>> {
        None
    }

    /// Checks the reachable replicas, if each needs a fence of its own.
    fn check_replicas(&self) -> Option<Call<'_, Vec<Finding>>> {
        None
    }

    /// Fails if clients' sessions take another route than the gateway's own connections, and no
    /// connection can be opened on it.
    fn check_route(&self) -> Call<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Returns a note on a valid setting that probably does not do what its author meant.
    fn advice(&self, _: &Config) -> Option<Finding> {
        None
    }

    /// Connects to the server, and returns a note if clients with TLS may be unable to log in.
    fn check_client_tls<'a>(&'a self, _: &'a Config) -> Boxed<'a, Option<Finding>> {
        Box::pin(async { None })
    }

    /// Returns the remedy if the server may have refused the gateway's login for lack of TLS.
    fn missing_tls(&self, _: &[ErrorReply]) -> Option<&'static str> {
        None
    }

    /// Returns the strongest TLS mode of the connections to the server and its pooler.
    fn tls_mode(&self) -> UpstreamTls {
        self.remote().map(|it| it.tls).unwrap_or_default()
    }

    /// Lists the sections that leave their TLS mode to the gateway, and may be verified.
    fn default_tls(&self) -> Vec<&'static str> {
        let is_default = self.remote().is_some_and(|it| it.tls_is_default);
        Vec::from_iter(is_default.then_some(self.kind().name))
    }

    /// Lists the servers whose certificates the gateway may verify.
    fn tls_hosts(&self) -> Boxed<'_, Vec<Host>>;

    /// Removes the password if it comes from a file, which each connection reads again.
    fn forget_file_password(&mut self) {}

    /// Returns a setting that differs in the configuration `new`, needs a restart, and that other
    /// settings depend on. `old` is the configuration with this section.
    fn blocking_change(&self, _old: &Config, _new: &Config) -> Option<&'static str> {
        None
    }

    /// Returns the database that has the fence, on a server with one fence for each database.
    fn fenced_database(&self) -> Option<&str> {
        None
    }

    /// Returns the servers' topology, if the gateway follows their failovers.
    fn topology(&self) -> Option<Arc<dyn Topology>> {
        None
    }

    /// Whether `other` asks the same failover manager about the same primary, so that their epochs
    /// can be compared.
    fn shares_epochs(&self, _other: &Upstream) -> bool {
        false
    }

    /// Returns the sessions that may continue, if `new` may be the server `old` after a restart.
    fn spared_by_restart(&self, _old: &Found, _new: &Found) -> Option<Spared> {
        None
    }

    /// Returns the steps after which the gateway can see the server's replicas.
    fn remedy_for_unknown_replicas(&self) -> &'static str {
        "run `gateway install`"
    }

    /// Returns the fence's list of the cells that have used it, if it has one.
    fn cell_list(&self) -> Option<&dyn CellList> {
        None
    }
}

/// The way from the gateway to its servers.
pub struct Remote<'a> {
    /// All configured servers that may be the primary.
    pub endpoints: Vec<Endpoint>,
    pub database: Option<&'a str>,
    pub password_file: Option<&'a Path>,
    pub tls: UpstreamTls,
    /// Whether the file names no TLS mode, so that `tls` depends on where the server is.
    pub tls_is_default: bool,
    pub ca: Option<&'a Path>,
    /// The client certificate of the gateway's own logins.
    pub identity: Option<&'a TlsFiles>,
}

/// A fence's list of the cells that have used it.
pub trait CellList: Sync {
    /// Returns the listed cells, and then lists `added` too.
    fn exchange<'a>(
        &'a self,
        admin_url: Option<&'a str>,
        added: &'a [CellId],
    ) -> Boxed<'a, Result<Vec<CellId>, InstallError>>;

    /// Returns the statement with which an administrator removes a cell from the list.
    fn removal(&self, cell: &str) -> String;
}

/// `Clone` and `PartialEq` for a section whose type is not known.
pub trait Value {
    fn to_upstream(&self) -> Upstream;

    fn equals(&self, other: &Upstream) -> bool;
}

impl<S: Section + Clone + PartialEq> Value for S {
    fn to_upstream(&self) -> Upstream {
        Upstream::new(self.clone())
    }

    fn equals(&self, other: &Upstream) -> bool {
        other.get::<S>() == Some(self)
    }
}

/// The server or store behind the gateway, of any kind.
#[derive(Debug)]
pub struct Upstream(Box<dyn Section>);

impl Upstream {
    pub fn new(section: impl Section) -> Upstream {
        Upstream(Box::new(section))
    }

    /// Returns the section, if it has this type.
    #[must_use]
    pub fn get<S: Section>(&self) -> Option<&S> {
        (&*self.0 as &dyn Any).downcast_ref()
    }

    /// Like [`Upstream::get`], to change the section.
    pub fn get_mut<S: Section>(&mut self) -> Option<&mut S> {
        (&mut *self.0 as &mut dyn Any).downcast_mut()
    }

    /// Returns the fence's location: host, port, and the database if fences are per database.
    /// Returns `None` for the embedded store.
    pub(crate) fn place(&self) -> Option<(String, u16, Option<&str>)> {
        let first = self.remote()?.endpoints.into_iter().next()?;
        Some((first.host, first.port, self.fenced_database()))
    }

    /// Describes the way to the server, if that is an SQL server.
    pub fn sql_server(&self) -> Option<Remote<'_>> {
        self.remote().filter(|_| self.kind().is_sql)
    }

    /// Whether this is an SQL server without guard rules, where only tickets need the fence.
    pub fn fences_only_tickets(&self) -> bool {
        self.kind().is_sql && self.rule_locks().is_empty()
    }

    /// Whether clients can be served although the server refuses the gateway's own login, as it
    /// does before `install`. With several hosts, that login has to find the primary.
    pub(crate) fn serves_without_account(&self) -> bool {
        self.sql_server().is_some_and(|it| it.endpoints.len() == 1) && self.fences_only_tickets()
    }
}

impl Deref for Upstream {
    type Target = dyn Section;

    fn deref(&self) -> &dyn Section {
        &*self.0
    }
}

impl DerefMut for Upstream {
    fn deref_mut(&mut self) -> &mut dyn Section {
        &mut *self.0
    }
}

impl Clone for Upstream {
    fn clone(&self) -> Upstream {
        self.0.to_upstream()
    }
}

impl PartialEq for Upstream {
    fn eq(&self, other: &Upstream) -> bool {
        self.0.equals(other)
    }
}
