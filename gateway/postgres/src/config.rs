//! `[postgres]`: a PostgreSQL server, and the guard rules for its tables.

mod url;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use gateway_core::config::kind::{Context, RawSection};
use gateway_core::config::server::{SectionName, UpstreamTls};
use gateway_core::config::url::AMBIGUOUS;
use gateway_core::config::{Endpoint, Policy, TlsFiles, Upstream, Wrong, wrong};
use gateway_core::rules::TableRule;
use serde::Deserialize;
use tokio_postgres::config::{ChannelBinding, SslNegotiation};

use self::url::PORT_DEFAULT;
pub use self::url::{Parameters, PostgresUrl};

/// How the database identifies a writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FenceMode {
    /// The database identifies a writer by its backend process. Each session has its own, which the
    /// fence records at admission.
    #[default]
    Row,
    /// The database identifies a writer by its transaction. The gateway passes the session's
    /// tickets to each transaction.
    Transaction,
}

/// The access that sessions without a current ticket have to objects that no trigger guards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unguarded {
    /// Sessions without a current ticket have full access to unguarded objects, within their role's
    /// privileges.
    #[default]
    Free,
    /// Sessions without a current ticket may only read. The gateway enforces this as far as it can,
    /// which is weaker than the fence.
    ReadOnly,
}

/// A pooler between the gateway and the server, for clients' sessions.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolerConfig {
    /// The pooler's host name or address.
    pub host: String,
    pub port: u16,
    /// Whether connections to the pooler are encrypted.
    pub tls: UpstreamTls,
    /// Whether the file names no TLS mode, so that `tls` depends on where the server is.
    pub tls_is_default: bool,
    /// The pooler's certificate authorities, a PEM file; for [`UpstreamTls::VerifyFull`].
    pub ca: Option<PathBuf>,
}

/// A PostgreSQL server and its guard rules.
#[derive(Clone, Debug, PartialEq)]
pub struct PostgresConfig {
    /// The PostgreSQL server's host name or address, or the directory of its Unix socket.
    pub host: String,
    /// The server's port, which is also part of its Unix socket's file name.
    pub port: u16,
    /// The one address of `host` to dial, once the gateway has found the primary there.
    pub address: Option<IpAddr>,
    /// Further servers that may be the primary.
    pub other_hosts: Vec<Endpoint>,
    /// The one database that this gateway serves.
    pub database: String,
    /// Role of the gateway's own connections.
    pub user: String,
    /// The role's password, if it needs one.
    pub password: Option<String>,
    /// The file that the password was read from. It may change while the gateway runs.
    pub password_file: Option<PathBuf>,
    /// Whether connections to the server are encrypted, clients' and the gateway's own.
    pub tls: UpstreamTls,
    /// Whether the file names no TLS mode, so that `tls` depends on where the server is.
    pub tls_is_default: bool,
    /// Certificate authorities of the server, a PEM file; for [`UpstreamTls::VerifyFull`].
    pub ca: Option<PathBuf>,
    /// Client certificate of the gateway's own logins. Clients' sessions never use it.
    pub identity: Option<TlsFiles>,
    /// Copy of [`Context::requires_tls`], for `gateway check`.
    pub clients_need_tls: bool,
    /// Whether the gateway's own logins are bound to the server's certificate.
    pub channel_binding: ChannelBinding,
    /// Whether TLS begins without an SSLRequest, as `sslnegotiation=direct` asks.
    pub direct_tls: bool,
    /// Whether superusers may log in through the gateway. They can switch the fence off.
    pub allow_superusers: bool,
    /// Whether clients may log in as the gateway's own role. Only `gateway dev` sets this.
    pub shares_role: bool,
    /// The number of admin connections that the gateway keeps to the server.
    pub admin_connections: usize,
    /// Whether writes without a ticket are refused, or only noted.
    pub policy: Policy,
    /// How the database identifies a writer.
    pub mode: FenceMode,
    /// Whether older tokens are shut out as soon as their lock is granted again.
    pub eager: bool,
    /// The users that may log in only under a lock.
    pub fenced_users: Vec<String>,
    /// The access that sessions without a current ticket have to objects that no trigger guards.
    pub unguarded: Unguarded,
    /// The pooler that clients' sessions pass through, if any.
    pub pooler: Option<PoolerConfig>,
    pub guards: Vec<TableRule>,
}

