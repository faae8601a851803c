//! The parts of TLS and QUIC that depend on the cryptography library, which a feature selects.
//!
//! The client never uses or sets the process's default provider, which belongs to the program.

use std::io;
use std::sync::Arc;

use quinn::EndpointConfig;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;

pub(crate) fn provider() -> io::Result<CryptoProvider> {
    // `ring` is a default feature, so a program that has both has asked for aws-lc-rs.
    #[cfg(feature = "aws-lc-rs")]
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    #[cfg(not(feature = "aws-lc-rs"))]
    let mut provider = lockd_runtime::crypto::provider();
    // Prefer the cipher suite with SHA-256, for which CPUs have instructions; SHA-384 would be a
    // tenth of a handshake's work.
    let preferred = CipherSuite::TLS13_AES_128_GCM_SHA256;
    let suites = &mut provider.cipher_suites;
    suites.sort_by_key(|suite| suite.suite() != preferred);
    Ok(provider)
}

pub(crate) fn quic(tls: rustls::ClientConfig) -> io::Result<quinn::ClientConfig> {
    let crypto = QuicClientConfig::try_from(tls)
        .map_err(|error| io::Error::other(format!("cannot set up TLS for QUIC: {error}")))?;
    Ok(quinn::ClientConfig::new(Arc::new(crypto)))
}

pub(crate) fn endpoint() -> io::Result<EndpointConfig> {
    Ok(EndpointConfig::default())
}
