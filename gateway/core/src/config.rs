//! Reads and validates the gateway's configuration file. Nothing here opens a connection. Paths are
//! relative to the file that names them.
//!
//! This module has the settings common to all gateways. Each [`Kind`] of upstream reads its
//! own section and guard rules, and `server` has the settings that those sections share.

pub mod encryption;
mod endpoint;
pub mod http_url;
pub mod kind;
mod locks;
pub mod machine_role;
pub mod server;
mod sources;
mod stalls;
pub(crate) mod store;
pub mod url;

use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_runtime::files;
use lockd_runtime::listen::Address;
use lockd_runtime::logging::LogFormat;
use serde::Deserialize;

use self::encryption::RawTls;
pub use self::endpoint::{Endpoint, Network};
pub use self::http_url::HttpUrl;
pub use self::kind::{Kind, Kinds};
pub use self::locks::{Credentials, LockServers, LockService, ZookeeperConfig};
pub use self::server::UpstreamTls;
pub use self::server::{current_password, system_authorities, variable};
pub use self::sources::Sources;
pub use self::store::StoreConfig;
pub use self::url::{Url, refuse_unencoded};
use crate::limits::{
    ADMISSION_TIMEOUT_DEFAULT, CONNECTIONS_DEFAULT, DRAIN_TIMEOUT_DEFAULT, GUARD_RULES_MAX,
    HANDSHAKE_TIMEOUT_DEFAULT, SOCKET_MODE_DEFAULT, SWEEP_INTERVAL_DEFAULT, SWEEP_INTERVAL_MIN,
};
use crate::rules::{LockPattern, TableLock};
pub use crate::section::Upstream;

#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The file to reload the configuration from, if there is one.
    pub file: Option<PathBuf>,
    /// The kinds of upstream that the file may name at a reload.
    pub kinds: Kinds,
    pub listen: Address,
    /// Connections from these addresses begin with a header of the PROXY protocol.
    pub proxy_protocol_from: Vec<Network>,
    /// Permissions of the files of Unix sockets.
    pub socket_mode: u32,
    /// Address of the monitoring endpoint, if any.
    pub metrics: Option<Address>,
    pub log_format: LogFormat,
    /// Whether guard rules refuse writes, or only record them.
    pub policy: Policy,
    /// The number of threads that serve connections.
    pub threads: usize,
    /// Most client connections served at once.
    pub connections: usize,
    /// How long a client may take to log in.
    pub handshake_timeout: Duration,
    /// How long a ticket may wait for older writers before it is refused as not available.
    pub admission_timeout: Duration,
    /// How long logins and held sessions wait for a stalled server, and logins for killed
    /// connections, despite the two timeouts above. Zero turns these waits off.
    pub stall_timeout: Duration,
    /// The key that has turned those waits off, in an SQL gateway's file without `stall_timeout`.
    pub stall_timeout_off_by: Option<&'static str>,
    /// How long a gateway that stops waits for open transactions.
    pub drain_timeout: Duration,
    /// The pause between two cleanups of the fence's old marks, or `None` to keep all marks.
    pub sweep_interval: Option<Duration>,
    /// Whether another PostgreSQL or MariaDB server can replace the primary. `None` infers that
    /// from the number of configured addresses, and from whether the server has had a replica.
    pub failover: Option<bool>,
    /// Certificate for clients, if they are to be served over TLS.
    pub tls: Option<TlsFiles>,
    /// Clients that connect over TCP without TLS are refused.
    pub requires_tls: bool,
    /// Whether the file has `required` in `[tls]`, with either value.
    pub states_tls_requirement: bool,
    /// The server or store behind the gateway.
    pub upstream: Upstream,
    /// The service that grants the locks.
    pub locks: LockService,
    /// Whether the gateway adds its cells to a SQL fence's list. `gateway dev` does not.
    pub records_cells: bool,
}

/// Whether guard rules refuse writes, or only record them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Policy {
    #[default]
    Require,
    /// Writes without a ticket are forwarded and recorded, to find out in advance which clients
    /// would be refused. Only with [`Kind::may_observe`].
    Observe,
}