impl PostgresConfig {
    /// Returns all servers that may be the primary.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut first = Endpoint::new(&self.host, self.port);
        first.address = self.address;
        [&[first], self.other_hosts.as_slice()].concat()
    }
}

/// `[postgres]` as deserialized.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    url: Option<String>,
    host: Option<String>,
    port: Option<u16>,
    database: Option<String>,
    user: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    tls: Option<UpstreamTls>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(default)]
    allow_superusers: bool,
    admin_connections: Option<usize>,
    #[serde(default)]
    eager: bool,
    /// Has no effect. Files may still have this key, and an unknown one stops the gateway.
    #[serde(default, rename = "fence_connections")]
    _fence_connections: bool,
    #[serde(default)]
    fenced_users: Vec<String>,
    mode: Option<FenceMode>,
    unguarded: Option<Unguarded>,
    pooler: Option<RawPooler>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPooler {
    host: String,
    port: u16,
    tls: Option<UpstreamTls>,
    ca: Option<PathBuf>,
}

impl RawPooler {
    fn check(self, dir: &Path) -> Result<PoolerConfig, Wrong> {
        let pooler = [Endpoint::new(&self.host, self.port)];
        let (tls, ca) =
            SectionName("postgres.pooler").encryption(dir, &pooler, self.tls, self.ca)?;
        Ok(PoolerConfig {
            host: self.host,
            port: self.port,
            tls,
            tls_is_default: self.tls.is_none(),
            ca,
        })
    }
}

impl RawSection for Raw {
    fn validate(self: Box<Raw>, context: &Context<'_>) -> Result<Upstream, Wrong> {
        self.check(context).map(Upstream::new)
    }
}

impl Raw {
    fn check(self, context: &Context<'_>) -> Result<PostgresConfig, Wrong> {
        let Context { dir, guards, .. } = *context;
        let section = SectionName("postgres");
        let from_url = self.url.as_deref().map(PostgresUrl::parse).transpose();
        let from_url = from_url.or_else(|reason| section.wrong("url", reason))?;
        let from_url = from_url.unwrap_or_default();
        let driver_config = &from_url.driver_config;
        let password = section.password(dir, self.password, self.password_file.as_deref())?;
        let needed = |field: &str, value: Option<String>| match value {
            Some(value) if !value.is_empty() && !value.contains('\0') => Ok(value),
            _ if from_url.is_ambiguous => section.wrong("url", AMBIGUOUS),
            _ => section.wrong(field, "is missing: write it here or in postgres.url"),
        };
        let (mode, unguarded) = (
            self.mode.unwrap_or_default(),
            self.unguarded.unwrap_or_default(),
        );
        if self.pooler.is_some() && mode == FenceMode::Row {
            let reason = "behind a pooler no session has a backend of its own; \
                          set postgres.mode = \"transaction\"";
            return section.wrong("pooler", reason);
        }
        if unguarded == Unguarded::ReadOnly && mode == FenceMode::Transaction {
            let reason = "\"read-only\" is a setting of a session's own backend, which there need \
                          not be in transaction mode";
            return section.wrong("unguarded", reason);
        }
        let (certificate, key) = from_url.identity.map(|it| (it.certificate, it.key)).unzip();
        let (certificate, key) = (self.certificate.or(certificate), self.key.or(key));
        let (first, other_hosts) = match &self.host {
            Some(hosts) => {
                section.hosts(hosts, self.port.or(from_url.port).unwrap_or(PORT_DEFAULT))?
            }
            None => {
                let hosts = from_url.servers.into_iter().map(|it| Endpoint {
                    port: self.port.unwrap_or(it.port),
                    ..it
                });
                section.first_and_others(hosts.collect())?
            }
        };
        let servers = [std::slice::from_ref(&first), &other_hosts].concat();
        let stated = self.tls.or(from_url.tls);
        let (tls, ca) = section.encryption(dir, &servers, stated, self.ca.or(from_url.ca))?;
        let direct_tls = driver_config.get_ssl_negotiation() == SslNegotiation::Direct;
        if direct_tls && tls < UpstreamTls::Require {
            return section.wrong("url", PostgresUrl::DIRECT_NEEDS_TLS);
        }
        let in_url = driver_config.get_password().map(String::from_utf8_lossy);
        Ok(PostgresConfig {
            host: needed("host", Some(first.host))?,
            port: first.port,
            address: first.address,
            other_hosts,
            database: needed(
                "database",
                self.database.or(driver_config.get_dbname().map(Into::into)),
            )?,
            user: needed(
                "user",
                self.user.or(driver_config.get_user().map(Into::into)),
            )?,
            password: password.or(in_url.map(Into::into)),
            password_file: self.password_file.map(|file| dir.join(file)),
            tls,
            tls_is_default: stated.is_none(),
            ca,
            identity: section.identity(dir, tls, certificate, key)?,
            clients_need_tls: context.requires_tls,
            channel_binding: driver_config.get_channel_binding(),
            direct_tls,
            allow_superusers: self.allow_superusers,
            shares_role: false,
            admin_connections: section.admin_connections(self.admin_connections)?,
            policy: context.policy,
            mode,
            eager: self.eager,
            fenced_users: section.fenced_users(self.fenced_users)?,
            unguarded,
            pooler: self.pooler.map(|pooler| pooler.check(dir)).transpose()?,
            guards: section.table_rules(guards, |table, guard| {
                let rule = TableRule::parse(table, guard.table_lock()?);
                rule.or_else(|reason| wrong("guard.table", reason))
            })?,
        })
    }
}

