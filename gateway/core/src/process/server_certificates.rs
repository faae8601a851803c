//! Reports when the certificates of the gateway's servers expire: in the metrics, in the log, and
//! to `gateway check`.
//!
//! Each server gets a connection of its own, because a replica has no sessions, and an open
//! connection does not show a renewal. A server that the gateway does not verify is left out,
//! because its expiry stops nothing.

mod defaults;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use lockd_runtime::reload::Reloads;
use rustls::pki_types::CertificateDer;
use tokio::task::JoinSet;
use webpki::KeyUsage;

pub use self::defaults::Unverified;
pub use self::defaults::require_verified;
use crate::config::{Config, Endpoint, LockService, TlsFiles, UpstreamTls, ZookeeperConfig};
use crate::limits::{ADDRESSES_PER_HOST_MAX, SERVER_CERTIFICATE_PAUSE};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::tls::TlsError;
use crate::net::tls::chain::{self, Certificate};
use crate::net::tls::credentials;
use crate::net::topology::{self, Call};
use crate::net::upstream::{CallError, Target};
use crate::net::wire::Location;
use crate::telemetry::Telemetry;
use crate::telemetry::findings::Finding;

/// A server's name, and the way to its certificates.
#[derive(Clone)]
pub struct Host {
    pub endpoint: Endpoint,
    pub tls: UpstreamTls,
    pub ca: Option<PathBuf>,
    pub protocol: Protocol,
    /// The server's role, if the file names no TLS mode for it.
    pub by_default: Option<Role>,
}

/// A group of similar servers whose TLS mode has a default.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Role {
    /// Distinguishes the groups of one section.
    pub name: &'static str,
    /// The section that can name another mode.
    pub section: &'static str,
    /// Whether such a server leaves a handshake unanswered if it has no TLS.
    pub is_silent_without_tls: bool,
}

impl Role {
    /// Returns the role of all servers of a section, which say so if they have no TLS.
    #[must_use]
    pub const fn of_section(section: &'static str) -> Role {
        Role {
            name: section,
            section,
            is_silent_without_tls: false,
        }
    }
}

/// The exchange that leads to a TLS handshake.
#[derive(Clone)]
pub enum Protocol {
    /// TLS from the first byte, with this client certificate.
    Tls(Option<TlsFiles>),
    /// The server's own protocol starts TLS.
    Own(Arc<dyn Handshake>),
}

/// A protocol that starts TLS by itself.
pub trait Handshake: Send + Sync {
    /// Connects to a host, and returns the certificates that it presents.
    fn presented<'a>(&'a self, host: &'a Host) -> Call<'a, Vec<CertificateDer<'static>>>;
}

/// The chain in use at one address.
struct Reading {
    server: String,
    chain: Result<Vec<Certificate>, CallError>,
}

/// Returns a note for each certificate that expires soon, and for each server that cannot be asked.
pub async fn findings(config: &Config) -> Vec<Finding> {
    let readings = read_all(config).await;
    readings.iter().flat_map(Reading::notes).collect()
}

/// Keeps the metrics current, and logs each note once. A note's number of days changes daily.
pub(super) async fn watch(config: Config, telemetry: Arc<Telemetry>) {
    let authorities = BTreeSet::from_iter(hosts(&config).await.into_iter().filter_map(|it| it.ca));
    let mut reloads = Reloads::of_files(Vec::from_iter(authorities));
    let (mut chains, mut logged) = (BTreeMap::new(), Vec::new());
    loop {
        let readings = read_all(&config).await;
        let notes = Vec::from_iter(readings.iter().flat_map(Reading::notes));
        for note in notes.iter().filter(|note| !logged.contains(*note)) {
            tracing::warn!(remedy = note.remedy, "{}", note.what);
        }
        logged = notes;
        // Keep the last chain of a server that fails, or its alert would end at the expiry.
        let mut last = std::mem::take(&mut chains);
        for Reading { server, chain } in readings {
            let chain = chain.ok().or_else(|| last.remove(&server));
            chains.insert(server, chain.unwrap_or_default());
        }
        telemetry.metrics.set_server_chains(&chains);
        drop(tokio::time::timeout(SERVER_CERTIFICATE_PAUSE, reloads.next()).await);
    }
}

