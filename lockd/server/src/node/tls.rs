//! TLS of a node: mutual certificates, TLS 1.3 only, no early data. Clients may resume a session;
//! peers may not.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockd_protocol::NodeId;
use lockd_protocol::limits::{CLIENT_ALPN, PEER_ALPN, SESSION_TICKETS};
use lockd_protocol::roles::Role;
use lockd_runtime::{crypto, dates, files};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig, version::TLS13};

use super::config::NodeConfig;
use super::old_peers;
use super::revoked::Revoked;
use super::session_tickets::SessionTickets;
use super::subject::Subject;
use super::ticket_seed;

/// Why a node's certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key file is unreadable or has invalid contents.
    #[error("{path}: {reason}")]
    File { path: PathBuf, reason: String },
    /// The certificate and the key do not match, or are unsuitable for TLS.
    #[error("the node's certificate cannot be used: {0}")]
    Unusable(String),
    /// The configured certificate does not belong to this node, but names another role.
    #[error(
        "{path}: the certificate is {found}, but the configuration says node {wanted}: use the \
         files that `lockd init` made for that node, or a certificate with the DNS names \
         node.lockd.internal and {wanted}.node.lockd.internal (docs/operate/credentials.md)"
    )]
    WrongRole {
        path: PathBuf,
        found: String,
        wanted: u64,
    },
}

/// TLS settings of a node.
pub(super) struct NodeTls {
    /// The TLS settings for incoming QUIC connections from peers and clients.
    pub(super) server: Arc<QuicServerConfig>,
    /// The TLS settings for incoming TCP connections, which only clients make.
    pub(super) tcp: Arc<ServerConfig>,
    /// The TLS settings for connecting to peers.
    pub(super) peer: Arc<QuicClientConfig>,
    pub(super) revoked: Revoked,
}

impl NodeTls {
    pub(super) fn load(config: &NodeConfig) -> Result<NodeTls, TlsError> {
        let trust = Trust::load(config)?;
        let (server, peer) = (trust.server(config)?, trust.peer(config)?);
        let no_cipher = |_| {
            TlsError::Unusable(
                "internal error: the TLS library has no cipher suite for QUIC".to_owned(),
            )
        };
        let mut tcp = server.clone();
        tcp.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
        Ok(NodeTls {
            tcp: Arc::new(tcp),
            server: Arc::new(QuicServerConfig::try_from(server).map_err(no_cipher)?),
            peer: Arc::new(QuicClientConfig::try_from(peer).map_err(no_cipher)?),
            revoked: trust.revoked,
        })
    }
}

/// The node's certificate chain, and the authorities and revocation lists that verify others.
struct Trust {
    chain: Vec<CertificateDer<'static>>,
    authorities: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    lists: Vec<CertificateRevocationListDer<'static>>,
    revoked: Revoked,
}

impl Trust {
    fn load(config: &NodeConfig) -> Result<Trust, TlsError> {
        let chain = certificates(&config.certificate)?;
        check_role(config, &chain)?;
        let authorities = certificates(&config.ca)?;
        let roots = Arc::new(roots(&config.ca, &authorities)?);
        let lists = revocation_lists(config)?;
        let revoked = Revoked::of(&lists).map_err(|error| crl_error(config, error))?;
        Ok(Trust {
            chain,
            authorities,
            roots,
            lists,
            revoked,
        })
    }

    /// Builds the TLS configuration for incoming connections.
    fn server(&self, config: &NodeConfig) -> Result<ServerConfig, TlsError> {
        self.server_with(config, crypto::provider())
    }