#[cfg(test)]
mod tests {
    use gateway_core::config::{Config, ConfigError, Kinds, LockService};

    use super::*;
    use crate::KIND;

    const POSTGRES: &str = r#"
        listen = "127.0.0.1:0"
        [postgres]
        url = "postgres://gw:secret@db.example:5433/shop"
        [[guard]]
        table = "public.orders"
        lock = "orders/%"
        [cell]
        client_config = "client.toml"
    "#;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        static KINDS: Kinds = &[&KIND];
        Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
    }

    #[test]
    fn a_url_is_split_into_its_fields() {
        let config = parse(POSTGRES).unwrap();
        let postgres = config.upstream.get::<PostgresConfig>().unwrap().clone();
        assert_eq!(
            (postgres.host.as_str(), postgres.port),
            ("db.example", 5433)
        );
        assert_eq!(
            (postgres.user.as_str(), postgres.database.as_str()),
            ("gw", "shop")
        );
        assert_eq!(postgres.password.as_deref(), Some("secret"));
        let LockService::Lockd(client_config) = config.locks else {
            panic!("not lockd")
        };
        assert_eq!(client_config, Path::new("/etc/gateway/client.toml"));
    }

    #[test]
    fn host_and_url_accept_several_hosts() {
        let url = "db.example:5433/shop\"";
        for several in [
            "one:5433,two:5434/shop?target_session_attrs=read-write\"",
            "other:5433/shop\"\nhost = \"one, two:5434\"",
        ] {
            let config = parse(&POSTGRES.replacen(url, several, 1)).unwrap();
            let postgres = config.upstream.get::<PostgresConfig>().unwrap().clone();
            let both = [Endpoint::new("one", 5433), Endpoint::new("two", 5434)];
            assert_eq!(postgres.endpoints(), both);
        }
        for (wrong, named) in [
            (
                "one,two/shop?target_session_attrs=read-only\"",
                "target_session_attrs",
            ),
            ("one/shop\"\nhost = \"one,,two\"", "postgres.host"),
        ] {
            let error = parse(&POSTGRES.replacen(url, wrong, 1)).unwrap_err();
            assert!(error.to_string().contains(named), "{error}");
        }
    }

    #[test]
    fn a_pooler_needs_transaction_mode() {
        let pooler = "[postgres.pooler]\nhost = \"127.0.0.1\"\nport = 6432\n[[guard]]";
        let row = POSTGRES.replacen("[[guard]]", pooler, 1);
        let error = parse(&row).unwrap_err().to_string();
        assert!(error.contains("postgres.pooler") && error.contains("transaction"));
        let moded = row.replacen("[postgres]", "[postgres]\nmode = \"transaction\"", 1);
        let postgres = parse(&moded)
            .unwrap()
            .upstream
            .get::<PostgresConfig>()
            .unwrap()
            .clone();
        assert_eq!(postgres.mode, FenceMode::Transaction);
        assert_eq!(postgres.pooler.unwrap().port, 6432);
    }
}
