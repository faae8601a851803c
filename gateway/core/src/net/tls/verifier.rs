//! Decides whether a server's certificate is trusted, and checks that the server has its key.
//!
//! webpki verifies a certificate that an authority has signed. It refuses many that libpq accepts
//! when they are themselves in `ca`: a plain `openssl req -x509` marks its certificate as an
//! authority, and puts the host only into the common name. Such a *listed* certificate needs no
//! chain, so only its dates, its purpose and its name are checked.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use lockd_runtime::files;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::RawPublicKeyEntity;
use x509_parser::prelude::{ASN1Time, GeneralName, X509Certificate};

use super::{TlsError, credentials, provider, read, unusable};

#[derive(Debug)]
pub(super) struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    /// `None` accepts any certificate.
    trusted: Option<Trusted>,
    checks_name: bool,
}

/// The certificates of a `ca` file, both as authorities and as they are.
#[derive(Debug)]
struct Trusted {
    authorities: RootCertStore,
    listed: Vec<CertificateDer<'static>>,
}

impl Verifier {
    pub(super) fn new(ca: Option<&Path>, checks_name: bool) -> Result<Verifier, TlsError> {
        let load = |file: &Path| {
            let (authorities, [pem]) = credentials::authorities(file)?;
            let listed = files::certificates(&pem).map_err(|problem| unusable(file, problem))?;
            Ok::<_, TlsError>(Trusted {
                authorities,
                listed,
            })
        };
        Ok(Verifier {
            algorithms: provider().signature_verification_algorithms,
            trusted: ca.map(load).transpose()?,
            checks_name,
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else {
            return Ok(ServerCertVerified::assertion());
        };
        let name = self.checks_name.then_some(server_name);
        let signed = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
            let (roots, known) = (&trusted.authorities, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, known)?;
            name.map_or(Ok(()), |name| verify_server_name(&parsed, name))
        });
        match signed {
            Ok(()) => {}
            Err(_) if trusted.listed.contains(end_entity) => {
                verify_listed(&read(end_entity)?, name, now)?;
            }
            // Mending any other fault of a self-signed certificate would not make it trusted.
            Err(_) if read(end_entity).is_ok_and(|it| it.subject() == it.issuer()) => {
                return Err(CertificateError::UnknownIssuer.into());
            }
            Err(error) => return Err(error),
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = key_of(cert)?;
        let key = RawPublicKeyEntity::try_from(&key).or(Err(CertificateError::BadEncoding))?;
        // A TLS signature scheme may not name the curve, so accept the signature if any of the
        // scheme's algorithms verifies it.
        let known = self.algorithms.mapping.iter();
        let fitting = known.filter(|(scheme, _)| *scheme == dss.scheme);
        let mut algorithms = fitting.flat_map(|(_, algorithms)| algorithms.iter());
        match algorithms.any(|one| key.verify_signature(*one, message, dss.signature()).is_ok()) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &key_of(cert)?, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns a certificate's public key, also in version 1 of X.509, which webpki cannot read.
fn key_of(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    match ParsedCertificate::try_from(certificate) {
        Ok(parsed) => Ok(parsed.subject_public_key_info()),
        Err(_) => Ok(read(certificate)?.public_key().raw.to_vec().into()),
    }
}

fn verify_listed(
    certificate: &X509Certificate<'_>,
    name: Option<&ServerName<'_>>,
    time: UnixTime,
) -> Result<(), CertificateError> {
    let validity = certificate.validity();
    let (not_before, not_after) = (unix(validity.not_before), unix(validity.not_after));
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    } else if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    let purposes = certificate.extended_key_usage();
    let purposes = purposes.or(Err(CertificateError::BadEncoding))?;
    if purposes.is_some_and(|it| !it.value.server_auth) {
        return Err(CertificateError::InvalidPurpose);
    }
    let Some(name) = name else {
        return Ok(());
    };
    let presented = names(certificate, matches!(name, ServerName::IpAddress(_)))?;
    match presented.iter().any(|pattern| covers(pattern, name)) {
        true => Ok(()),
        false => Err(CertificateError::NotValidForNameContext {
            expected: name.to_owned(),
            presented,
        }),
    }
}

fn unix(time: ASN1Time) -> UnixTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

/// Lists the names that may identify a host. As in libpq, the common name counts only if no
/// alternative name has the host's kind: an address, or a DNS name.
fn names(
    certificate: &X509Certificate<'_>,
    host_is_address: bool,
) -> Result<Vec<String>, CertificateError> {
    let alternatives = certificate.subject_alternative_name();
    let alternatives = alternatives.or(Err(CertificateError::BadEncoding))?;
    let (mut names, mut has_kind) = (Vec::new(), false);
    for alternative in alternatives.iter().flat_map(|it| &it.value.general_names) {
        match alternative {
            GeneralName::DNSName(name) => {
                has_kind |= !host_is_address;
                names.push((*name).to_owned());
            }
            GeneralName::IPAddress(bytes) => {
                has_kind |= host_is_address;
                let short = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let address = short.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                names.extend(address.map(|it| it.to_string()));
            }
            _ => {}
        }
    }
    let common = certificate.subject().iter_common_name().next();
    let common = common.and_then(|it| it.as_str().ok()).filter(|_| !has_kind);
    names.extend(common.map(str::to_owned));
    Ok(names)
}

/// Whether a certificate's name covers a host. A leading `*` stands for exactly one label.
fn covers(pattern: &str, host: &ServerName<'_>) -> bool {
    match host {
        ServerName::IpAddress(address) => pattern.parse() == Ok(IpAddr::from(*address)),
        ServerName::DnsName(host) => {
            let host = host.as_ref().trim_end_matches('.');
            match (pattern.strip_prefix("*."), host.split_once('.')) {
                (Some(domain), Some((_, rest))) => domain.eq_ignore_ascii_case(rest),
                _ => pattern.eq_ignore_ascii_case(host),
            }
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