    fn server_with(
        &self,
        config: &NodeConfig,
        provider: CryptoProvider,
    ) -> Result<ServerConfig, TlsError> {
        let provider = Arc::new(provider);
        let roots = self.roots.clone();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(self.lists.clone())
            .build()
            .map_err(|error| TlsError::Unusable(error.to_string()))?;
        // Verify the node's own certificate against the revocation lists: with only another
        // authority's list, TLS would refuse all clients.
        if let [own, chain @ ..] = &self.chain[..]
            && let Err(rustls::Error::InvalidCertificate(
                error @ (CertificateError::Revoked | CertificateError::UnknownRevocationStatus),
            )) = verifier.verify_client_cert(own, chain, UnixTime::now())
        {
            let reason = format!(
                "the node's own certificate fails the check against this revocation list: {error}; \
                 the file needs a list from each authority of the chain"
            );
            return Err(crl_error(config, reason));
        }
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(self.chain.clone(), private_key(&config.key)?)
            .map_err(unusable)?;
        // The ALPN protocols, in order of preference.
        server.alpn_protocols = [&[CLIENT_ALPN.to_vec()], &of_peers()[..]].concat();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.max_early_data_size = 0;
        // Send no TLS session tickets unrequested: clients that can use them ask for them.
        server.send_tls13_tickets = 0;
        // Ignore a failure to read the seed of the ticket-signing key here, because a node without
        // that key does not start anyway.
        if let Ok(seed) = ticket_seed(config) {
            let authorities = self.authorities.iter().map(AsRef::as_ref);
            let trusted = authorities.chain(self.revoked.parts());
            server.ticketer = Arc::new(SessionTickets::new(&seed, trusted));
            server.max_tls13_tickets = usize::from(SESSION_TICKETS);
        }
        Ok(server)
    }

    /// Builds the TLS configuration for connections to other nodes.
    fn peer(&self, config: &NodeConfig) -> Result<ClientConfig, TlsError> {
        let provider = Arc::new(crypto::ring_provider());
        let roots = self.roots.clone();
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(self.lists.clone())
            .build()
            .map_err(|error| TlsError::Unusable(error.to_string()))?;
        let mut peer = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_webpki_verifier(verifier)
            .with_client_auth_cert(self.chain.clone(), private_key(&config.key)?)
            .map_err(unusable)?;
        peer.alpn_protocols = of_peers();
        peer.resumption = Resumption::disabled();
        Ok(peer)
    }
}

