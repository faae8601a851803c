//! `[mysql]`: a MariaDB server, and the guard rules for its tables.

mod option_files;
mod url;

use std::net::IpAddr;
use std::path::PathBuf;

use gateway_core::config::kind::{Context, RawSection};
use gateway_core::config::server::{SectionName, UpstreamTls};
use gateway_core::config::{Endpoint, RawGuard, TlsFiles, Upstream, Wrong, wrong};
use gateway_core::rules::TableRule;
use lockd_protocol::pattern::shortened;
use mysql_async::Opts;
use serde::Deserialize;
use serde::de::IgnoredAny;

pub use self::option_files::password as client_password;
pub use self::url::MysqlUrl;

pub const PORT_DEFAULT: u16 = 3306;

/// A MariaDB server, and the guard rules for its tables.
#[derive(Clone, Debug, PartialEq)]
pub struct MysqlConfig {
    /// The database server's host name, address, or Unix socket path.
    pub host: String,
    pub port: u16,
    /// The one address of `host` to dial, once the gateway has found the primary there.
    pub address: Option<IpAddr>,
    /// Further servers that may be the primary.
    pub other_hosts: Vec<Endpoint>,
    /// The default database for guard rules that name none.
    pub database: Option<String>,
    /// Account of the gateway's own connections.
    pub user: String,
    /// The account's password, if it needs one.
    pub password: Option<String>,
    /// The file that the password was read from.
    pub password_file: Option<PathBuf>,
    /// Whether connections to the server are encrypted, clients' and the gateway's own.
    pub tls: UpstreamTls,
    /// Whether the file names no TLS mode, so that `tls` depends on where the server is.
    pub tls_is_default: bool,
    /// Whether `tls = "disable"` is written out. Otherwise the session of a client with a protected
    /// connection is encrypted to a MySQL server, whose password methods depend on that.
    pub forbids_tls: bool,
    /// Certificate authorities of the server, a PEM file; for [`UpstreamTls::VerifyFull`].
    pub ca: Option<PathBuf>,
    /// Client certificate of the gateway's own logins. Clients' sessions never use it.
    pub identity: Option<TlsFiles>,
    /// Copy of [`Context::requires_tls`], for `gateway check`.
    pub clients_need_tls: bool,
    /// Whether accounts that can switch the fence off may log in through the gateway.
    pub allow_superusers: bool,
    /// Whether older tokens are shut out as soon as their lock is granted again.
    pub eager: bool,
    /// The users that may log in only under a lock.
    pub fenced_users: Vec<String>,
    /// The size of each of the gateway's pools of admin connections to the database server.
    pub admin_connections: usize,
    pub guards: Vec<TableRule>,
}

impl MysqlConfig {
    /// Returns all servers that may be the primary.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut first = Endpoint::new(&self.host, self.port);
        first.address = self.address;
        [&[first], self.other_hosts.as_slice()].concat()
    }
}

/// `[mysql]` as deserialized.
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
    // The remaining keys are known only so that the error can name their section.
    mode: Option<IgnoredAny>,
    unguarded: Option<IgnoredAny>,
    pooler: Option<IgnoredAny>,
}

impl RawSection for Raw {
    fn validate(self: Box<Raw>, context: &Context<'_>) -> Result<Upstream, Wrong> {
        self.check(context).map(Upstream::new)
    }
}

