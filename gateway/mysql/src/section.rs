//! Answers the core's questions about a configuration with `[mysql]`.

use std::sync::Arc;

use gateway_core::config::{Config, Kind, UpstreamTls, current_password, kind};
use gateway_core::limits::{SURVEY_PATIENCE, SURVEY_PAUSE};
use gateway_core::net::phase::Spared;
use gateway_core::net::tasks::Boxed;
use gateway_core::net::topology::{Call, Found, Topology};
use gateway_core::net::upstream::{ErrorReply, InstallError};
use gateway_core::process::ServeError;
use gateway_core::process::lock_service::Locks;
use gateway_core::process::served::{self, Served};
use gateway_core::process::server_certificates::{Handshake, Host, Protocol, Role};
use gateway_core::section::{CellList, Remote, Section};
use gateway_core::telemetry::findings::Finding;
use lockd_protocol::types::CellId;
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use super::wire::certificates;
use super::wire::connection::{ACCESS_DENIED, INSECURE_TRANSPORT};
use super::{Mysql, cells, check};
use crate::config::{MysqlConfig, Raw};

/// MariaDB and MySQL, as an entry of a program's table.
pub static KIND: Kind = Kind {
    name: "mysql",
    is_sql: true,
    speaks_http: false,
    may_observe: false,
    guards_paths: false,
    read: kind::read::<Raw>,
};

impl Section for MysqlConfig {
    fn kind(&self) -> &'static Kind {
        &KIND
    }

    fn remote(&self) -> Option<Remote<'_>> {
        Some(Remote {
            endpoints: self.endpoints(),
            database: self.database.as_deref(),
            password_file: self.password_file.as_deref(),
            tls: self.tls,
            tls_is_default: self.tls_is_default,
            ca: self.ca.as_deref(),
            identity: self.identity.as_ref(),
        })
    }

    fn rule_locks(&self) -> Vec<String> {
        Vec::from_iter(self.guards.iter().map(|rule| rule.lock.to_string()))
    }

    fn is_eager(&self) -> bool {
        self.eager
    }

    fn gateway(&self, config: &Config, locks: &Locks) -> Result<Arc<dyn Served>, ServeError> {
        served::fenced::<Mysql>(config, self, locks)
    }

    fn check(&self) -> Call<'_, Vec<Finding>> {
        Box::pin(check::check(self))
    }

    fn missing_tls(&self, replies: &[ErrorReply]) -> Option<&'static str> {
        let has_code = |code: u16| replies.iter().any(|it| it.has_code(code));
        if has_code(INSECURE_TRANSPORT) {
            return Some("the server demands TLS: set mysql.tls = \"require\" or stricter");
        }
        let is_plain_tcp = self.tls == UpstreamTls::Disable && !self.host.starts_with('/');
        // MariaDB 10.11 reports missing TLS like a missing account, as does any server for an
        // account with `REQUIRE SSL`.
        (is_plain_tcp && has_code(ACCESS_DENIED)).then_some(
            "if the server demands TLS, set mysql.tls = \"require\" or stricter; otherwise run \
             `gateway install`, or correct the gateway's user and password",
        )
    }

    fn tls_hosts(&self) -> Boxed<'_, Vec<Host>> {
        let protocol = Protocol::Own(Arc::new(self.clone()));
        let hosts = self.endpoints().into_iter().map(|endpoint| Host {
            endpoint,
            tls: self.tls,
            ca: self.ca.clone(),
            protocol: protocol.clone(),
            by_default: self.tls_is_default.then_some(Role::of_section(KIND.name)),
        });
        Box::pin(std::future::ready(hosts.collect()))
    }

    fn forget_file_password(&mut self) {
        if self.password_file.is_some() {
            self.password = None;
        }
    }

    fn topology(&self) -> Option<Arc<dyn Topology>> {
        Some(Arc::new(self.clone()))
    }

    fn spared_by_restart(&self, old: &Found, new: &Found) -> Option<Spared> {
        // The ID is `HOST:PORT/SERVER_ID@START`, and two processes cannot share a host's port. But
        // a replaced pod keeps its name, so the sessions from before the previous probe still end.
        let [old, new] = [old, new].map(|it| Some(it.incarnation.rsplit_once('@')?.0));
        let since = Instant::now().checked_sub(SURVEY_PAUSE + SURVEY_PATIENCE)?;
        (old? == new?).then_some(Spared::Since(since))
    }

    fn cell_list(&self) -> Option<&dyn CellList> {
        Some(self)
    }
}

impl CellList for MysqlConfig {
    fn exchange<'a>(
        &'a self,
        admin_url: Option<&'a str>,
        added: &'a [CellId],
    ) -> Boxed<'a, Result<Vec<CellId>, InstallError>> {
        Box::pin(cells::exchange(self, admin_url, added))
    }

    fn removal(&self, cell: &str) -> String {
        format!("call fence.forget_cell('{cell}');")
    }
}

impl Handshake for MysqlConfig {
    fn presented<'a>(&'a self, host: &'a Host) -> Call<'a, Vec<CertificateDer<'static>>> {
        Box::pin(async {
            let target = host
                .target("MariaDB")?
                .with_identity(self.identity.as_ref())?;
            let file = self.password_file.as_deref();
            let password = current_password(file, self.password.as_deref()).unwrap_or_default();
            certificates::presented(&target, &self.user, &password).await
        })
    }
}
