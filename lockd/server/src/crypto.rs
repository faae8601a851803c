//! The cryptography library of our programs.
//!
//! The curves are chosen here, because rcgen and rustls default to P-384. That multiplies the CPU
//! time of a handshake, and after a failover all clients connect to the new leader at once.

use rcgen::KeyPair;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};

/// Returns the algorithms of ring.
#[must_use]
#[allow(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but aws-lc takes minutes to build"
)]
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..rustls::crypto::ring::default_provider()
    }
}

/// Generates the key of an authority, a node or a client.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::provision::init::{InitOptions, init};

    #[test]
    fn keys_of_a_new_cell_are_p256() {
        let directory = tempfile::tempdir().unwrap();
        let cell = directory.path().join("cell");
        init(&cell, &InitOptions::default()).unwrap();
        for file in [
            "ca-key.pem",
            "node-1/key.pem",
            "client/key.pem",
            "operator/key.pem",
        ] {
            let key = std::fs::read_to_string(cell.join(file)).unwrap();
            let key = KeyPair::from_pem(&key).unwrap();
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256, "{file}");
        }
    }
}