impl Raw {
    fn check(self, context: &Context<'_>) -> Result<MysqlConfig, Wrong> {
        let Context { dir, guards, .. } = *context;
        let section = SectionName("mysql");
        let foreign = [
            self.mode.map(|_| "mode"),
            self.unguarded.map(|_| "unguarded"),
            self.pooler.map(|_| "pooler"),
        ];
        if let Some(key) = foreign.into_iter().flatten().next() {
            return section.wrong(key, "applies only to [postgres]; remove it");
        }
        let url = self.url.as_deref().map(MysqlUrl::parse).transpose();
        let url = url.or_else(|reason| wrong("mysql.url", reason))?;
        let driver_config = url.as_ref().map(|url| &url.driver_config);
        let from_url = |part: fn(&Opts) -> Option<&str>| driver_config.and_then(part);
        let password = section.password(dir, self.password, self.password_file.as_deref())?;
        let needed = |field: &str, here: Option<String>, there: Option<&str>| match here
            .or(there.map(str::to_owned))
        {
            Some(value) if !value.is_empty() && !value.contains('\0') => Ok(value),
            _ => section.wrong(field, "is missing: write it here or in mysql.url"),
        };
        let ca = self.ca.or(url.as_ref().and_then(|url| url.ca.clone()));
        let database = self
            .database
            .or(from_url(Opts::db_name).map(str::to_owned))
            .filter(|name| !name.is_empty());
        let port = self
            .port
            .or(driver_config.map(Opts::tcp_port))
            .unwrap_or(PORT_DEFAULT);
        let several = url.as_ref().and_then(|url| url.hosts.clone());
        let (first, other_hosts) = match (self.host, several) {
            (None, Some(hosts)) => section.hosts(&hosts, self.port.unwrap_or(PORT_DEFAULT))?,
            (host, _) => {
                let in_url = from_url(|o| o.socket().or(Some(o.ip_or_hostname())));
                section.hosts(&needed("host", host, in_url)?, port)?
            }
        };
        let servers = [std::slice::from_ref(&first), &other_hosts].concat();
        let in_url = url
            .as_ref()
            .and_then(|url| match servers.iter().all(Endpoint::is_local) {
                true => Some(url.tls),
                false => url.stated_tls,
            });
        let stated = self.tls.or(in_url);
        let (tls, ca) = section.encryption(dir, &servers, stated, ca)?;
        Ok(MysqlConfig {
            host: first.host,
            port: first.port,
            address: None,
            other_hosts,
            identity: section.identity(dir, tls, self.certificate, self.key)?,
            clients_need_tls: context.requires_tls,
            user: needed("user", self.user, from_url(Opts::user))?,
            password: password.or(from_url(Opts::pass).map(str::to_owned)),
            password_file: self.password_file.map(|file| dir.join(file)),
            tls,
            tls_is_default: stated.is_none(),
            forbids_tls: self.tls == Some(UpstreamTls::Disable),
            ca,
            allow_superusers: self.allow_superusers,
            eager: self.eager,
            fenced_users: section.fenced_users(self.fenced_users)?,
            admin_connections: section.admin_connections(self.admin_connections)?,
            guards: section.table_rules(guards, |table, guard| {
                table_rule(table, guard, database.as_deref())
            })?,
            database,
        })
    }
}

/// The maximum length of a database or table name, in characters.
const NAME_CHARACTERS_MAX: usize = 64;

