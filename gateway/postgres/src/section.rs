//! Answers the core's questions about a configuration with `[postgres]`.

use std::sync::Arc;

use gateway_core::config::{Config, Endpoint, Kind, UpstreamTls, kind};
use gateway_core::net::phase::{ServerProcess, Spared};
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

use super::wire::upstream;
use super::{Postgres, cells, check, encryption};
use crate::config::{PostgresConfig, Raw};

/// PostgreSQL, as an entry of a program's table.
pub static KIND: Kind = Kind {
    name: "postgres",
    is_sql: true,
    speaks_http: false,
    may_observe: true,
    guards_paths: false,
    read: kind::read::<Raw>,
};

const POOLER: &str = "postgres.pooler";

impl Section for PostgresConfig {
    fn kind(&self) -> &'static Kind {
        &KIND
    }

    fn remote(&self) -> Option<Remote<'_>> {
        Some(Remote {
            endpoints: self.endpoints(),
            database: Some(&self.database),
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
        served::fenced::<Postgres>(config, self, locks)
    }

    fn check(&self) -> Call<'_, Vec<Finding>> {
        Box::pin(check::recheck(self))
    }

    fn check_route(&self) -> Call<'_, ()> {
        Box::pin(encryption::reach_pooler(self))
    }

    fn advice(&self, config: &Config) -> Option<Finding> {
        let prefers_tls = self.tls == UpstreamTls::Prefer && self.pooler.is_none();
        (prefers_tls && config.tls.is_some()).then(|| {
            Finding::note(
                "despite sslmode=prefer, the sessions of clients that use TLS reach the server \
                 unencrypted, because encryption on both sides breaks SCRAM's channel binding",
                Some(
                    "use sslmode=require, with the server's certificate and key in [tls] or with \
                     channel_binding=disable in the clients"
                        .to_owned(),
                ),
            )
        })
    }

    fn check_client_tls<'a>(&'a self, config: &'a Config) -> Boxed<'a, Option<Finding>> {
        Box::pin(async { encryption::channel_binding(self, config.tls.as_ref()?).await })
    }

    fn missing_tls(&self, replies: &[ErrorReply]) -> Option<&'static str> {
        let is_plain_tcp = self.tls == UpstreamTls::Disable && !self.host.starts_with('/');
        // PostgreSQL does not say whether a line would match with TLS. A line for a group also
        // fails to match if the role is missing.
        let names_hba = |reply: &ErrorReply| reply.message.contains("pg_hba.conf");
        (is_plain_tcp && replies.iter().any(names_hba)).then_some(
            "if the server demands TLS, set postgres.tls = \"require\" or stricter; otherwise run \
             `gateway install`, or admit the gateway's role in pg_hba.conf",
        )
    }

    fn tls_mode(&self) -> UpstreamTls {
        let pooler = self.pooler.iter().map(|it| (it.host.clone(), it.tls));
        let servers = self.endpoints().into_iter().map(|at| (at.host, self.tls));
        // As in libpq, the mode does not apply to a Unix socket.
        let by_tcp = servers.chain(pooler).filter(|it| !it.0.starts_with('/'));
        by_tcp.map(|(_, tls)| tls).max().unwrap_or_default()
    }

    fn default_tls(&self) -> Vec<&'static str> {
        let server = self.tls_is_default.then_some((KIND.name, self.tls));
        let pooler = self.pooler.as_ref().filter(|it| it.tls_is_default);
        let both = server.into_iter().chain(pooler.map(|it| (POOLER, it.tls)));
        let verified = both.filter(|(_, tls)| *tls != UpstreamTls::Disable);
        verified.map(|(name, _)| name).collect()
    }

    fn tls_hosts(&self) -> Boxed<'_, Vec<Host>> {
        let protocol = |is_direct| Protocol::Own(Arc::new(Negotiation { is_direct }));
        let server = |endpoint| Host {
            endpoint,
            tls: self.tls,
            ca: self.ca.clone(),
            protocol: protocol(self.direct_tls),
            by_default: self.tls_is_default.then_some(Role::of_section(KIND.name)),
        };
        let pooler = self.pooler.iter().map(|it| Host {
            endpoint: Endpoint::new(&it.host, it.port),
            tls: it.tls,
            ca: it.ca.clone(),
            protocol: protocol(false),
            by_default: it.tls_is_default.then_some(Role::of_section(POOLER)),
        });
        let hosts = self.endpoints().into_iter().map(server).chain(pooler);
        Box::pin(std::future::ready(hosts.collect()))
    }

    fn forget_file_password(&mut self) {
        if self.password_file.is_some() {
            self.password = None;
        }
    }

    fn fenced_database(&self) -> Option<&str> {
        Some(&self.database)
    }

    fn topology(&self) -> Option<Arc<dyn Topology>> {
        Some(Arc::new(self.clone()))
    }

    fn spared_by_restart(&self, _: &Found, new: &Found) -> Option<Spared> {
        // Each session has asked for its server's ID.
        Some(Spared::On(ServerProcess::of(&new.incarnation)))
    }

    fn remedy_for_unknown_replicas(&self) -> &'static str {
        "run `gateway install`; in PostgreSQL, also let the gateway's role read \
         pg_stat_replication, pg_replication_slots and pg_subscription, and restart the gateway"
    }

    fn cell_list(&self) -> Option<&dyn CellList> {
        Some(self)
    }
}

impl CellList for PostgresConfig {
    fn exchange<'a>(
        &'a self,
        admin_url: Option<&'a str>,
        added: &'a [CellId],
    ) -> Boxed<'a, Result<Vec<CellId>, InstallError>> {
        Box::pin(cells::exchange(self, admin_url, added))
    }

    fn removal(&self, cell: &str) -> String {
        format!("select fence.forget_cell('{cell}');")
    }
}

/// The start of TLS: after an SSLRequest, or directly.
struct Negotiation {
    is_direct: bool,
}

impl Handshake for Negotiation {
    fn presented<'a>(&'a self, host: &'a Host) -> Call<'a, Vec<CertificateDer<'static>>> {
        Box::pin(async {
            let alpn = self.is_direct.then_some(upstream::ALPN);
            let stream = upstream::dial(&host.target("PostgreSQL")?.with_alpn(alpn)?).await?;
            Ok(stream.into_server_chain().await)
        })
    }
}
