//! Binds the gateway's own logins to the server's certificate, so that a man in the middle cannot
//! relay them: `channel_binding=require`, by the hash `tls-server-end-point` of RFC 5929. Also
//! recognises a client's login that is bound to the gateway's certificate.

use std::convert::Infallible;
use std::future::{Ready, ready};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::digest::{Algorithm, SHA256, SHA384, SHA512, digest};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use x509_parser::oid_registry::{
    OID_PKCS1_SHA384WITHRSA, OID_PKCS1_SHA512WITHRSA, OID_SIG_ECDSA_WITH_SHA384,
    OID_SIG_ECDSA_WITH_SHA512,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::bounded_stream::Bounded;

/// A no-op TLS connector for the driver: dialling has already encrypted the stream, if configured.
pub struct AsItIs;

impl TlsConnect<Bounded> for AsItIs {
    type Stream = Bounded;
    type Error = Infallible;
    type Future = Ready<Result<Bounded, Infallible>>;

    fn connect(self, stream: Bounded) -> Self::Future {
        ready(Ok(stream))
    }
}

impl TlsStream for Bounded {
    fn channel_binding(&self) -> ChannelBinding {
        match self.certificate().and_then(end_point) {
            Some(hash) => ChannelBinding::tls_server_end_point(hash),
            None => ChannelBinding::none(),
        }
    }
}

/// Whether this is SCRAM's final client message, bound to another certificate than the given one.
pub(super) fn is_bound_to_another(body: &[u8], certificate: &[u8]) -> bool {
    let bound_to = || {
        let encoded = body.strip_prefix(b"c=")?.split(|it| *it == b',').next()?;
        let binding = BASE64_STANDARD.decode(encoded).ok()?;
        Some(binding.strip_prefix(b"p=tls-server-end-point,,")?.to_vec())
    };
    bound_to().is_some_and(|hash| Some(hash) != end_point(certificate))
}

/// Hashes a certificate with the hash function of its signature, but at least with SHA-256.
fn end_point(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, read) = X509Certificate::from_der(certificate).ok()?;
    let signed_by = &read.signature_algorithm.algorithm;
    let sha384 = [OID_SIG_ECDSA_WITH_SHA384, OID_PKCS1_SHA384WITHRSA];
    let sha512 = [OID_SIG_ECDSA_WITH_SHA512, OID_PKCS1_SHA512WITHRSA];
    let algorithm: &Algorithm = if sha384.contains(signed_by) {
        &SHA384
    } else if sha512.contains(signed_by) {
        &SHA512
    } else {
        &SHA256
    };
    Some(digest(algorithm, certificate).as_ref().to_vec())
}
