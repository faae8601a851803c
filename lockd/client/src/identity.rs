//! The certificate that a client presents to nodes, and the TLS sessions with them that it may
//! resume.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockd_protocol::CellId;
use lockd_protocol::limits::{CLIENT_ALPN, RELAY_ALPN, SESSION_TICKETS};
use quinn::TransportConfig;
use rustls::client::{Resumption, TicketRequest};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::cells::Cells;
use crate::config::{ClientConfig, field};
use crate::crypto;
use crate::error::{ConfigError, ConnectError};

/// The shortest time between two readings of the identity's files. During an outage, connection
/// attempts follow each other much faster.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// How long a connection attempt waits for the identity's files, which may be on a stalled disk.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

/// A client's TLS identity, shared by all of its connections.
pub(crate) struct Identity {
    transport: Arc<TransportConfig>,
    loaded: Mutex<Loaded>,
    /// `None` if the identity did not come from a file.
    source: Mutex<Option<Arc<tokio::sync::Mutex<Source>>>>,
}

/// The `client.toml` that names the identity's files.
struct Source {
    file: PathBuf,
    last_read: Option<Instant>,
    /// A reading that has not finished in time. No second one begins beside it.
    reading: Option<JoinHandle<Result<ClientConfig, ConfigError>>>,
}

/// The client's most recently loaded certificates and key, and the TLS configurations built from
/// them.
struct Loaded {
    ca: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
    /// The QUIC client configuration, which contains the cache of resumable TLS sessions.
    quic: quinn::ClientConfig,
    /// The TLS configurations for direct and for relayed TCP connections share a session cache,
    /// separate from QUIC's.
    tcp: Arc<rustls::ClientConfig>,
    tcp_with_relay: Arc<rustls::ClientConfig>,
}

impl Identity {
    pub(crate) fn new(
        config: &ClientConfig,
        transport: TransportConfig,
    ) -> Result<Identity, ConnectError> {
        let transport = Arc::new(transport);
        let loaded = Mutex::new(Loaded::new(config, &transport)?);
        Ok(Identity {
            transport,
            loaded,
            source: Mutex::new(None),
        })
    }

    /// Sets the `client.toml` that [`Identity::refresh`] reads.
    pub(crate) fn follow(&self, file: Option<PathBuf>) {
        *self.source() = file.map(|file| {
            Arc::new(tokio::sync::Mutex::new(Source {
                file,
                last_read: None,
                reading: None,
            }))
        });
    }

    /// Reads the identity's files again, because the certificate may have been renewed. Keeps the
    /// present identity if they are unreadable, do not match each other, or are of another cell.
    pub(crate) async fn refresh(&self, cell: CellId) {
        let Some(source) = self.source().clone() else {
            return;
        };
        let reading = async { source.lock().await.read().await };
        let Ok(Some(read)) = timeout(READ_TIMEOUT, reading).await else {
            return;
        };
        let is_followed = matches!(&*self.source(), Some(it) if Arc::ptr_eq(it, &source));
        let reloaded = match read {
            // The program has reloaded another configuration meanwhile.
            _ if !is_followed => Ok(()),
            Ok(config) if config.cell == cell => self.reload(&config),
            Ok(config) => Err(field("cell", format!("has changed to {}", config.cell)).into()),
            Err(error) => Err(error.into()),
        };
        if let Err(error) = reloaded {
            tracing::debug!(
                %error,
                "cannot reload the client's configuration; the client keeps its previous \
                 certificate"
            );
        }
    }

    /// Returns the QUIC configuration for the next connection.
    pub(crate) fn for_quic(&self) -> quinn::ClientConfig {
        self.lock().quic.clone()
    }

    /// Returns the TLS configuration for the next connection over TCP.
    pub(crate) fn for_tcp(&self, allows_relay: bool) -> Arc<rustls::ClientConfig> {
        match allows_relay {
            true => self.lock().tcp_with_relay.clone(),
            false => self.lock().tcp.clone(),
        }
    }

