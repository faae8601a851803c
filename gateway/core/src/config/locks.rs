//! `[cell]` or `[locks]`: the service that grants the locks whose tickets the gateway takes.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::http_url::HttpUrl;
use super::server::{SectionName, current_password, system_authorities};
use super::{RawCell, TlsFiles, Wrong, wrong};
use crate::limits::LOCK_MEMBERS_MAX;

/// The service that grants the locks.
#[derive(Clone, Debug, PartialEq)]
pub enum LockService {
    /// The lock service is lockd. Contains the path of its client configuration (`client.toml`).
    Lockd(PathBuf),
    Etcd(LockServers),
    Zookeeper(ZookeeperConfig),
}

/// The addresses, TLS settings and login for the servers of etcd or ZooKeeper.
#[derive(Clone, Debug, PartialEq)]
pub struct LockServers {
    pub endpoints: Vec<HttpUrl>,
    /// PEM file of the certificate authorities that verify TLS servers.
    pub ca: Option<PathBuf>,
    /// The gateway's client certificate, if the lock service's servers require one.
    pub certificate: Option<TlsFiles>,
    /// The gateway's login, if the lock service requires authentication.
    pub credentials: Option<Credentials>,
}

/// An ensemble of ZooKeeper.
#[derive(Clone, Debug, PartialEq)]
pub struct ZookeeperConfig {
    /// The ensemble's servers. TLS servers have `https` URLs.
    pub servers: LockServers,
    /// The znode that clients' paths are relative to, without a trailing slash.
    pub root: String,
}

/// The user name and password with which the gateway logs in to a lock service.
#[derive(Clone, Debug, PartialEq)]
pub struct Credentials {
    pub user: String,
    /// The password as read at startup.
    pub password: String,
    /// The file that the password was read from.
    pub password_file: Option<PathBuf>,
}

