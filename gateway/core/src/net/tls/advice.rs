//! Explains why the handshake with a server has failed, and names the `openssl` option that mends
//! its certificate. Decides no trust.

use std::io;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

const OR_LIST: &str = "or add the server's certificate itself to the authorities' file";

const NEW_KEY: &str = "`openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256`";

/// A TLS error in words. The original remains its source.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct Explained {
    text: String,
    source: Error,
}

/// Adds the cause and the remedy to the error of a handshake with `host`, if they are known.
pub(super) fn explain(error: io::Error, host: &ServerName<'_>) -> io::Error {
    let explained = error.get_ref().and_then(|inner| {
        let source = inner.downcast_ref::<Error>()?.clone();
        let text = match &source {
            Error::InvalidCertificate(fault) => {
                format!("invalid peer certificate: {}", of_certificate(fault, host)?)
            }
            Error::AlertReceived(AlertDescription::HandshakeFailure) => format!(
                "{source}. The server may demand a client certificate, or have a key of an \
                 unsupported kind, such as P-521 or Ed448. Replace such a key with {NEW_KEY}"
            ),
            _ => return None,
        };
        Some(Explained { text, source })
    });
    match explained {
        Some(explained) => io::Error::new(error.kind(), explained),
        None => error,
    }
}

fn of_certificate(fault: &CertificateError, host: &ServerName<'_>) -> Option<String> {
    let kind = match host {
        ServerName::IpAddress(_) => "IP",
        _ => "DNS",
    };
    let add_name = format!(
        "`openssl req -addext subjectAltName={kind}:{}`",
        host.to_str()
    );
    let sign = "`openssl x509 -req -copy_extensions copy`";
    Some(match fault {
        CertificateError::UnknownIssuer => "neither it nor its issuer is trusted. Add the \
            authority that has signed it to the authorities' file, or else the certificate itself"
            .to_owned(),
        CertificateError::NotValidForNameContext { .. } => format!(
            "{fault}. Connect to a name that it lists, or renew it with {add_name}, and pass that \
             name on with {sign} if an authority signs it"
        ),
        CertificateError::ExpiredContext { .. } => {
            format!(
                "{fault}. Have its authority sign it again with `openssl x509 -req -days 365 \
                 -copy_extensions copy`. Renew a self-signed one with `openssl req -x509 -days \
                 365`, also in the authorities' file"
            )
        }
        CertificateError::NotValidYetContext { .. } => {
            format!("{fault}. Check the clocks of this machine and of the certificate's issuer")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its extended key usage excludes servers. Renew it with `openssl req -addext \
             extendedKeyUsage=serverAuth`"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => format!(
            "its chain has a signature of an unsupported kind, such as one with SHA-1 or by a \
             P-521 key. Sign it with `openssl x509 -req -sha256`, by an authority with an RSA, \
             P-256 or P-384 key, {OR_LIST}"
        ),
        CertificateError::BadSignature => format!(
            "a signature does not match. Either another authority of the same name has signed it, \
             or an RSA key has fewer than 2048 bits. Replace such a key with {NEW_KEY}"
        ),
        CertificateError::Other(OtherError(other)) => match other.downcast_ref()? {
            webpki::Error::CaUsedAsEndEntity => format!(
                "it is marked as an authority. Renew it with `openssl req -addext \
                 basicConstraints=CA:FALSE`, {OR_LIST}"
            ),
            webpki::Error::UnsupportedCertVersion => format!(
                "it has version 1 of X.509, because it has no extensions. Request it with \
                 {add_name} and sign it with {sign}, {OR_LIST}"
            ),
            webpki::Error::EndEntityUsedAsCa => format!(
                "its issuer is not marked as an authority. Renew the issuer's certificate with \
                 `openssl req -addext basicConstraints=CA:TRUE`, {OR_LIST}"
            ),
            webpki::Error::UnsupportedCriticalExtension => format!(
                "it has an unknown critical extension. Renew it without the word `critical` in \
                 that extension's `openssl req -addext`, {OR_LIST}"
            ),
            other => format!("{other}. Have its authority replace it, {OR_LIST}"),
        },
        _ => return None,
    })
}
