//! Settings shared by the sections of all kinds of servers: passwords, encryption, the number of
//! the gateway's own connections, rules for tables.

mod password_file;

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{Endpoint, RawGuard, TlsFiles, Wrong, wrong};
use crate::limits::{ADMIN_CONNECTIONS_DEFAULT, ADMIN_CONNECTIONS_MAX, HOSTS_MAX};
use crate::rules::TableRule;

/// Encryption of the connections to the server, the weakest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpstreamTls {
    /// The connection to the server is not encrypted.
    #[default]
    Disable,
    /// The connection is encrypted only if the server refuses the login otherwise. Only the
    /// `sslmode` of a PostgreSQL URL selects this mode.
    #[serde(skip)]
    Allow,
    /// The connection is encrypted unless the server has no TLS, or refuses the login with it. Only
    /// a PostgreSQL URL selects this mode.
    #[serde(skip)]
    Prefer,
    /// The connection is encrypted, but the server's identity is not verified.
    Require,
    /// The connection is encrypted, and the server's certificate must come from the configured
    /// authority. Its host name is not verified.
    VerifyCa,
    /// The connection is encrypted, and the server's certificate must come from the configured
    /// authority and match its host name.
    VerifyFull,
}

/// The paths at which Linux distributions keep the system's trusted certificate authorities.
pub const SYSTEM_AUTHORITIES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// Returns an environment variable, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the path of the system's trusted certificate authorities. As in OpenSSL, `SSL_CERT_FILE`
/// overrides it.
pub fn system_authorities() -> Result<PathBuf, String> {
    if let Some(file) = variable("SSL_CERT_FILE") {
        return std::path::absolute(file).map_err(|error| format!("SSL_CERT_FILE: {error}"));
    }
    let mut known = SYSTEM_AUTHORITIES.iter().map(PathBuf::from);
    let reason = "cannot find this system's certificate authorities: name a PEM file with them";
    known.find(|file| file.is_file()).ok_or(reason.to_owned())
}

/// Returns the password of the gateway's own login. Reads the file each time, so that a running
/// gateway survives a password change.
pub fn current_password(file: Option<&Path>, at_start: Option<&str>) -> Option<String> {
    let from_file = file.and_then(|file| password_file::read(file).ok());
    from_file.or(at_start.map(str::to_owned))
}

/// The name of a section of the configuration file, for errors about its fields.
#[derive(Clone, Copy)]
pub struct SectionName(pub &'static str);

impl SectionName {
    /// Checks the names in `fenced_users`.
    pub fn fenced_users(self, users: Vec<String>) -> Result<Vec<String>, Wrong> {
        let is_plain = |user: &String| {
            let split = lockd_protocol::login::split(user.as_bytes());
            !user.is_empty() && split.is_ok_and(|(claims, _)| claims.is_empty())
        };
        if !users.iter().all(is_plain) {
            let reason = "must list the database's own user names, such as [\"importer\"]";
            return self.wrong("fenced_users", reason);
        }
        Ok(users)
    }

    /// Returns an error about a field of this section.
    pub fn wrong<T>(self, field: &str, reason: impl Into<String>) -> Result<T, Wrong> {
        wrong(format!("{}.{field}", self.0), reason)
    }

    /// Parses hosts with commas between them, and returns the first and the others. A host without
    /// a port of its own gets `port`.
    pub fn hosts(self, text: &str, port: u16) -> Result<(Endpoint, Vec<Endpoint>), Wrong> {
        let hosts = text.split(',').map(|it| Endpoint::parse(it.trim(), port));
        match hosts.collect::<Option<Vec<_>>>() {
            Some(hosts) => self.first_and_others(hosts),
            None => self.wrong("host", "write \"name\", or several as \"one,two:5433\""),
        }
    }

    /// Splits a list of hosts, which must have between 1 and [`HOSTS_MAX`] entries.
    pub fn first_and_others(
        self,
        mut hosts: Vec<Endpoint>,
    ) -> Result<(Endpoint, Vec<Endpoint>), Wrong> {
        match hosts.len() {
            0 => self.wrong(
                "host",
                format!("is missing: write it here or in {}.url", self.0),
            ),
            1..=HOSTS_MAX => Ok((hosts.remove(0), hosts)),
            _ => self.wrong("host", format!("names more than {HOSTS_MAX} hosts")),
        }
    }

    /// Returns the password, given inline or in a file.
    pub fn password(
        self,
        dir: &Path,
        here: Option<String>,
        file: Option<&Path>,
    ) -> Result<Option<String>, Wrong> {
        match (here, file) {
            (Some(_), Some(_)) => {
                self.wrong("password", "give password or password_file, not both")
            }
            (None, Some(file)) => match password_file::read(&dir.join(file)) {
                Ok(password) => Ok(Some(password)),
                Err(error) => self.wrong("password_file", format!("{}: {error}", file.display())),
            },
            (password, None) => Ok(password),
        }
    }

    /// Returns the client certificate of the gateway's own logins, if one is configured.
    pub fn identity(
        self,
        dir: &Path,
        tls: UpstreamTls,
        certificate: Option<PathBuf>,
        key: Option<PathBuf>,
    ) -> Result<Option<TlsFiles>, Wrong> {
        match (certificate, key) {
            (None, None) => Ok(None),
            (Some(_), Some(_)) if tls == UpstreamTls::Disable => {
                self.wrong("certificate", "a client certificate needs TLS: set `tls`")
            }
            (Some(certificate), Some(key)) => Ok(Some(TlsFiles {
                certificate: dir.join(certificate),
                key: dir.join(key),
            })),
            _ => self.wrong("certificate", "give both `certificate` and `key`"),
        }
    }

    /// Returns the validated number of admin connections.
    pub fn admin_connections(self, wanted: Option<usize>) -> Result<usize, Wrong> {
        match wanted.unwrap_or(ADMIN_CONNECTIONS_DEFAULT) {
            count if (1..=ADMIN_CONNECTIONS_MAX).contains(&count) => Ok(count),
            _ => self.wrong("admin_connections", "is not between 1 and 64"),
        }
    }

    /// Parses each guard rule with `read`. Allows at most one rule per table.
    pub fn table_rules(
        self,
        guards: &[RawGuard],
        read: impl Fn(&str, &RawGuard) -> Result<TableRule, Wrong>,
    ) -> Result<Vec<TableRule>, Wrong> {
        let mut rules: Vec<TableRule> = Vec::with_capacity(guards.len());
        for guard in guards {
            let (Some(table), None) = (&guard.table, &guard.key) else {
                let reason = format!("with [{}], each rule must have `table` and `lock`", self.0);
                return wrong("guard", reason);
            };
            let rule = read(table, guard)?;
            let is_same = |r: &TableRule| r.schema == rule.schema && r.table == rule.table;
            if rules.iter().any(is_same) {
                return wrong("guard.table", format!("{rule} has two rules; keep one"));
            }
            rules.push(rule);
        }
        Ok(rules)
    }
}
