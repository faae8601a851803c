//! TLS towards clients and servers: loads certificates and keys from PEM files into rustls. The
//! crypto provider is passed explicitly, so that no process-wide default matters.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use lockd_runtime::reload::Reloads;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig,
    SignatureScheme,
};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::config::{TlsFiles, UpstreamTls};

/// Certificates or keys that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", .file.display())]
pub struct TlsError {
    file: PathBuf,
    reason: String,
}

fn unusable(file: &Path, reason: impl ToString) -> TlsError {
    TlsError {
        file: file.to_path_buf(),
        reason: reason.to_string(),
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Builds the TLS configuration for clients, offering `protocols` by ALPN. The files are reloaded
/// when they change and at each SIGHUP, for later connections.
///
/// # Errors
/// [`TlsError`] names the file that cannot be read or does not fit.
pub fn acceptor(files: &TlsFiles, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>, TlsError> {
    let identity = Identity::new(files)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable(&files.certificate, e))?
        .with_no_client_auth()
        .with_cert_resolver(identity);
    config.alpn_protocols = protocols.iter().map(|p| p.to_vec()).collect();
    Ok(Arc::new(config))
}

/// A self-signed certificate, for clients that want to encrypt when none is configured.
pub(crate) struct OwnCertificate {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) der: Vec<u8>,
}

impl OwnCertificate {
    /// Generates a new key and certificate.
    pub(crate) fn new() -> Result<OwnCertificate, TlsError> {
        let failed = |reason: String| unusable(Path::new("the gateway's own certificate"), reason);
        let name = vec!["lockd-gateway".to_owned()];
        let made = rcgen::generate_simple_self_signed(name).map_err(|e| failed(e.to_string()))?;
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                let chain = vec![made.cert.der().clone()];
                builder
                    .with_no_client_auth()
                    .with_single_cert(chain, key.into())
            });
        Ok(OwnCertificate {
            config: Arc::new(config.map_err(|e| failed(e.to_string()))?),
            der: made.cert.der().to_vec(),
        })
    }
}

fn certified_key(files: &TlsFiles) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = certificates(&files.certificate)?;
    let key = lockd_runtime::files::read_bytes(&files.key).map_err(|e| unusable(&files.key, e))?;
    let key = lockd_runtime::files::private_key(&key);
    let key = key.map_err(|problem| unusable(&files.key, format!("it {problem}")))?;
    let certified = CertifiedKey::from_der(chain, key, &provider());
    Ok(Arc::new(
        certified.map_err(|e| unusable(&files.certificate, e))?,
    ))
}

/// The certificate that the gateway presents to clients, or to a server that asks for one.
/// Reloadable, because certificates are renewed every few weeks and sessions last longer.
#[derive(Debug)]
struct Identity {
    key: Arc<RwLock<Arc<CertifiedKey>>>,
    /// The task that reloads the certificate's files. It is aborted when this value is dropped.
    _reloading: JoinSet<()>,
}

impl Identity {
    /// Reads the certificate and key files. Within an async runtime they are read again when they
    /// change, and at SIGHUP.
    fn new(files: &TlsFiles) -> Result<Arc<Identity>, TlsError> {
        let paths = vec![files.certificate.clone(), files.key.clone()];
        let reloads = Handle::try_current().ok().map(|_| Reloads::of_files(paths));
        let key = Arc::new(RwLock::new(certified_key(files)?));
        let mut reloading = JoinSet::new();
        if let Some(reloads) = reloads {
            reloading.spawn(reload(files.clone(), reloads, Arc::clone(&key)));
        }
        Ok(Arc::new(Identity {
            key,
            _reloading: reloading,
        }))
    }

