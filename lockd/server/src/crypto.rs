//! The cryptography of our programs.

use rcgen::{KeyPair, PKCS_ECDSA_P384_SHA384};

pub use lockd_runtime::crypto::ring_provider;

/// Generates the key of an authority, a node or a client.
pub(crate) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)
}

#[cfg(test)]
pub(crate) mod tests;
