//! A raw QUIC client, which can send data that no well-behaved client would.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::CellId;
use lockd_protocol::client::{ClientFrame, NodeFrame};
use lockd_protocol::frame::{self, Decoder};
use lockd_protocol::roles::NODE_SERVER_NAME;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream, TransportConfig,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{RootCertStore, version::TLS13};

/// A timeout longer than any answer takes, so that only a hang reaches it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Builds the TLS settings of the identity whose files are in `home`.
pub(crate) fn tls_of(home: &Path, alpn: &[&[u8]]) -> rustls::ClientConfig {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(home.join("ca.pem")).unwrap())
        .unwrap();
    let certificate = CertificateDer::from_pem_file(home.join("cert.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(home.join("key.pem")).unwrap();
    let provider = Arc::new(lockd_server::crypto::ring_provider());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate], key)
        .unwrap();
    tls.alpn_protocols = alpn.iter().map(|one| one.to_vec()).collect();
    tls
}

/// Dials a node with the identity whose files are in `home`.
pub(crate) async fn dial(
    home: &Path,
    alpn: &[u8],
    address: SocketAddr,
) -> Result<Connection, ConnectionError> {
    dial_with(home, alpn, address, TransportConfig::default()).await
}

/// Like [`dial`], with these QUIC settings.
pub(crate) async fn dial_with(
    home: &Path,
    alpn: &[u8],
    address: SocketAddr,
    transport: TransportConfig,
) -> Result<Connection, ConnectionError> {
    let tls = tls_of(home, &[alpn]);
    let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    config.transport_config(Arc::new(transport));
    let endpoint = Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    endpoint
        .connect_with(config, address, NODE_SERVER_NAME)
        .unwrap()
        .await
}

/// A raw QUIC stream to a node, which can carry whole frames or arbitrary bytes.
pub(crate) struct Raw {
    pub(crate) connection: Connection,
    pub(crate) send: SendStream,
    receive: RecvStream,
    decoder: Decoder,
}

impl Raw {
    pub(crate) async fn open(connection: Connection) -> Raw {
        let (send, receive) = connection.open_bi().await.unwrap();
        Raw {
            connection,
            send,
            receive,
            decoder: Decoder::default(),
        }
    }

    pub(crate) async fn say(&mut self, message: &ClientFrame) {
        let mut bytes = Vec::new();
        frame::encode(message, &mut bytes).unwrap();
        self.send.write_all(&bytes).await.unwrap();
    }

    pub(crate) async fn hello(&mut self, cell: CellId) {
        let version = lockd_protocol::limits::CLIENT_PROTOCOL_VERSION;
        self.say(&ClientFrame::Hello { version, cell }).await;
    }

    /// Reads the next frame from the node; `None` once the stream has ended.
    pub(crate) async fn hear(&mut self) -> Option<NodeFrame> {
        loop {
            if let Some(frame) = self.decoder.next().unwrap() {
                return Some(frame);
            }
            let chunk = tokio::time::timeout(PATIENCE, self.receive.read_chunk(65536, true));
            let chunk = chunk
                .await
                .expect("the node says something or closes")
                .ok()??;
            self.decoder.feed(&chunk.bytes);
        }
    }

    /// Reads until the node's `Bye`, and returns its reason.
    pub(crate) async fn farewell(&mut self) -> String {
        while let Some(frame) = self.hear().await {
            if let NodeFrame::Bye { reason } = frame {
                return reason;
            }
        }
        panic!("the node closed the stream without a word");
    }
}