    /// Presents this configuration's certificate from now on. If the files are unchanged, TLS
    /// sessions can still be resumed.
    pub(crate) fn reload(&self, config: &ClientConfig) -> Result<(), ConnectError> {
        if !self.lock().is_of(config) {
            let loaded = Loaded::new(config, &self.transport)?;
            *self.lock() = loaded;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn source(&self) -> MutexGuard<'_, Option<Arc<tokio::sync::Mutex<Source>>>> {
        self.source.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Source {
    /// Reads the files, unless they were just read. Cancel-safe.
    async fn read(&mut self) -> Option<Result<ClientConfig, ConfigError>> {
        if self
            .last_read
            .is_some_and(|at| at.elapsed() < READ_INTERVAL)
        {
            return None;
        }
        let file = self.file.clone();
        let begin = || spawn_blocking(|| Cells::load_own(file));
        let read = self.reading.get_or_insert_with(begin).await;
        (self.reading, self.last_read) = (None, Some(Instant::now()));
        read.ok()
    }
}

impl Loaded {
    fn new(
        config: &ClientConfig,
        transport: &Arc<TransportConfig>,
    ) -> Result<Loaded, ConnectError> {
        let tls = tls(config)?;
        let mut tcp = tls.clone();
        tcp.resumption = Resumption::in_memory_sessions(1);
        let mut tcp_with_relay = tcp.clone();
        tcp_with_relay.alpn_protocols.push(RELAY_ALPN.to_vec());
        let mut quic = crypto::quic(tls).map_err(ConnectError::Socket)?;
        quic.transport_config(Arc::clone(transport));
        Ok(Loaded {
            ca: config.ca.clone(),
            certificate: config.certificate.clone(),
            key: config.key.clone(),
            quic,
            tcp: Arc::new(tcp),
            tcp_with_relay: Arc::new(tcp_with_relay),
        })
    }

    fn is_of(&self, config: &ClientConfig) -> bool {
        self.ca == config.ca && self.certificate == config.certificate && self.key == config.key
    }
}

fn tls(config: &ClientConfig) -> Result<rustls::ClientConfig, ConnectError> {
    let wrong = |field: &'static str| {
        move |error: rustls::Error| {
            let problem = match error {
                rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch) => {
                    "cannot be used: it does not match `key`; copy both files from the same \
                     client's directory"
                        .to_owned()
                }
                error => format!("cannot be used: {error}"),
            };
            ConnectError::Config(ConfigError::Field { field, problem })
        }
    };
    let mut roots = rustls::RootCertStore::empty();
    for authority in config.authorities()? {
        roots.add(authority).map_err(wrong("ca"))?;
    }
    let (chain, key) = config.identity()?;
    let provider = crypto::provider().map_err(ConnectError::Socket)?;
    let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(wrong("certificate"))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(wrong("certificate"))?;
    tls.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
    // All nodes share one TLS server name, so one entry in the TLS session cache is enough.
    tls.resumption = Resumption::in_memory_sessions(1);
    tls.send_ticket_request = Some(TicketRequest {
        new_session_count: SESSION_TICKETS,
        resumption_count: SESSION_TICKETS,
    });
    tls.enable_early_data = false;
    Ok(tls)
}

#[cfg(test)]
mod tests {
    use lockd::init::{InitOptions, init};

    use super::*;

    #[test]
    fn new_certificate_ends_tls_session_resumption() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        let [client, gateway] = [0, 1].map(|at| ClientConfig::load(&cell.clients[at]).unwrap());
        let identity = Identity::new(&client, TransportConfig::default()).unwrap();
        let place = || identity.lock().key.as_ptr();
        let before = place();
        let mut elsewhere = client.clone();
        elsewhere.nodes = vec!["127.0.0.1:1".to_owned()];
        identity.reload(&elsewhere).unwrap();
        assert_eq!(place(), before, "nothing was rebuilt");
        identity.reload(&gateway).unwrap();
        assert_ne!(place(), before);
    }

    #[test]
    fn the_key_of_another_client_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        let [mut own, other] = [0, 1].map(|at| ClientConfig::load(&cell.clients[at]).unwrap());
        own.key.clone_from(&other.key);
        let error = tls(&own).unwrap_err().to_string();
        assert!(error.contains("does not match `key`"), "{error}");
    }

    #[tokio::test]
    async fn refresh_takes_only_a_complete_identity_of_the_same_cell() {
        let directory = tempfile::tempdir().unwrap();
        let init_in = |name| init(&directory.path().join(name), &InitOptions::default()).unwrap();
        let (own, foreign) = (init_in("own"), init_in("foreign"));
        let [first, next] = [0, 1].map(|at| ClientConfig::load(&own.clients[at]).unwrap());
        let identity = Identity::new(&first, TransportConfig::default()).unwrap();
        let refresh_from = async |file: &PathBuf| {
            identity.follow(Some(file.clone()));
            let source = identity.source().clone().unwrap();
            while source.lock().await.last_read.is_none() {
                identity.refresh(first.cell).await;
            }
        };
        let file = &own.clients[0];
        refresh_from(&foreign.clients[0]).await;
        assert!(identity.lock().is_of(&first), "another cell");
        std::fs::remove_file(file.with_file_name("cert.pem")).unwrap();
        refresh_from(file).await;
        assert!(identity.lock().is_of(&first), "a missing file");
        std::fs::write(file.with_file_name("cert.pem"), &next.certificate).unwrap();
        refresh_from(file).await;
        assert!(identity.lock().is_of(&first), "the key does not match");
        std::fs::write(file.with_file_name("key.pem"), &next.key).unwrap();
        refresh_from(file).await;
        assert!(identity.lock().is_of(&next));
    }
}
