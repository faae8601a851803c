//! The cryptography library of our programs.

use rustls::crypto::CryptoProvider;

/// Returns the algorithms of ring.
#[must_use]
#[allow(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but aws-lc takes minutes to build"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