async fn read_all(config: &Config) -> Vec<Reading> {
    let reading = JoinSet::from_iter(hosts(config).await.into_iter().map(Host::read));
    let mut all = Vec::from_iter(reading.join_all().await.into_iter().flatten());
    all.sort_by(|one, other| one.server.cmp(&other.server));
    all
}

/// Lists the servers whose certificates the gateway verifies.
async fn hosts(config: &Config) -> Vec<Host> {
    let mut all = config.upstream.tls_hosts().await;
    if let LockService::Etcd(it) | LockService::Zookeeper(ZookeeperConfig { servers: it, .. }) =
        &config.locks
    {
        let urls = it.endpoints.iter().filter(|url| url.encrypted);
        all.extend(urls.map(|url| Host {
            endpoint: Endpoint::new(&url.host, url.port),
            tls: UpstreamTls::VerifyFull,
            ca: it.ca.clone(),
            protocol: Protocol::Tls(it.certificate.clone()),
            by_default: None,
        }));
    }
    all.retain(|it| it.tls >= UpstreamTls::VerifyCa && !it.endpoint.host.starts_with('/'));
    all
}

impl Host {
    /// Reads the chain of the host, and of an SQL server at each of its addresses.
    async fn read(self) -> Vec<Reading> {
        let addresses = match self.protocol {
            // The addresses of a service such as S3 change all the time, and each would be a label.
            Protocol::Tls(_) => None,
            _ => topology::addresses(&self.endpoint).await,
        };
        let addresses = addresses.unwrap_or_else(|| vec![self.endpoint.clone()]);
        let mut reading = JoinSet::new();
        for endpoint in addresses.into_iter().take(ADDRESSES_PER_HOST_MAX) {
            let server = endpoint.to_string();
            let host = Host {
                endpoint,
                ..self.clone()
            };
            reading.spawn_boxed(async move {
                let chain = Box::pin(host.chain()).await;
                Reading { server, chain }
            });
        }
        let mut all = reading.join_all().await;
        // A name often has an address that is not in use, such as one for IPv6.
        if all.iter().any(|it| it.chain.is_ok()) {
            all.retain(|it| {
                it.chain
                    .as_ref()
                    .err()
                    .is_none_or(CallError::is_tls_failure)
            });
        }
        all
    }

    async fn chain(&self) -> Result<Vec<Certificate>, CallError> {
        let presented = Box::pin(self.presented()).await?;
        let authorities = self.ca.as_deref().map(credentials::authorities);
        let pem = authorities.transpose()?.map(|(_, [pem])| pem);
        let usage = KeyUsage::server_auth();
        Ok(chain::in_use(&presented, &pem.unwrap_or_default(), usage))
    }

    async fn presented(&self) -> Result<Vec<CertificateDer<'static>>, CallError> {
        match &self.protocol {
            Protocol::Own(handshake) => handshake.presented(self).await,
            Protocol::Tls(own) => {
                let target = self.target("TLS")?.with_identity(own.as_ref())?;
                Ok(target.dial().await?.into_server_chain().await)
            }
        }
    }

    /// Returns the host's address and TLS settings. `server` names its kind in messages.
    pub fn target(&self, server: &'static str) -> Result<Target, TlsError> {
        let Endpoint { host, port, .. } = &self.endpoint;
        let place = Location::Tcp(host.clone(), *port);
        let target = Target::new(server, place, host, self.tls, self.ca.as_deref())?;
        Ok(target.at(self.endpoint.address))
    }
}

impl Reading {
    fn notes(&self) -> Vec<Finding> {
        let owner = format!("the server at {}", self.server);
        let note = |certificate: &Certificate| {
            let remedy = match certificate.depth {
                0 => "renew it on that server, or the gateway will refuse to connect",
                _ => {
                    "add the new authority to the file in `ca` of each gateway first, and then \
                      renew the server's chain"
                }
            };
            Some(Finding::note(
                certificate.warning(&owner)?,
                Some(remedy.to_owned()),
            ))
        };
        match &self.chain {
            Ok(chain) => chain.iter().filter_map(note).collect(),
            Err(error) => {
                let what = format!("cannot tell when the certificate of {owner} expires: {error}");
                vec![Finding::note(what, None)]
            }
        }
    }
}