impl Credentials {
    /// Returns the current password, reading its file again if there is one.
    pub(crate) fn current_password(&self) -> String {
        let now = current_password(self.password_file.as_deref(), Some(&self.password));
        now.unwrap_or_default()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Raw {
    service: Service,
    endpoints: Vec<String>,
    root: Option<String>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    user: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Service {
    Etcd,
    Zookeeper,
}

const SECTION: SectionName = SectionName("locks");

/// Returns the one configured lock service. Only lockd supports eager fencing.
pub(super) fn check(
    dir: &Path,
    cell: Option<RawCell>,
    locks: Option<Raw>,
    is_eager: bool,
) -> Result<LockService, Wrong> {
    match (cell, locks) {
        (Some(cell), None) => Ok(LockService::Lockd(dir.join(cell.client_config))),
        (None, Some(_)) if is_eager => {
            let reason = "eager fencing works only with lockd ([cell]): leave `eager` out";
            SECTION.wrong("service", reason)
        }
        (None, Some(locks)) => locks.check(dir),
        _ => wrong(
            "cell",
            "give one of [cell] (client_config = \"..\") and [locks] (service = \"etcd\" or \
             \"zookeeper\")",
        ),
    }
}

impl Raw {
    fn check(mut self, dir: &Path) -> Result<LockService, Wrong> {
        let (service, root) = (self.service, self.root.take());
        let servers = self.servers(dir)?;
        match (service, root) {
            (Service::Etcd, None) => Ok(LockService::Etcd(servers)),
            (Service::Etcd, Some(_)) => {
                SECTION.wrong("root", "applies only to ZooKeeper; remove it")
            }
            (Service::Zookeeper, root) => {
                let root = root.unwrap_or_default();
                let is_path = root.starts_with('/') && !root.ends_with('/');
                if !root.is_empty() && !is_path {
                    return SECTION.wrong("root", "write the path of a node, as in \"/shop\"");
                }
                Ok(LockService::Zookeeper(ZookeeperConfig { servers, root }))
            }
        }
    }

    fn servers(self, dir: &Path) -> Result<LockServers, Wrong> {
        if !(1..=LOCK_MEMBERS_MAX).contains(&self.endpoints.len()) {
            let (plural, example) = match self.service {
                Service::Etcd => ("URLs", "http://10.0.0.1:2379"),
                Service::Zookeeper => ("servers", "10.0.0.1:2181"),
            };
            let reason = format!("give 1 to {LOCK_MEMBERS_MAX} {plural}, as in \"{example}\"");
            return SECTION.wrong("endpoints", reason);
        }
        let endpoint = |endpoint: &String| {
            let parsed = match self.service {
                Service::Etcd => HttpUrl::parse(endpoint),
                Service::Zookeeper => zookeeper_server(endpoint, self.ca.is_some()),
            };
            parsed.or_else(|reason| SECTION.wrong("endpoints", reason))
        };
        let endpoints = self.endpoints.iter().map(endpoint);
        let endpoints: Vec<HttpUrl> = endpoints.collect::<Result<_, Wrong>>()?;
        let ca = match self.ca {
            Some(ca) => Some(dir.join(ca)),
            None if endpoints.iter().any(|endpoint| endpoint.encrypted) => {
                Some(system_authorities().or_else(|reason| SECTION.wrong("ca", reason))?)
            }
            None => None,
        };
        let certificate = match (self.certificate, self.key) {
            (Some(_), Some(_)) if self.service == Service::Zookeeper && ca.is_none() => {
                return SECTION.wrong(
                    "certificate",
                    "a client certificate needs TLS: set `ca`, which turns TLS on for ZooKeeper",
                );
            }
            (Some(certificate), Some(key)) => Some(TlsFiles {
                certificate: dir.join(certificate),
                key: dir.join(key),
            }),
            (None, None) => None,
            _ => return SECTION.wrong("certificate", "give certificate and key, or neither"),
        };
        let password = SECTION.password(dir, self.password, self.password_file.as_deref())?;
        let credentials = match (self.user, password) {
            (Some(user), Some(password)) => Some(Credentials {
                user,
                password,
                password_file: self.password_file.map(|file| dir.join(file)),
            }),
            (None, None) => None,
            _ => return SECTION.wrong("user", "give user and password, or neither"),
        };
        Ok(LockServers {
            endpoints,
            ca,
            certificate,
            credentials,
        })
    }
}

/// Parses ZooKeeper's `host:port` notation, which has no scheme to select TLS.
fn zookeeper_server(endpoint: &str, encrypted: bool) -> Result<HttpUrl, &'static str> {
    const REASON: &str = "write host:port; a path is set with `root`, encryption with `ca`";
    let port = endpoint.rsplit_once(':').map(|(_, port)| port);
    port.and_then(|port| port.parse::<u16>().ok())
        .ok_or(REASON)?;
    let scheme = if encrypted { "https" } else { "http" };
    HttpUrl::parse(&format!("{scheme}://{endpoint}")).map_err(|_| REASON)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, ConfigError, Kinds};
    use crate::store;

    const STORE: &str = "listen = '1'\n[store]\ndata = 'd'\n[cell]\nclient_config = 'c'";

    fn parse(text: &str) -> Result<Config, ConfigError> {
        static KINDS: Kinds = &[&store::KIND];
        Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
    }

    const CELL: &str = "[cell]\nclient_config = 'c'";
    const LOCKS: &str = "[locks]\nservice = \"etcd\"\nendpoints = [\"http://10.0.0.1:2379\"]";
    const ZOOKEEPER: &str =
        "[locks]\nservice = \"zookeeper\"\nendpoints = [\"10.0.0.1:2181\", \"[::1]:2181\"]";

    fn etcd(locks: &str) -> LockServers {
        match parse(&STORE.replace(CELL, locks)).unwrap().locks {
            LockService::Etcd(etcd) => etcd,
            other => panic!("not etcd: {other:?}"),
        }
    }

    fn zookeeper(locks: &str) -> ZookeeperConfig {
        match parse(&STORE.replace(CELL, locks)).unwrap().locks {
            LockService::Zookeeper(zookeeper) => zookeeper,
            other => panic!("not ZooKeeper: {other:?}"),
        }
    }

    #[test]
    fn etcd_can_replace_the_cell_section() {
        let plain = etcd(LOCKS);
        assert_eq!((plain.endpoints.len(), plain.endpoints[0].port), (1, 2379));
        assert!(plain.ca.is_none() && plain.credentials.is_none());
        let all = LOCKS.replace("http:", "https:")
            + "\nca = \"ca.pem\"\ncertificate = \"c.pem\"\nkey = \"k.pem\"\n\
               user = \"gateway\"\npassword = \"secret\"";
        let all = etcd(&all);
        assert_eq!(all.ca, Some(PathBuf::from("/etc/gateway/ca.pem")));
        assert_eq!(
            all.certificate.unwrap().key,
            Path::new("/etc/gateway/k.pem")
        );
        let credentials = all.credentials.unwrap();
        assert_eq!(
            (credentials.user.as_str(), credentials.password.as_str()),
            ("gateway", "secret")
        );
    }

    #[test]
    fn zookeeper_uses_tls_if_a_ca_is_given() {
        let plain = zookeeper(ZOOKEEPER);
        let [first, second] = &plain.servers.endpoints[..] else {
            panic!("{plain:?}")
        };
        assert_eq!((first.host.as_str(), first.port), ("10.0.0.1", 2181));
        assert_eq!((second.host.as_str(), second.port), ("::1", 2181));
        assert!(!first.encrypted && plain.root.is_empty());
        let all = zookeeper(&format!("{ZOOKEEPER}\nca = \"ca.pem\"\nroot = \"/shop\""));
        assert!(all.servers.endpoints.iter().all(|server| server.encrypted));
        assert_eq!(all.root, "/shop");
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (locks, named) in [
            (String::new(), "[locks]"),
            (format!("{CELL}\n{LOCKS}"), "[locks]"),
            (LOCKS.replace("\"etcd\"", "\"consul\""), "service"),
            (LOCKS.replace("http:", "ftp:"), "locks.endpoints"),
            (
                LOCKS.replace("\"http://10.0.0.1:2379\"", ""),
                "locks.endpoints",
            ),
            (ZOOKEEPER.replace(":2181", ""), "locks.endpoints"),
            (ZOOKEEPER.replace(":2181", ":2181/shop"), "locks.endpoints"),
            (ZOOKEEPER.replace("10.", "http://10."), "locks.endpoints"),
            (format!("{ZOOKEEPER}\nroot = \"shop/\""), "locks.root"),
            (format!("{LOCKS}\nroot = \"/shop\""), "locks.root"),
            (
                format!("{ZOOKEEPER}\ncertificate = \"c.pem\"\nkey = \"k.pem\""),
                "locks.certificate",
            ),
            (format!("{LOCKS}\nkey = \"k.pem\""), "locks.certificate"),
            (format!("{LOCKS}\nuser = \"gateway\""), "locks.user"),
            (
                format!("{LOCKS}\npassword_file = \"none\""),
                "locks.password_file",
            ),
        ] {
            let error = parse(&STORE.replace(CELL, &locks)).unwrap_err().to_string();
            assert!(error.contains(named), "{named}: {error}");
        }
        let eager = STORE.replace("[store]", "[store]\neager = true");
        let error = parse(&eager.replace(CELL, LOCKS)).unwrap_err().to_string();
        assert!(error.contains("eager"), "{error}");
    }
}
