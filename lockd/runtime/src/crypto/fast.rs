//! Ring's TLS provider with parts of graviola. The caller must have checked the CPU.
//!
//! After a failover, the new leader makes one key exchange for each client before that client's
//! lease ends. Of ring's groups, rustls insists on P-384, which is too slow for thousands of
//! clients. Graviola's X25519MLKEM768 takes a sixth of that time, and its P-384 less than half.
//!
//! A first connection also needs several P-384 signatures, which graviola verifies in a quarter of
//! ring's time and makes in an eighth. The set of accepted algorithms stays ring's.

use std::sync::{Arc, LazyLock};

use graviola::signing::ecdsa;
use rustls::SignatureScheme;
use rustls::crypto::{CryptoProvider, KeyProvider, SupportedKxGroup, WebPkiSupportedAlgorithms};
use rustls::pki_types::{PrivateKeyDer, SignatureVerificationAlgorithm, alg_id};
use rustls::sign::SigningKey;
use rustls_graviola::kx;

use super::ring_provider;

/// The algorithms that verify signatures. They are built once, because rustls needs static slices.
static VERIFIERS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = ring_provider().signature_verification_algorithms;
    let replace = |&(scheme, all): &(SignatureScheme, _)| (scheme, with_fast_p384(all));
    WebPkiSupportedAlgorithms {
        all: with_fast_p384(ring.all),
        mapping: Vec::from_iter(ring.mapping.iter().map(replace)).leak(),
    }
});

pub(super) fn provider() -> CryptoProvider {
    let mut provider = ring_provider();
    let fast: [&dyn SupportedKxGroup; 2] = [kx::X25519MLKEM768, &kx::P384];
    let groups = &mut provider.kx_groups;
    groups.retain(|own| fast.iter().all(|it| it.name() != own.name()));
    groups.splice(..0, fast);
    provider.signature_verification_algorithms = *VERIFIERS;
    provider.key_provider = &Keys;
    provider
}

/// Loads P-384 keys with graviola, and leaves every other key and every error message to ring.
#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(
        &self,
        key: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        let parse = match key {
            PrivateKeyDer::Sec1(_) => ecdsa::SigningKey::<ecdsa::P384>::from_sec1_der,
            _ => ecdsa::SigningKey::<ecdsa::P384>::from_pkcs8_der,
        };
        let library = match parse(key.secret_der()) {
            Ok(_) => rustls_graviola::default_provider(),
            Err(_) => ring_provider(),
        };
        library.key_provider.load_private_key(key)
    }
}

/// Replaces each algorithm for P-384 keys with graviola's for the same hash.
fn with_fast_p384(
    algorithms: &[&'static dyn SignatureVerificationAlgorithm],
) -> &'static [&'static dyn SignatureVerificationAlgorithm] {
    let fast = rustls_graviola::default_provider().signature_verification_algorithms;
    let replaced = algorithms.iter().map(|own| {
        let twin = fast.all.iter().find(|it| {
            [it.public_key_alg_id(), own.public_key_alg_id()] == [alg_id::ECDSA_P384; 2]
                && it.signature_alg_id() == own.signature_alg_id()
        });
        *twin.unwrap_or(own)
    });
    Vec::from_iter(replaced).leak()
}
