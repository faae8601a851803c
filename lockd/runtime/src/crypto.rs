//! Chooses between ring and graviola, for the TLS of clients and nodes and for signing tickets.
//!
//! Graviola takes over only where ring's speed limits a cell. It supports two architectures, and
//! panics on their older CPUs, so ring remains the fallback for everything.

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod fast;

#[cfg(feature = "service")]
use lockd_protocol::{CellId, ticket::KeyError, ticket::Signer};
use rustls::crypto::CryptoProvider;

/// Returns ring's TLS algorithms, with graviola's key exchanges and P-384 signatures if this CPU
/// can run them.
#[must_use]
pub fn provider() -> CryptoProvider {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if graviola::util::is_cpu_supported() {
        return fast::provider();
    }
    ring_provider()
}

/// Returns the TLS algorithms of ring alone.
#[must_use]
#[allow(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but aws-lc takes minutes to build"
)]
pub fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Creates the fastest ticket signer that this CPU can run.
///
/// # Errors
/// [`KeyError`] if the seed is invalid.
#[cfg(feature = "service")]
pub fn ticket_signer(cell: CellId, seed: &[u8]) -> Result<Signer, KeyError> {
    let signer = Signer::from_seed(cell, seed)?;
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if graviola::util::is_cpu_supported() {
        let key = graviola::signing::eddsa::Ed25519SigningKey::from_bytes(seed);
        let key = key.map_err(|_| KeyError::Invalid)?;
        return signer.with_implementation(move |message| key.sign(message));
    }
    Ok(signer)
}