/// A certificate chain and its key, PEM files.
#[derive(Clone, Debug, PartialEq)]
pub struct TlsFiles {
    /// The PEM file of the certificate chain, with the server's certificate first.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read {}: {source}", .file.display())]
    Read {
        file: PathBuf,
        source: std::io::Error,
    },
    /// The configuration file is not TOML, or has an unknown field or a value of the wrong type.
    #[error("{}: {problem}", .file.display())]
    Syntax { file: PathBuf, problem: String },
    /// A field whose value cannot be used.
    #[error("{}: {field}: {reason}", .file.display())]
    Field {
        file: PathBuf,
        field: String,
        /// A message that says why the configuration field is invalid, and how to correct it.
        reason: String,
    },
}

impl Config {
    /// Reads and checks a configuration file.
    ///
    /// # Errors
    /// [`ConfigError`] names file and field.
    pub fn load(file: &Path, kinds: Kinds) -> Result<Config, ConfigError> {
        let text = files::read(file).map_err(|source| ConfigError::Read {
            file: file.to_path_buf(),
            source,
        })?;
        let mut config = Config::parse(file, &text, kinds)?;
        config.file = Some(file.to_path_buf());
        Ok(config)
    }

    /// Returns the settings that differ in `other` and take effect only at a restart.
    pub(crate) fn lasting_changes(&self, other: &Config) -> Vec<&'static str> {
        let changes = [
            ("listen", self.listen != other.listen),
            ("socket_mode", self.socket_mode != other.socket_mode),
            ("metrics", self.metrics != other.metrics),
            ("log_format", self.log_format != other.log_format),
            ("threads", self.threads != other.threads),
            ("the lock service", self.locks != other.locks),
        ];
        let changed = changes.into_iter().filter(|(_, differs)| *differs);
        changed.map(|(setting, _)| setting).collect()
    }

    /// Whether `other` is the same but for the content of the server's `password_file`. Every
    /// connection reads that file again, so its change needs no reload, which may end sessions.
    pub(crate) fn is_equivalent(&self, other: &Config) -> bool {
        let [mut own, mut other] = [self, other].map(Config::clone);
        own.upstream.forget_file_password();
        other.upstream.forget_file_password();
        own == other
    }

    /// Returns a setting that differs in `other`, needs a restart, and that other settings depend
    /// on. If there is one, a running gateway applies none of `other`.
    pub fn blocking_change(&self, other: &Config) -> Option<&'static str> {
        // The policy cannot change in a reload: sessions that only record violations must not run
        // alongside sessions that refuse them.
        let policy = (self.policy != other.policy).then_some("`policy`");
        policy.or_else(|| self.upstream.blocking_change(self, other))
    }

    /// Parses and validates a configuration that was read from `file`.
    ///
    /// # Errors
    /// [`ConfigError`] names file and field.
    pub fn parse(file: &Path, text: &str, kinds: Kinds) -> Result<Config, ConfigError> {
        let (raw, sections) =
            kind::split::<Raw>(text, kinds).map_err(|problem| ConfigError::Syntax {
                file: file.to_path_buf(),
                problem,
            })?;
        let checked = raw.check(file.parent().unwrap_or(Path::new("")), sections, kinds);
        let checked = checked.and_then(|config| {
            config.check_requirement(&config.listen, config.upstream.tls_mode())?;
            Ok(config)
        });
        checked.map_err(|wrong| wrong.in_file(file))
    }
}

/// The configuration file as deserialized, before validation, without its upstream's section.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    listen: String,
    #[serde(default)]
    proxy_protocol_from: Vec<String>,
    socket_mode: Option<String>,
    metrics: Option<String>,
    #[serde(default)]
    log_format: LogFormat,
    #[serde(default)]
    policy: Policy,
    threads: Option<usize>,
    connections: Option<usize>,
    handshake_timeout: Option<String>,
    admission_timeout: Option<String>,
    stall_timeout: Option<String>,
    drain_timeout: Option<String>,
    sweep_interval: Option<String>,
    failover: Option<bool>,
    tls: Option<RawTls>,
    #[serde(default)]
    guard: Vec<RawGuard>,
    cell: Option<RawCell>,
    locks: Option<locks::Raw>,
}