fn table_rule(table: &str, guard: &RawGuard, database: Option<&str>) -> Result<TableRule, Wrong> {
    let field = "guard.table";
    let (schema, name) = match (table.split_once('.'), database) {
        (Some(both), _) => both,
        (None, Some(database)) => (database, table),
        (None, None) => {
            let reason = format!("{table:?}: write it as database.table, or name the database");
            return wrong(field, reason);
        }
    };
    let is_usable = |part: &str| {
        (1..=NAME_CHARACTERS_MAX).contains(&part.chars().count())
            && !part.contains(['.', '"', '\0', '\'', '\\'])
    };
    if !is_usable(schema) || !is_usable(name) {
        let reason = format!(
            "{:?}: write it as database.table, without quotes, each of at most \
             {NAME_CHARACTERS_MAX} characters",
            shortened(table)
        );
        return wrong(field, reason);
    }
    let rule = TableRule {
        schema: schema.to_owned(),
        table: name.to_owned(),
        lock: guard.table_lock()?,
    };
    if rule.schema == "fence" {
        return wrong(field, format!("{rule}: the fence cannot guard itself"));
    }
    Ok(rule)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use gateway_core::config::{Config, ConfigError, Kinds};
    use gateway_core::store;

    use super::*;
    use crate::KIND;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        static KINDS: Kinds = &[&KIND, &store::KIND];
        Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
    }

    const MYSQL: &str = r#"
        listen = "127.0.0.1:0"
        [mysql]
        url = "mysql://gw:secret@db.example:3307/shop"
        [[guard]]
        table = "orders"
        lock = "orders/%"
        [cell]
        client_config = "client.toml"
    "#;

    fn mysql(text: &str) -> MysqlConfig {
        parse(text)
            .unwrap()
            .upstream
            .get::<MysqlConfig>()
            .unwrap()
            .clone()
    }

    #[test]
    fn a_url_is_equivalent_to_separate_fields() {
        let parts = "host = \"db.example\"\nport = 3307\ndatabase = \"shop\"\nuser = \"gw\"\n\
                     password = \"secret\"";
        let url = "url = \"mysql://gw:secret@db.example:3307/shop\"";
        for text in [
            MYSQL.to_owned(),
            MYSQL.replace(url, parts),
            MYSQL.replace("mysql://", "mariadb://"),
        ] {
            let config = mysql(&text);
            assert_eq!((config.host.as_str(), config.port), ("db.example", 3307));
            assert_eq!(config.user, "gw");
            assert_eq!(config.password.as_deref(), Some("secret"));
            assert_eq!(config.guards[0].to_string(), "shop.orders");
        }
    }

    #[test]
    fn host_and_url_accept_several_hosts() {
        for several in [
            "one:3307,two:3308/shop\"",
            "x:3307/shop\"\nhost = \"one, two:3308\"",
        ] {
            let config = mysql(&MYSQL.replacen("db.example:3307/shop\"", several, 1));
            let both = [Endpoint::new("one", 3307), Endpoint::new("two", 3308)];
            assert_eq!(config.endpoints(), both);
        }
    }

    #[test]
    fn the_tls_field_overrides_the_url() {
        let url = "3307/shop?require_ssl=true&verify_ca=false";
        for (more, expected) in [
            ("", UpstreamTls::Require),
            ("tls = \"disable\"\n", UpstreamTls::Disable),
        ] {
            let text = MYSQL.replacen("3307/shop", url, 1);
            let config = parse(&text.replacen("[mysql]\n", &format!("[mysql]\n{more}"), 1));
            let config = config
                .unwrap()
                .upstream
                .get::<MysqlConfig>()
                .unwrap()
                .clone();
            assert_eq!(config.tls, expected);
        }
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let long = format!("table = \"{}\"", "t".repeat(65));
        for (from, to, named) in [
            ("url = \"mysql:", "url = \"http:", "mysql.url"),
            ("secret@db", "se/cr#t@island@db", "%40 for @"),
            (
                "[mysql]",
                "[mysql]\ncertificate = \"c.pem\"",
                "mysql.certificate",
            ),
            (
                "url = \"mysql://gw:secret@",
                "url = \"mysql://",
                "mysql.user",
            ),
            ("table = \"orders\"", "table = \"fence.hw\"", "guard.table"),
            ("table = \"orders\"", &long, "guard.table"),
            ("3307/shop", "3307", "guard.table"),
            ("table = ", "key = ", "guard"),
            ("[mysql]", "[mysql]\nmode = \"row\"", "mysql.mode"),
            ("[mysql]", "[mysql]\ntls = \"verify-full\"", "mysql.ca"),
            (
                "[mysql]",
                "[mysql]\nadmin_connections = 0",
                "mysql.admin_connections",
            ),
            ("[mysql]", "[store]\ndata = \"d\"\n[mysql]", "exactly one"),
        ] {
            assert!(MYSQL.contains(from), "{from}");
            let error = parse(&MYSQL.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(named), "{named}: {error}");
        }
    }
}