    fn current(&self) -> Arc<CertifiedKey> {
        // Ignore lock poisoning: nothing can panic while the TLS key is being replaced.
        let key = self.key.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&key)
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

async fn reload(files: TlsFiles, mut reloads: Reloads, key: Arc<RwLock<Arc<CertifiedKey>>>) {
    loop {
        reloads.next().await;
        match certified_key(&files) {
            Ok(read) => {
                *key.write().unwrap_or_else(PoisonError::into_inner) = read;
                tracing::info!("reloaded the gateway's certificate");
            }
            Err(error) => tracing::error!(
                %error,
                "cannot reload the gateway's certificate; the previous one stays in use"
            ),
        }
    }
}

/// Builds the TLS configuration for a server, verified against `ca`. Without `ca`, any server is
/// accepted (encryption only, like `sslmode=require`).
///
/// # Errors
/// [`TlsError`] names the file that cannot be used.
pub fn connector(ca: Option<&Path>) -> Result<Arc<ClientConfig>, TlsError> {
    client_config(ca, true).map(Arc::new)
}

fn client_config(ca: Option<&Path>, checks_name: bool) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable(ca.unwrap_or(Path::new("TLS")), e))?;
    let builder = match ca.map(authorities).transpose()? {
        Some(roots) if checks_name => builder.with_root_certificates(roots),
        roots => {
            let provider = provider();
            let verifier = Arc::new(AnyName { provider, roots });
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
        }
    };
    Ok(builder.with_no_client_auth())
}

fn authorities(file: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|e| unusable(file, e))?;
    }
    Ok(roots)
}

/// Returns a connector that also presents this client certificate.
pub(crate) fn with_identity(
    connector: &TlsConnector,
    files: &TlsFiles,
) -> Result<TlsConnector, TlsError> {
    let mut config = ClientConfig::clone(connector.config());
    config.client_auth_cert_resolver = Identity::new(files)?;
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Builds a connector that verifies the server against `ca`, and presents the client certificate
/// `own` if given. Fails without `ca`.
pub(crate) fn connector_as(
    ca: Option<&Path>,
    own: Option<&TlsFiles>,
) -> Result<TlsConnector, TlsError> {
    let ca = ca.ok_or_else(|| {
        unusable(
            Path::new("TLS"),
            "no certificate authorities are configured: set `ca`",
        )
    })?;
    let connector = TlsConnector::from(connector(Some(ca))?);
    match own {
        Some(files) => with_identity(&connector, files),
        None => Ok(connector),
    }
}

/// Returns the connector and server name for one server, or `None` if TLS is disabled.
///
/// # Errors
/// [`TlsError`] names the file or the host that cannot be used.
pub(crate) fn outgoing(
    mode: UpstreamTls,
    host: &str,
    ca: Option<&Path>,
) -> Result<Option<(TlsConnector, ServerName<'static>)>, TlsError> {
    let authorities = match mode {
        UpstreamTls::Disable => return Ok(None),
        UpstreamTls::Allow | UpstreamTls::Prefer | UpstreamTls::Require => None,
        UpstreamTls::VerifyCa | UpstreamTls::VerifyFull => ca,
    };
    let name = server_name(host)?;
    let config = client_config(authorities, mode == UpstreamTls::VerifyFull)?;
    Ok(Some((TlsConnector::from(Arc::new(config)), name)))
}

/// Returns the name that a server's certificate must match.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(host.to_owned()).map_err(|_| {
        let reason = "not a valid host name for TLS";
        unusable(Path::new(host), reason)
    })
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = lockd_runtime::files::read_bytes(file).map_err(|e| unusable(file, e))?;
    lockd_runtime::files::certificates(&pem)
        .map_err(|problem| unusable(file, format!("it {problem}")))
}

/// Accepts a certificate for any name, and checks that the server has its key. Without authorities
/// the certificate is read without webpki, which knows version 3 only: `openssl x509 -req` makes
/// version 1.
#[derive(Debug)]
struct AnyName {
    provider: Arc<CryptoProvider>,
    /// One of these authorities must have signed the certificate. `None` accepts any issuer.
    roots: Option<RootCertStore>,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            let certificate = ParsedCertificate::try_from(end_entity)?;
            let known = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                roots,
                intermediates,
                now,
                known,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let certificate = read(cert)?;
        let key = &certificate.public_key().subject_public_key.data;
        // A TLS signature scheme may not name the curve, so accept the signature if any of the
        // scheme's algorithms verifies it.
        let known = self
            .provider
            .signature_verification_algorithms
            .mapping
            .iter();
        let mut fitting = known.filter(|(scheme, _)| *scheme == dss.scheme);
        let verifies = fitting.any(|(_, algorithms)| {
            let mut algorithms = algorithms.iter();
            algorithms.any(|one| one.verify_signature(key, message, dss.signature()).is_ok())
        });
        if verifies {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let certificate = read(cert)?;
        let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn read<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, rustls::Error> {
    match X509Certificate::from_der(certificate) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}
