//! TLS towards clients and servers: loads certificates and keys from PEM files into rustls. The
//! crypto provider is passed explicitly, so that no process-wide default matters.

mod advice;
pub mod chain;
pub mod credentials;
mod verifier;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, ServerConfig};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use self::credentials::Reloaded;
use self::verifier::Verifier;
use crate::config::{TlsFiles, UpstreamTls};
use crate::net::stream::Stream;
use crate::net::wire::Wire;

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

fn no_authorities() -> TlsError {
    let reason = "no certificate authorities are configured: set `ca`";
    unusable(Path::new("TLS"), reason)
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(lockd_server::crypto::ring_provider())
}

/// Builds the TLS configuration for clients, offering `protocols` by ALPN. The files are reloaded
/// when they change and at each SIGHUP, for later connections.
///
/// # Errors
/// [`TlsError`] names the file that cannot be read or does not fit.
pub fn acceptor(files: &TlsFiles, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>, TlsError> {
    let (own, paths) = (
        files.clone(),
        vec![files.certificate.clone(), files.key.clone()],
    );
    let identity = Reloaded::new(paths, move || Ok(credentials::identity(&own)?.0))?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable(&files.certificate, e))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(identity));
    config.alpn_protocols = protocols.iter().map(|p| p.to_vec()).collect();
    Ok(Arc::new(config))
}

/// A self-signed certificate, for clients that want to encrypt when none is configured.
pub struct OwnCertificate {
    pub config: Arc<ServerConfig>,
    pub der: Vec<u8>,
}

impl OwnCertificate {
    /// Generates a new key and certificate.
    pub fn new() -> Result<OwnCertificate, TlsError> {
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

impl ResolvesServerCert for Reloaded<CertifiedKey> {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

/// The TLS settings of connections to a server.
#[derive(Clone, Default)]
pub(crate) struct Outgoing {
    /// The server's authorities, or its own certificate. Without them, any server is accepted.
    pub(crate) ca: Option<PathBuf>,
    pub(crate) checks_name: bool,
    /// The client certificate, for a server that asks for one.
    pub(crate) identity: Option<TlsFiles>,
    pub(crate) alpn: Option<&'static [u8]>,
}

impl Outgoing {
    fn config(&self) -> Result<ClientConfig, TlsError> {
        let mut config = client_config(self.ca.as_deref(), self.checks_name)?;
        if let Some(files) = &self.identity {
            let (own, _) = credentials::identity(files)?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own));
        }
        config.alpn_protocols.extend(self.alpn.map(<[u8]>::to_vec));
        Ok(config)
    }
}

/// Encrypts connections to a server, with the current contents of the settings' files.
///
/// A reload replaces the whole configuration with its cache of TLS sessions, because a resumed
/// session would skip the new authorities and the new client certificate.
#[derive(Clone)]
pub(crate) struct Connector {
    settings: Outgoing,
    config: Arc<Reloaded<ClientConfig>>,
}

impl Connector {
    pub(crate) fn new(settings: Outgoing) -> Result<Connector, TlsError> {
        let identity = settings.identity.iter();
        let identity = identity.flat_map(|files| [&files.certificate, &files.key]);
        let paths = settings.ca.iter().chain(identity).cloned().collect();
        let own = settings.clone();
        let config = Arc::new(Reloaded::new(paths, move || own.config())?);
        Ok(Connector { settings, config })
    }

    pub(crate) fn settings(&self) -> &Outgoing {
        &self.settings
    }

    pub(crate) async fn connect(
        &self,
        name: &ServerName<'static>,
        wire: Wire,
    ) -> io::Result<Stream> {
        let connector = TlsConnector::from(self.config.current());
        let stream = connector.connect(name.clone(), wire).await;
        let stream = stream.map_err(|error| advice::explain(error, name))?;
        Ok(Stream::Server(Box::new(stream)))
    }
}

/// Whether TLS itself caused an error, and not the network below it or the protocol above it.
pub fn is_cause_of(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    let wrapped = error.downcast_ref().and_then(io::Error::get_ref);
    match wrapped {
        Some(wrapped) => is_cause_of(wrapped),
        None => error.is::<rustls::Error>() || error.source().is_some_and(is_cause_of),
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
    let verifier = Arc::new(Verifier::new(ca, checks_name)?);
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

/// Builds a connector that verifies the server against `ca`, and presents the client certificate
/// `own` if given. Fails without `ca`.
pub(crate) fn connector_as(
    ca: Option<&Path>,
    own: Option<&TlsFiles>,
) -> Result<Connector, TlsError> {
    let ca = ca.ok_or_else(no_authorities)?;
    Connector::new(Outgoing {
        ca: Some(ca.to_owned()),
        checks_name: true,
        identity: own.cloned(),
        alpn: None,
    })
}

/// Returns the connector and server name for one server, or `None` if TLS is disabled.
///
/// # Errors
/// [`TlsError`] names the file or the host that cannot be used.
pub(crate) fn outgoing(
    mode: UpstreamTls,
    host: &str,
    ca: Option<&Path>,
) -> Result<Option<(Connector, ServerName<'static>)>, TlsError> {
    let authorities = match mode {
        UpstreamTls::Disable => return Ok(None),
        UpstreamTls::Allow | UpstreamTls::Prefer | UpstreamTls::Require => None,
        UpstreamTls::VerifyCa | UpstreamTls::VerifyFull => Some(ca.ok_or_else(no_authorities)?),
    };
    let name = server_name(host)?;
    let connector = Connector::new(Outgoing {
        ca: authorities.map(Path::to_owned),
        checks_name: mode == UpstreamTls::VerifyFull,
        ..Outgoing::default()
    })?;
    Ok(Some((connector, name)))
}

/// Returns the name that a server's certificate must match.
pub fn server_name(host: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(host.to_owned()).map_err(|_| {
        let reason = "not a valid host name for TLS";
        unusable(Path::new(host), reason)
    })
}

fn read<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, rustls::Error> {
    match X509Certificate::from_der(certificate) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}