/// Verifies the node's certificate as its peers and clients will: as a server's and as a client's.
/// An expired certificate passes, because its expiry is reported separately.
pub fn verify_own(config: &NodeConfig) -> Result<(), TlsError> {
    let trust = Trust::load(config)?;
    let Some((own, chain)) = trust.chain.split_first() else {
        return Ok(());
    };
    let provider = Arc::new(crypto::ring_provider());
    let no_verifier = |error: VerifierBuilderError| TlsError::Unusable(error.to_string());
    let of_servers =
        WebPkiServerVerifier::builder_with_provider(trust.roots.clone(), provider.clone());
    let of_servers = of_servers.build().map_err(no_verifier)?;
    let of_clients = WebPkiClientVerifier::builder_with_provider(trust.roots.clone(), provider);
    let of_clients = of_clients.build().map_err(no_verifier)?;
    let verify = |name: String| {
        let name =
            ServerName::try_from(name).map_err(|it| rustls::Error::General(it.to_string()))?;
        of_servers.verify_server_cert(own, chain, &name, &[], UnixTime::now())?;
        of_clients
            .verify_client_cert(own, chain, UnixTime::now())
            .map(drop)
    };
    let names = Role::Node(NodeId(config.node)).dns_names();
    match names.iter().cloned().try_for_each(verify) {
        Ok(())
        | Err(rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => Ok(()),
        Err(error) => {
            let error = dates::in_tls_error(error);
            let reason = format!(
                "peers and clients would refuse it ({error}): it needs the DNS names {} and the \
                 usages serverAuth and clientAuth, and the file must list its intermediates up to \
                 `ca` after it (docs/operate/credentials.md)",
                names.join(" and ")
            );
            Err(file_error(&config.certificate, reason))
        }
    }
}

/// Verifies a client's `chain` against `authorities` at the time `at`, without revocation lists.
pub fn verify_client<'a>(
    chain: &[CertificateDer<'_>],
    authorities: impl IntoIterator<Item = CertificateDer<'a>>,
    at: UnixTime,
) -> Result<(), rustls::Error> {
    let (own, intermediates) = chain
        .split_first()
        .ok_or(rustls::Error::NoCertificatesPresented)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    let provider = Arc::new(crypto::ring_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
    verifier.verify_client_cert(own, intermediates, at)?;
    Ok(())
}

/// Returns the ALPN protocols between nodes, newest first.
fn of_peers() -> Vec<Vec<u8>> {
    let all = [PEER_ALPN].into_iter().chain(old_peers::PROTOCOLS);
    all.map(<[u8]>::to_vec).collect()
}

fn unusable(error: rustls::Error) -> TlsError {
    TlsError::Unusable(error.to_string())
}

fn check_role(config: &NodeConfig, chain: &[CertificateDer<'_>]) -> Result<(), TlsError> {
    let role = chain.first().and_then(|own| Subject::of(own).role);
    let found = match role {
        Some(Role::Node(id)) if id.0 == config.node => return Ok(()),
        Some(Role::Node(id)) => format!("node {id}'s"),
        Some(Role::Client(name)) => format!("that of the client {name:?}"),
        Some(Role::Operator(name)) => format!("that of the operator {name:?}"),
        None => "neither a node's nor a client's".to_owned(),
    };
    Err(TlsError::WrongRole {
        path: config.certificate.clone(),
        found,
        wanted: config.node,
    })
}

fn file_error(path: &Path, error: impl std::fmt::Display) -> TlsError {
    TlsError::File {
        path: path.to_owned(),
        reason: error.to_string(),
    }
}

/// The certificates of a PEM file.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = files::read_bytes(path).map_err(|error| file_error(path, error))?;
    files::certificates(&pem).map_err(|problem| file_error(path, format!("it {problem}")))
}

fn roots(path: &Path, all: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in all {
        roots
            .add(certificate.clone())
            .map_err(|error| file_error(path, error))?;
    }
    Ok(roots)
}

fn revocation_lists(
    config: &NodeConfig,
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let Some(path) = &config.crl else {
        return Ok(Vec::new());
    };
    let pem = files::read_bytes(path).map_err(|error| file_error(path, error))?;
    files::revocation_lists(&pem)
        .map_err(|problem| file_error(path, format!("it {problem}: put the cell's crl.pem there")))
}

fn crl_error(config: &NodeConfig, reason: impl std::fmt::Display) -> TlsError {
    file_error(config.crl.as_deref().unwrap_or(Path::new("")), reason)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let pem = files::read_bytes(path).map_err(|error| file_error(path, error))?;
    files::private_key(&pem).map_err(|problem| file_error(path, format!("it {problem}")))
}

#[cfg(test)]
mod tests {
    use lockd_client::{Client, Transport};
    use rustls::client::TicketRequest;
    use rustls::quic::{ClientConnection, Connection, KeyChange, ServerConnection, Space, Version};
    use rustls::{HandshakeKind, NamedGroup};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use lockd_protocol::roles::NODE_SERVER_NAME;

    use super::*;
    use crate::crypto::tests::has_fast_cpu;
    use crate::provision::identities::revoke;
    use crate::provision::init::{InitOptions, init};

    #[test]
    fn sessions_resume_at_any_node_until_a_revocation() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("cell");
        let cell = init(&root, &InitOptions::default()).unwrap();
        let node = |index: usize| {
            let config = NodeConfig::load(&cell.nodes[index]).unwrap();
            Arc::new(Trust::load(&config).unwrap().server(&config).unwrap())
        };
        let client = client(&cell.clients[0]);
        assert_eq!(handshake(&client, node(0)), HandshakeKind::Full);
        assert_eq!(handshake(&client, node(1)), HandshakeKind::Resumed);
        revoke(&root, cell.cell, "gateway").unwrap();
        assert_eq!(handshake(&client, node(0)), HandshakeKind::Full);
        assert_eq!(handshake(&client, node(1)), HandshakeKind::Resumed);
    }

    #[test]
    fn truncated_ticket_key_disables_resumption() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(&directory.path().join("cell"), &InitOptions::default()).unwrap();
        let config = NodeConfig::load(&cell.nodes[0]).unwrap();
        let resumes = || {
            Trust::load(&config)
                .unwrap()
                .server(&config)
                .unwrap()
                .ticketer
                .enabled()
        };
        assert!(resumes());
        std::fs::write(&config.ticket_key, "").unwrap();
        assert!(!resumes());
    }

    #[test]
    fn a_node_accepts_each_group_and_prefers_the_first_without_a_retry() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        let config = NodeConfig::load(&cell.nodes[0]).unwrap();
        let node = Arc::new(Trust::load(&config).unwrap().server(&config).unwrap());
        let ring = crypto::ring_provider();
        let fast = crypto::provider().kx_groups;
        let alone = fast.iter().chain(&ring.kx_groups).map(|it| vec![*it]);
        for kx_groups in alone.chain([fast.clone()]) {
            let provider = CryptoProvider {
                kx_groups,
                ..ring.clone()
            };
            let client = client_with(&cell.clients[0], provider);
            assert_eq!(handshake(&client, node.clone()), HandshakeKind::Full);
            assert_eq!(handshake(&client, node.clone()), HandshakeKind::Resumed);
        }
    }

    #[tokio::test]
    async fn a_real_client_gets_the_fast_key_exchange_or_the_fallback() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        let config = NodeConfig::load(&cell.nodes[0]).unwrap();
        let group = negotiate(&cell.clients[0], NodeTls::load(&config).unwrap().tcp).await;
        assert_eq!(group == NamedGroup::X25519MLKEM768, has_fast_cpu());

        let trust = Trust::load(&config).unwrap();
        let old_cpu = trust.server_with(&config, crypto::ring_provider()).unwrap();
        let group = negotiate(&cell.clients[0], Arc::new(old_cpu)).await;
        assert_eq!(group, NamedGroup::secp384r1);
    }

    /// Completes a handshake with the client library, and returns its key exchange. This uses TCP,
    /// because quinn does not report the group.
    async fn negotiate(client: &Path, node: Arc<ServerConfig>) -> NamedGroup {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = lockd_client::ClientConfig::load(client).unwrap();
        config.nodes = vec![listener.local_addr().unwrap().to_string()];
        let client = Client::builder().config(config).transport(Transport::Tcp);
        let accepting = async {
            let (stream, _) = listener.accept().await.unwrap();
            TlsAcceptor::from(node).accept(stream).await.unwrap()
        };
        let stream = tokio::select! {
            stream = accepting => stream,
            ended = Box::pin(client.connect()) => panic!("{ended:?}"),
        };
        let (_, tls) = stream.get_ref();
        tls.negotiated_key_exchange_group().unwrap().name()
    }

    fn client(config: &Path) -> Arc<ClientConfig> {
        client_with(config, crypto::ring_provider())
    }

    fn client_with(config: &Path, provider: CryptoProvider) -> Arc<ClientConfig> {
        let [ca, own, key] =
            ["ca.pem", "cert.pem", "key.pem"].map(|file| config.with_file_name(file));
        let authorities = certificates(&ca).unwrap();
        let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_root_certificates(roots(&ca, &authorities).unwrap())
            .with_client_auth_cert(certificates(&own).unwrap(), private_key(&key).unwrap())
            .unwrap();
        client.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
        client.send_ticket_request = Some(TicketRequest {
            new_session_count: SESSION_TICKETS,
            resumption_count: SESSION_TICKETS,
        });
        Arc::new(client)
    }

    fn handshake(client: &Arc<ClientConfig>, node: Arc<ServerConfig>) -> HandshakeKind {
        let name = NODE_SERVER_NAME.try_into().unwrap();
        let client = ClientConnection::new(client.clone(), Version::V1, name, Vec::new());
        let mut client = Connection::Client(client.unwrap());
        let node = ServerConnection::new(node, Version::V1, Vec::new());
        let mut node = Connection::Server(node.unwrap());
        let (mut of_client, mut of_node) = (Space::Initial, Space::Initial);
        // Exchange handshake messages twice, because the last flight carries the TLS session
        // tickets.
        for _ in 0..2 {
            carry(&mut client, &mut of_client, &mut node);
            carry(&mut node, &mut of_node, &mut client);
        }
        assert!(!client.is_handshaking() && !node.is_handshaking());
        client.handshake_kind().unwrap()
    }

    fn carry(from: &mut Connection, space: &mut Space, to: &mut Connection) {
        loop {
            let mut bytes = Vec::new();
            let keys = from.write_hs(&mut bytes);
            to.read_hs_in_space(&bytes, *space).unwrap();
            *space = match keys {
                Some(KeyChange::Handshake { .. }) => Space::Handshake,
                Some(KeyChange::OneRtt { .. }) => Space::ApplicationData,
                None => return,
            };
        }
    }
}
