//! Runs handshakes in memory, with servers whose certificates are marked as authorities.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::config::UpstreamTls;
use crate::net::tls::{client_config, outgoing, provider, server_name};

struct Server {
    certificate: rcgen::Certificate,
    key: KeyPair,
    version: &'static SupportedProtocolVersion,
}

fn params(common: &str, alternatives: &[&str]) -> CertificateParams {
    let alternatives = Vec::from_iter(alternatives.iter().map(ToString::to_string));
    let mut params = CertificateParams::new(alternatives).unwrap();
    params.distinguished_name.push(DnType::CommonName, common);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

impl Server {
    fn new(params: &CertificateParams) -> Server {
        let key = KeyPair::generate().unwrap();
        Server {
            certificate: params.self_signed(&key).unwrap(),
            key,
            version: &TLS13,
        }
    }

    /// Returns the error of a client that trusts `ca`, or an empty text. Without a host, the client
    /// checks no name.
    async fn error(&self, ca: &rcgen::Certificate, host: Option<&str>) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, ca.pem()).unwrap();
        let client = client_config(Some(file.path()), host.is_some()).unwrap();
        let key = PrivatePkcs8KeyDer::from(self.key.serialize_der());
        let key = provider().key_provider.load_private_key(key.into());
        let own = CertifiedKey::new(vec![self.certificate.der().clone()], key.unwrap());
        let server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[self.version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        let (near, far) = tokio::io::duplex(1 << 16);
        let name = server_name(host.unwrap_or("elsewhere")).unwrap();
        let (connected, _) = tokio::join!(
            TlsConnector::from(Arc::new(client)).connect(name, near),
            TlsAcceptor::from(Arc::new(server)).accept(far)
        );
        connected.err().map(|it| it.to_string()).unwrap_or_default()
    }

    async fn error_if_listed(&self, host: Option<&str>) -> String {
        self.error(&self.certificate, host).await
    }
}

#[tokio::test]
async fn a_listed_certificate_has_the_names_that_libpq_gives_it() {
    for (common, alternatives, host, is_covered) in [
        ("db", &[][..], "DB", true),
        ("db", &[], "db2", false),
        ("db", &[], "10.0.0.1", false),
        ("10.0.0.1", &[], "10.0.0.1", true),
        ("*.db.test", &[], "a.db.test", true),
        ("*.db.test", &[], "a.b.db.test", false),
        ("*.db.test", &[], "db.test", false),
        ("db", &["other"], "other", true),
        ("db", &["other"], "db", false),
        ("db", &["10.0.0.1"], "db", true),
        ("db", &["10.0.0.1", "::1"], "::1", true),
        ("10.0.0.1", &["other"], "10.0.0.1", true),
        ("10.0.0.1", &["10.0.0.2"], "10.0.0.1", false),
    ] {
        let server = Server::new(&params(common, alternatives));
        let error = server.error_if_listed(Some(host)).await;
        let outcome = (error.is_empty(), error.contains("not valid for name"));
        assert_eq!(outcome, (is_covered, !is_covered), "{host}: {error}");
        assert_eq!(server.error_if_listed(None).await, "");
    }
}

#[tokio::test]
async fn a_listed_certificate_needs_its_dates_and_its_purpose() {
    let mut faulty = [(); 3].map(|()| params("db", &["db"]));
    faulty[0].not_after = date_time_ymd(2001, 1, 1);
    faulty[1].not_before = date_time_ymd(3001, 1, 1);
    faulty[2].extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    for (params, cause) in faulty.iter().zip(["expired", "not valid yet", "Purpose"]) {
        for host in [Some("db"), None] {
            let error = Server::new(params).error_if_listed(host).await;
            assert!(error.contains(cause), "{error}");
        }
    }
}

#[tokio::test]
async fn a_copy_of_a_listed_certificate_is_useless_without_its_key() {
    for version in [&TLS12, &TLS13] {
        let mut server = Server::new(&params("db", &[]));
        server.version = version;
        assert_eq!(server.error_if_listed(Some("db")).await, "");
        server.key = KeyPair::generate().unwrap();
        let error = server.error_if_listed(Some("db")).await;
        assert!(error.contains("BadSignature"), "{error}");
    }
}

#[tokio::test]
async fn another_certificate_of_the_same_name_is_refused() {
    let [listed, other] = [(); 2].map(|()| Server::new(&params("db", &["db"])));
    for host in [Some("db"), None] {
        let error = other.error(&listed.certificate, host).await;
        assert!(error.contains("UnknownIssuer"), "{error}");
    }
}

#[test]
fn a_mode_that_verifies_is_unusable_without_authorities() {
    for mode in [UpstreamTls::VerifyCa, UpstreamTls::VerifyFull] {
        assert!(outgoing(mode, "db", None).is_err());
    }
}

/// An authority's name constraints do not cover the common name.
#[tokio::test]
async fn the_common_name_of_a_signed_certificate_counts_only_if_it_is_listed() {
    let (authority, mut own) = (params("authority", &[]), params("db", &[]));
    own.is_ca = IsCa::NoCa;
    let (ca, mut server) = (Server::new(&authority), Server::new(&own));
    let issuer = Issuer::from_params(&authority, &ca.key);
    server.certificate = own.signed_by(&server.key, &issuer).unwrap();
    let error = server.error(&ca.certificate, Some("db")).await;
    assert!(error.contains("not valid for name"), "{error}");
    assert_eq!(server.error(&ca.certificate, None).await, "");
    assert_eq!(server.error_if_listed(Some("db")).await, "");
}
