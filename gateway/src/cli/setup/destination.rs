//! Derives a gateway's servers and their TLS settings from the URL of `gateway setup --admin`.
//! Takes nothing of the administrator's login, and opens no connection.

use std::path::{Path, PathBuf};

use gateway_core::config::server::{self, SYSTEM_AUTHORITIES, variable};
use gateway_core::config::{Endpoint, Upstream, UpstreamTls};
use gateway_mysql::config::{self as mysql, MysqlUrl};
use gateway_postgres::config::{Parameters, PostgresUrl};
use tokio_postgres::config::{ChannelBinding, SslNegotiation};

const FORM: &str = "write postgres://user@host:port/database or mysql://user@host:port/database";

/// The keys of `[postgres]` or `[mysql]` that say how to reach the servers.
pub(crate) struct Destination {
    section: &'static str,
    servers: Vec<Endpoint>,
    database: Option<String>,
    /// `None` leaves the choice to the gateway.
    tls: Option<UpstreamTls>,
    pub(crate) ca: Option<PathBuf>,
    /// Parameters of libpq that have no key of their own.
    parameters: Vec<&'static str>,
}

impl Destination {
    /// Returns whether a configuration has exactly these servers, however its file spells them.
    pub(crate) fn has_servers_of(&self, upstream: &Upstream) -> bool {
        let server = upstream.sql_server();
        server.is_some_and(|it| it.endpoints == self.servers)
    }

    /// Parses the URL. A server is verified if it is remote or has a `ca`, unless the URL itself
    /// names a weaker mode.
    pub(crate) fn parse(url: &str, ca: Option<&Path>) -> Result<Destination, String> {
        let mut this = match url.starts_with("mysql://") || url.starts_with("mariadb://") {
            true => Destination::of_mysql(url)?,
            false => Destination::of_postgres(url)?,
        };
        let is_host = |it: &Endpoint| {
            !it.host.is_empty() && !it.host.starts_with('/') && it.address.is_none()
        };
        if this.servers.is_empty() || !this.servers.iter().all(is_host) {
            return Err(format!("name a host, and no socket or hostaddr: {FORM}"));
        }
        this.ca = ca.map(Path::to_path_buf).or(this.ca);
        if this.ca.is_some() || !this.servers.iter().all(Endpoint::is_local) {
            this.tls.get_or_insert(UpstreamTls::VerifyFull);
        }
        match (this.tls, &this.ca) {
            (Some(UpstreamTls::VerifyFull), None) => this.ca = Some(server::system_authorities()?),
            // Anybody can get a certificate from one of the system's authorities.
            (Some(UpstreamTls::VerifyCa), None) => {
                return Err("to verify a certificate without its name, add --ca FILE".into());
            }
            (Some(UpstreamTls::VerifyCa | UpstreamTls::VerifyFull), _) => {}
            _ if ca.is_some() => {
                return Err("the URL turns verification off, and --ca on: remove one".into());
            }
            _ => this.ca = None,
        }
        Ok(this)
    }

    fn of_postgres(url: &str) -> Result<Destination, String> {
        if !url.contains('=') && !url.contains("postgres") {
            return Err(FORM.into());
        }
        let parsed = PostgresUrl::of(&Parameters::parse(url)?)?;
        let driver_config = &parsed.driver_config;
        let Some(database) = driver_config.get_dbname() else {
            return Err(format!("name the database to fence: {FORM}"));
        };
        let binds = driver_config.get_channel_binding() == ChannelBinding::Require;
        let is_direct = driver_config.get_ssl_negotiation() == SslNegotiation::Direct;
        let parameters = [
            binds.then_some("channel_binding=require"),
            is_direct.then_some("sslnegotiation=direct"),
        ];
        let from_variable = variable("PGSSLROOTCERT").filter(|file| file != "system");
        Ok(Destination {
            section: "postgres",
            servers: parsed.servers,
            database: Some(database.to_owned()),
            tls: parsed.tls,
            ca: parsed.ca.or(from_variable.map(PathBuf::from)),
            parameters: parameters.into_iter().flatten().collect(),
        })
    }

    fn of_mysql(url: &str) -> Result<Destination, String> {
        let parsed = MysqlUrl::parse(url)?;
        let driver_config = &parsed.driver_config;
        let (hosts, port) = match &parsed.hosts {
            Some(hosts) => (hosts.as_str(), mysql::PORT_DEFAULT),
            None => (driver_config.ip_or_hostname(), driver_config.tcp_port()),
        };
        let hosts = driver_config.socket().unwrap_or(hosts).split(',');
        let servers: Option<_> = hosts.map(|host| Endpoint::parse(host, port)).collect();
        Ok(Destination {
            section: "mysql",
            servers: servers.ok_or(FORM)?,
            database: driver_config.db_name().map(str::to_owned),
            tls: parsed.stated_tls,
            ca: None,
            parameters: Vec::new(),
        })
    }

    /// Returns the file of the authorities, unless it is the system's, which every account can
    /// read and the system keeps up to date.
    pub(crate) fn private_ca(&self) -> Option<&Path> {
        let ca = self.ca.as_deref()?;
        (!SYSTEM_AUTHORITIES.map(Path::new).contains(&ca)).then_some(ca)
    }

    /// Writes the section's header and keys, with the authorities at `ca`.
    pub(crate) fn to_toml(&self, ca: Option<&Path>) -> String {
        let is_local_mysql = self.section == "mysql" && self.servers.iter().all(Endpoint::is_local);
        let (tls, sslmode) = match self.tls {
            // Without the key, MySQL's clients with TLS get the TLS that their logins need.
            None | Some(UpstreamTls::Disable) if is_local_mysql => (None, None),
            None | Some(UpstreamTls::Prefer) => (None, Some("sslmode=prefer")),
            Some(UpstreamTls::Allow) => (None, Some("sslmode=allow")),
            Some(UpstreamTls::Disable) => (Some("disable"), None),
            Some(UpstreamTls::Require) => (Some("require"), None),
            Some(UpstreamTls::VerifyCa) => (Some("verify-ca"), None),
            Some(UpstreamTls::VerifyFull) => (Some("verify-full"), None),
        };
        let query = [sslmode.as_slice(), &self.parameters].concat().join("&");
        let hosts: Vec<_> = self.servers.iter().map(Endpoint::to_string).collect();
        let keys = [
            ("host", Some(hosts.join(","))),
            ("database", self.database.clone()),
            (
                "url",
                (!query.is_empty()).then(|| format!("postgres://?{query}")),
            ),
            ("tls", tls.map(str::to_owned)),
            ("ca", ca.map(|ca| ca.display().to_string())),
        ];
        let lines = keys
            .into_iter()
            .filter_map(|(key, value)| Some(format!("{key} = {}\n", toml::Value::String(value?))));
        format!("[{}]\n{}", self.section, String::from_iter(lines))
    }
}
