//! Replaces `crypto.rs` if no feature selects a cryptography library. Only the test kit works then.
//! The kit selects none, because that would override the choice of the program under test.

use std::io;

#[cfg(not(feature = "test-kit"))]
compile_error!("lockd-client needs its feature `ring` (the default) or `aws-lc-rs`");

pub(crate) fn provider() -> io::Result<rustls::crypto::CryptoProvider> {
    Err(absent())
}

pub(crate) fn quic(_: rustls::ClientConfig) -> io::Result<quinn::ClientConfig> {
    Err(absent())
}

pub(crate) fn endpoint() -> io::Result<quinn::EndpointConfig> {
    Err(absent())
}

fn absent() -> io::Error {
    io::Error::other("lockd-client has no TLS: enable its feature `ring` or `aws-lc-rs`")
}