/// A `[[guard]]` as deserialized. Each kind of upstream takes some of these keys.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawGuard {
    pub table: Option<String>,
    pub key: Option<String>,
    pub keys: Option<OneOrMore>,
    pub path: Option<String>,
    pub lock: String,
    migration_lock: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl OneOrMore {
    pub fn as_slice(&self) -> &[String] {
        match self {
            OneOrMore::One(text) => std::slice::from_ref(text),
            OneOrMore::More(texts) => texts,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCell {
    client_config: PathBuf,
}

/// An invalid field of the configuration, and the reason why it is invalid.
pub struct Wrong {
    pub field: String,
    pub reason: String,
}

impl Wrong {
    fn in_file(self, file: &Path) -> ConfigError {
        ConfigError::Field {
            file: file.to_path_buf(),
            field: self.field,
            reason: self.reason,
        }
    }
}

pub fn wrong<T>(field: impl Into<String>, reason: impl Into<String>) -> Result<T, Wrong> {
    Err(Wrong {
        field: field.into(),
        reason: reason.into(),
    })
}

impl Raw {
    fn check(self, dir: &Path, sections: kind::Sections, kinds: Kinds) -> Result<Config, Wrong> {
        let between = |field: &str, value: usize, most: usize| match value {
            n if (1..=most).contains(&n) => Ok(n),
            n => wrong(field, format!("{n} is not between 1 and {most}")),
        };
        if self.guard.len() > GUARD_RULES_MAX {
            return wrong(
                "guard",
                format!(
                    "there are more than {GUARD_RULES_MAX} rules, which is the limit; cover more \
                     with one rule"
                ),
            );
        }
        let guards = &self.guard;
        let is_misplaced = |rule: &RawGuard| rule.migration_lock.is_some() && rule.table.is_none();
        if guards.iter().any(is_misplaced) {
            return wrong(
                "guard.migration_lock",
                "applies only to rules with `table`; remove it",
            );
        }
        let Ok([section]) = <[_; 1]>::try_from(sections) else {
            let reason = format!("give exactly one of {}", kind::listed(kinds, |_| true));
            return wrong(kinds.first().map_or("", |kind| kind.name), reason);
        };
        let required = self.tls.as_ref().and_then(|tls| tls.required);
        let requires_tls = required == Some(true);
        let upstream = section.validate(&kind::Context {
            dir,
            guards,
            policy: self.policy,
            requires_tls,
        })?;
        let kind = upstream.kind();
        if self.policy == Policy::Observe && !kind.may_observe {
            let able = kind::listed(kinds, |it| it.may_observe);
            return wrong("policy", format!("\"observe\" works only with {able}"));
        }
        if !kind.guards_paths && guards.iter().any(|guard| guard.path.is_some()) {
            let able = kind::listed(kinds, |it| it.guards_paths);
            return wrong("guard", format!("`path` applies only to {able}; remove it"));
        }
        for (key, is_set) in [
            ("failover", self.failover.is_some()),
            ("stall_timeout", self.stall_timeout.is_some()),
        ] {
            if is_set && !kind.is_sql {
                let able = kind::listed(kinds, |it| it.is_sql);
                return wrong(key, format!("applies only to {able}; remove it"));
            }
        }
        let time = |field: &str, text: Option<String>, default| match text {
            None => Ok(default),
            Some(text) => {
                lockd_runtime::durations::parse(&text).or_else(|error| wrong(field, error))
            }
        };
        let mut timeouts = Vec::new();
        let mut login_time = |key: &'static str, text: Option<String>, default| {
            let is_set = text.is_some();
            time(key, text, default).inspect(|it| timeouts.extend(is_set.then_some((key, *it))))
        };
        let handshake_timeout = login_time(
            "handshake_timeout",
            self.handshake_timeout,
            HANDSHAKE_TIMEOUT_DEFAULT,
        )?;
        let admission_timeout = login_time(
            "admission_timeout",
            self.admission_timeout,
            ADMISSION_TIMEOUT_DEFAULT,
        )?;
        let (stall_timeout, off_by) = stalls::timeout(self.stall_timeout.as_deref(), &timeouts)?;
        let locks = locks::check(dir, self.cell, self.locks, upstream.is_eager())?;
        Ok(Config {
            file: None,
            kinds,
            records_cells: true,
            listen: address(dir, "listen", &self.listen)?,
            proxy_protocol_from: networks(&self.proxy_protocol_from)?,
            socket_mode: socket_mode(self.socket_mode.as_deref())?,
            metrics: match self.metrics.as_deref() {
                Some(text) => Some(address(dir, "metrics", text)?),
                None => None,
            },
            log_format: self.log_format,
            policy: self.policy,
            failover: self.failover,
            threads: between("threads", self.threads.unwrap_or(1), 256)?,
            connections: between(
                "connections",
                self.connections.unwrap_or(CONNECTIONS_DEFAULT),
                1_000_000,
            )?,
            handshake_timeout,
            admission_timeout,
            stall_timeout,
            stall_timeout_off_by: off_by.filter(|_| kind.is_sql),
            drain_timeout: time("drain_timeout", self.drain_timeout, DRAIN_TIMEOUT_DEFAULT)?,
            sweep_interval: sweep_interval(self.sweep_interval.as_deref())?,
            tls: self.tls.map_or(Ok(None), |tls| tls.files(dir))?,
            requires_tls,
            states_tls_requirement: required.is_some(),
            upstream,
            locks,
        })
    }
}

fn address(dir: &Path, field: &str, text: &str) -> Result<Address, Wrong> {
    Address::parse(dir, text).or_else(|reason| wrong(field, reason))
}

fn networks(texts: &[String]) -> Result<Vec<Network>, Wrong> {
    let parse = |text: &String| match Network::parse(text) {
        Some(network) => Ok(network),
        None => wrong(
            "proxy_protocol_from",
            format!("{text:?} is no IP address or network; write for example \"10.0.0.0/8\""),
        ),
    };
    texts.iter().map(parse).collect()
}

fn sweep_interval(text: Option<&str>) -> Result<Option<Duration>, Wrong> {
    let interval = match text {
        None => return Ok(Some(SWEEP_INTERVAL_DEFAULT)),
        Some("off") => return Ok(None),
        Some(text) => lockd_runtime::durations::parse(text),
    };
    match interval {
        Ok(interval) if interval >= SWEEP_INTERVAL_MIN => Ok(Some(interval)),
        Err(error) => wrong("sweep_interval", format!("{error}, or \"off\"")),
        Ok(_) => wrong(
            "sweep_interval",
            format!("write \"off\", or at least {SWEEP_INTERVAL_MIN:?}, for example \"5m\""),
        ),
    }
}

fn socket_mode(text: Option<&str>) -> Result<u32, Wrong> {
    let Some(text) = text else {
        return Ok(SOCKET_MODE_DEFAULT);
    };
    match u32::from_str_radix(text, 8) {
        Ok(mode @ 0o600..=0o777) => Ok(mode),
        _ => wrong(
            "socket_mode",
            "write permissions as chmod takes them, as in \"0660\"",
        ),
    }
}

impl RawGuard {
    pub fn table_lock(&self) -> Result<TableLock, Wrong> {
        let lock = TableLock::parse(&self.lock).or_else(|reason| wrong("guard.lock", reason))?;
        let Some(name) = &self.migration_lock else {
            return Ok(lock);
        };
        let lock = lock.with_migration_lock(name);
        lock.or_else(|reason| wrong("guard.migration_lock", reason))
    }

    fn lock_pattern(&self) -> Result<LockPattern, Wrong> {
        LockPattern::parse(&self.lock).map_err(|error| Wrong {
            field: "guard.lock".into(),
            reason: error.to_string(),
        })
    }
}
