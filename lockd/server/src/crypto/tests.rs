//! Checks graviola's signatures against ring's.

use lockd_protocol::ticket::Signer;
use lockd_protocol::{CellId, LockName, Mode, SessionId, Token};
use lockd_runtime::crypto::{provider, ring_provider, ticket_signer};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};
use rustls::SignatureScheme;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{PrivateKeyDer, alg_id};

use super::generate_key;

const CELL: CellId = CellId(*b"0123456789abcdef");

#[path = "../../../protocol/src/ticket/golden.rs"]
mod golden;

/// Returns whether this CPU can run graviola, without asking the code under test.
pub(crate) fn has_fast_cpu() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("adx")
        && is_x86_feature_detected!("aes")
        && is_x86_feature_detected!("avx2");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

#[test]
fn a_node_signs_the_golden_tickets() {
    let signer = ticket_signer(CELL, &[7; 32]).unwrap();
    for &(lock, token, session, text) in golden::GOLDEN {
        let lock = LockName::new(lock).unwrap();
        let ticket = signer.sign(&lock, Token(token), Mode::Exclusive, SessionId(session));
        assert_eq!(ticket.as_str(), text);
    }
}

#[test]
fn both_signers_make_the_same_tickets_for_any_key_and_length() {
    for n in 1..=u8::MAX {
        let lock = LockName::new(&"x".repeat(n.into())).unwrap();
        let [fast, ring] = [ticket_signer, Signer::from_seed].map(|new| {
            let signer = new(CELL, &[n; 32]).unwrap();
            signer.sign(&lock, Token(1), Mode::Shared, SessionId(2))
        });
        assert_eq!(fast.as_str(), ring.as_str());
    }
}

#[test]
fn each_library_accepts_the_p384_signatures_of_the_other_and_no_altered_ones() {
    let scheme = SignatureScheme::ECDSA_NISTP384_SHA384;
    for (signs, verifies) in [(provider(), ring_provider()), (ring_provider(), provider())] {
        let mut mapping = verifies.signature_verification_algorithms.mapping.iter();
        let verifier = mapping.find(|it| it.0 == scheme).unwrap().1[0];
        for at in (0..96).step_by(6) {
            let key = generate_key().unwrap();
            let accepts = |message: &[u8], signature: &[u8]| {
                let verified = verifier.verify_signature(key.public_key_raw(), message, signature);
                verified.is_ok()
            };
            let der = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            let loaded = signs.key_provider.load_private_key(der).unwrap();
            let mut signature = loaded.choose_scheme(&[scheme]).unwrap().sign(b"a").unwrap();
            assert!(accepts(b"a", &signature));
            assert!(!accepts(b"b", &signature));
            assert!(!accepts(b"a", &signature[..at]));
            signature[at] ^= 1;
            assert!(!accepts(b"a", &signature));
        }
    }
}

#[test]
fn graviola_loads_only_p384_keys() {
    let is_rings = |der: &[u8]| {
        let load = |provider: CryptoProvider| {
            let der = PrivateKeyDer::Pkcs8(der.to_vec().into());
            format!("{:?}", provider.key_provider.load_private_key(der))
        };
        load(provider()) == load(ring_provider())
    };
    let p384 = generate_key().unwrap().serialize_der();
    assert_eq!(is_rings(&p384), !has_fast_cpu());
    assert!((0..p384.len()).all(|length| is_rings(&p384[..length])));
    for other in [&PKCS_ECDSA_P256_SHA256, &PKCS_ED25519] {
        assert!(is_rings(
            &KeyPair::generate_for(other).unwrap().serialize_der()
        ));
    }
}

#[test]
fn graviola_verifies_only_p384_signatures() {
    let [ours, rings] = [provider(), ring_provider()].map(|provider| {
        let algorithms = provider.signature_verification_algorithms;
        let mapped = algorithms.mapping.iter().flat_map(|it| it.1);
        Vec::from_iter(algorithms.all.iter().chain(mapped).copied())
    });
    assert_eq!(ours.len(), rings.len());
    for (our, ring) in ours.into_iter().zip(rings) {
        assert_eq!(our.public_key_alg_id(), ring.public_key_alg_id());
        assert_eq!(our.signature_alg_id(), ring.signature_alg_id());
        let is_fast = has_fast_cpu() && ring.public_key_alg_id() == alg_id::ECDSA_P384;
        assert_eq!(std::ptr::addr_eq(our, ring), !is_fast, "{ring:?}");
    }
}
